"""A node with one user. It runs until it gets SIGTERM or Ctrl-C. From the root of the checkout:

python -m examples.presence_two_nodes.node USER [PORT [PORT OF ANOTHER NODE]]
"""

from __future__ import annotations

import os
import signal
import sys

import anyio

from casty_trio import Behaviors, ClusteredActorSystem
from examples.presence_two_nodes.user import SYSTEM, USERS, User


async def main(name: str, port: int, seeds: list[tuple[str, int]]) -> None:
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with ClusteredActorSystem(SYSTEM, "127.0.0.1", port, f"node-of-{name}", seed_nodes=seeds) as system:
            await system.wait_for(1 + len(seeds))
            system.spawn(Behaviors.discoverable(Behaviors.of(User, name), key=USERS), name)
            print(system.address.port, flush=True)
            await anext(signals)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    ports = [int(port) for port in sys.argv[2:]]
    anyio.run(main, sys.argv[1], ports[0] if ports else 0, [("127.0.0.1", port) for port in ports[1:]], backend=loop)
