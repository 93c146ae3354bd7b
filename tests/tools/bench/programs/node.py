"""A node with sharded counters. It prints its port and runs until it is terminated.

python -m tests.tools.bench.programs.node
"""

import anyio

from casty_trio import Behaviors, ClusteredActorSystem
from tests.tools.bench.programs.counting import NUM_SHARDS, SHARD_TYPE, SYSTEM, counter
from tests.tools.bench.programs.measuring import run
from tests.tools.bench.programs.serving import SECRET

HOST = "127.0.0.1"


async def main() -> None:
    async with ClusteredActorSystem(name=SYSTEM, host=HOST, port=0, node_id="node-1", secret=SECRET) as system:
        system.spawn(Behaviors.sharded(counter, num_shards=NUM_SHARDS), SHARD_TYPE)
        await system.wait_for(1)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


if __name__ == "__main__":
    run(main)
