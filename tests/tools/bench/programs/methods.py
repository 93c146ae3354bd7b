"""The work of `local` and `client`, with the methods of an `Actor` instead of messages.

python -m tests.tools.bench.programs.methods {local,remote,serve}
"""

import sys
from functools import cache

import anyio

from casty_trio import Actor, ActorSystem, Behavior, Behaviors, Call, ClusterClient, ClusteredActorSystem
from tests.tools.bench.programs.counting import NUM_SHARDS, SHARD_TYPE, SYSTEM
from tests.tools.bench.programs.measuring import ASKS, TELLS, WARM_UP, Result, check, print_result, run, timed
from tests.tools.bench.programs.remote_calls import concurrent, sequential
from tests.tools.bench.programs.serving import SECRET, server


class Counter(Actor):
    def __init__(self) -> None:
        self.total = 0

    async def add(self, amount: int) -> None:
        self.total += amount

    async def get(self) -> int:
        return self.total


def counter(entity_id: str) -> Behavior[Call[Counter]]:
    return Behaviors.of(Counter)


async def local() -> None:
    result: Result = {}
    async with ActorSystem("bench") as system:
        proxy = await system.start(Counter)
        for _ in range(WARM_UP):
            await proxy.add(1)
        with timed(result, "tell_per_s", TELLS):
            for _ in range(TELLS):
                system.tell(proxy.add, 1)
            check(await proxy.get(), WARM_UP + TELLS)
        with timed(result, "ask_per_s", ASKS):
            for _ in range(ASKS):
                await proxy.get()
    print_result(result)


async def serve() -> None:
    async with ClusteredActorSystem(SYSTEM, "127.0.0.1", secret=SECRET) as system:
        system.spawn(Behaviors.sharded(counter, num_shards=NUM_SHARDS), SHARD_TYPE)
        await system.wait_for(1)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


async def remote(port: int) -> None:
    result: Result = {}
    async with ClusterClient([("127.0.0.1", port)], SYSTEM, secret=SECRET) as client:

        @cache
        def proxy(name: str) -> Counter:
            return client.proxy(Counter, client.entity_ref(SHARD_TYPE, name))

        for i in range(WARM_UP):
            client.tell(proxy("warm-up").add, 1)
            check(await proxy("warm-up").get(), i + 1)
        await sequential(lambda name: proxy(name).get(), result)
        await concurrent(lambda name: proxy(name).get(), result)
    print_result(result)


if __name__ == "__main__":
    if sys.argv[1] == "remote":
        with server("-m", "tests.tools.bench.programs.methods", "serve") as node_port:
            run(remote, int(node_port))
    else:
        run(local if sys.argv[1] == "local" else serve)
