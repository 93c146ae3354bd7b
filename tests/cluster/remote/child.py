"""A node for a process of its own. The arguments are its port and its event loop. It prints the port on which it listens."""

import sys
from typing import Any

import anyio

from casty_trio import Behavior, Behaviors, ClusteredActorSystem
from casty_trio.settings import LinkSettings
from tests.cluster.remote.nodes import Messages, Note
from tests.sim.shop import NAME, GetAll, Ignore, Leave

LINK = LinkSettings(keep_alive=0.3, dead_after=1.5, gone_after=60.0)


def tally() -> Behavior[Any]:
    """Store the received numbers, and reply with them to `GetAll`."""
    numbers = list[int]()

    def receive(ctx: Any, message: Any) -> Behavior[Any] | None:
        match message:
            case Note(number):
                numbers.append(number)
            case GetAll(reply_to):
                reply_to.tell(tuple(numbers))
            case Leave():
                return Behaviors.stopped()
            case Ignore():
                pass
        return None

    return Behaviors.receive(receive)


async def main(port: int) -> None:
    async with ClusteredActorSystem(NAME, "127.0.0.1", port, "child", messages=[Messages], settings=LINK) as node:
        node.spawn(tally(), "tally")
        print(node.address.port, flush=True)
        await anyio.sleep_forever()


if __name__ == "__main__":
    anyio.run(main, int(sys.argv[1]), backend=sys.argv[2])
