"""A node with sharded counters. It prints its port and runs until it is terminated.

python -m tests.bench.programs.node [NUMBER PORT]

Each further node gets its number, starting with 2, and the port of another node. It prints its own port when all nodes have
shards.
"""

from __future__ import annotations

import sys

import anyio

from casty_trio import Behaviors, ClusteredActorSystem
from tests.bench.programs.counting import NUM_SHARDS, SHARD_TYPE, SYSTEM, counter
from tests.bench.programs.measuring import run
from tests.internals import shard_homes

HOST = "127.0.0.1"


def count_hosts(system: ClusteredActorSystem) -> int:
    """The number of nodes with shards, or 0 while a shard is not assigned."""
    members = shard_homes(system, SHARD_TYPE)
    return len({member.uid for member in members if member is not None}) if None not in members else 0


async def main(number: int, seeds: list[tuple[str, int]]) -> None:
    async with ClusteredActorSystem(name=SYSTEM, host=HOST, port=0, node_id=f"node-{number}", seed_nodes=seeds) as system:
        system.spawn(Behaviors.sharded(counter, num_shards=NUM_SHARDS), SHARD_TYPE)
        await system.wait_for(number)
        while count_hosts(system) < number:  # noqa: ASYNC110 - all nodes have to bring it about
            await anyio.sleep(0.02)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


if __name__ == "__main__":
    joins = len(sys.argv) > 1
    run(main, int(sys.argv[1]) if joins else 1, [(HOST, int(sys.argv[2]))] if joins else [])
