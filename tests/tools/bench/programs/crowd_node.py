"""The node for `crowd`, with sharded counters. It prints its port and its process id, and runs until it is terminated.

python -m tests.tools.bench.programs.crowd_node
"""

import os
import resource

import trio

from casty_trio import Behaviors, ClusteredActorSystem
from tests.tools.bench.programs.counting import NUM_SHARDS, SHARD_TYPE, SYSTEM, counter

HOST = "127.0.0.1"
FILES = 8_192
"""Limit of open files. Each client needs a socket, and the default limit of many systems is 1 024."""


async def main() -> None:
    async with ClusteredActorSystem(name=SYSTEM, host=HOST, port=0, node_id="node-1") as system:
        system.spawn(Behaviors.sharded(counter, num_shards=NUM_SHARDS), SHARD_TYPE)
        await system.wait_for(1)
        print(system.address.port, os.getpid(), flush=True)
        await trio.sleep_forever()


if __name__ == "__main__":
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES if hard == resource.RLIM_INFINITY else min(FILES, hard), hard))
    trio.run(main)
