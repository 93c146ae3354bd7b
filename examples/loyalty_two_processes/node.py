"""The node: hosts the customers until it gets SIGTERM or Ctrl-C. Their points are in a file. From the root of the checkout:

python -m examples.loyalty_two_processes.node [port [file]]
"""

from __future__ import annotations

import os
import signal
import sys

import anyio

from casty_trio import ActorContext, Behavior, Behaviors, ClusteredActorSystem
from casty_trio.stores import SqliteStore
from examples.loyalty_two_processes.messages import SHARD_TYPE, SYSTEM, AddPoints, GetPoints, LoyaltyMsg


def customer(user: str) -> Behavior[LoyaltyMsg]:
    def on_command(ctx: ActorContext[LoyaltyMsg], points: int, msg: LoyaltyMsg) -> int | Behavior[LoyaltyMsg]:
        match msg:
            case AddPoints(amount):
                return points + amount
            case GetPoints(reply_to):
                reply_to.tell(points)
                return Behaviors.same()

    return Behaviors.durable_state(initial_state=0, on_command=on_command)


async def main(port: int, file: str) -> None:
    store = SqliteStore(file)
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with ClusteredActorSystem(SYSTEM, "127.0.0.1", port, "node-1", store=store) as system:
            system.spawn(Behaviors.sharded(customer), SHARD_TYPE)
            print(system.address.port, flush=True)
            await anext(signals)
            handled = system.report().type(SHARD_TYPE).handled
    print(f"The node has handled {handled} messages, and leaves.")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    arguments = sys.argv[1:]
    anyio.run(
        main, int(arguments[0]) if arguments else 25530, arguments[1] if len(arguments) > 1 else "loyalty.db", backend=loop
    )
