"""A client that asks and tells sharded counters in another process.

python -m tests.tools.bench.programs.client
"""

from casty_trio import ActorRef, ClusterClient, ShardEnvelope
from tests.tools.bench.programs.counting import NUM_SHARDS, SHARD_TYPE, SYSTEM, Add, Get, Message
from tests.tools.bench.programs.measuring import Result, print_result, run
from tests.tools.bench.programs.remote_calls import concurrent, sequential, tells, warm_up
from tests.tools.bench.programs.serving import SECRET, server

NODE = "tests.tools.bench.programs.node"


async def measure(port: int) -> None:
    result: Result = {}
    async with ClusterClient(contact_points=[("127.0.0.1", port)], system_name=SYSTEM, secret=SECRET) as client:
        counters: ActorRef[ShardEnvelope[Message]] = client.entity_ref(SHARD_TYPE, num_shards=NUM_SHARDS)

        async def ask(entity: str) -> int:
            total: int = await client.ask(counters, lambda r: ShardEnvelope(entity, Get(r)), timeout=60.0)
            return total

        await warm_up(ask, counters, lambda: ShardEnvelope("warm-up", Add(1)))
        await sequential(ask, result)
        await concurrent(ask, result)
        await tells(ask, counters, lambda: ShardEnvelope("c", Add(1)), result)
    print_result(result)


if __name__ == "__main__":
    with server("-m", NODE) as node_port:
        run(measure, int(node_port))
