"""The attacked node of `test_attacks`, in its own process. It prints its port and stops at the end of stdin."""

import logging
import sys

import anyio

from casty_trio import ClusteredActorSystem
from casty_trio._cli.node.event_loops import run_on
from tests.helpers.internals import access_statistics
from tests.sim.shop import NAME, open_shop


async def main() -> None:
    async with ClusteredActorSystem(NAME, "127.0.0.1", 0, "node-1") as node:
        open_shop(node)
        print(node.address.port, flush=True)
        await anyio.to_thread.run_sync(sys.stdin.read)
        print(access_statistics(node), flush=True)


if __name__ == "__main__":
    logging.basicConfig(stream=sys.stderr, level=logging.WARNING, format="%(name)s %(message)s")
    run_on(sys.argv[1], main)
