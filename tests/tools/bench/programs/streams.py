"""Streams of integers, and reentrant calls beside ordinary ones.

python -m tests.tools.bench.programs.streams {local,remote,serve}
"""

import sys
from collections.abc import AsyncIterator

import anyio

from casty_trio import Actor, ActorSystem, Behavior, Behaviors, Call, ClusterClient, ClusteredActorSystem, reentrant
from tests.tools.bench.programs.counting import SHARD_TYPE, SYSTEM
from tests.tools.bench.programs.measuring import ITEMS, TURNS, WARM_UP, Result, check, print_result, resident_kib, run, timed
from tests.tools.bench.programs.serving import server

CALLS_PER_TURN = 2_000
WAITING_CALLS = 20_000


class Numbers(Actor):
    @reentrant
    async def count(self, end: int) -> AsyncIterator[int]:
        for number in range(end):
            yield number

    async def ordinary(self) -> None: ...

    @reentrant
    async def as_task(self) -> None: ...

    @reentrant(limit=8)
    async def wait(self, number: int) -> None:
        await anyio.sleep_forever()


def numbers(entity_id: str) -> Behavior[Call[Numbers]]:
    return Behaviors.of(Numbers)


async def read(caller: ActorSystem | ClusterClient, proxy: Numbers, result: Result) -> None:
    for count in (WARM_UP, ITEMS):
        with timed(result, "items_per_s", count):
            async with caller.stream(proxy.count, count) as items:
                check(len([item async for item in items]), count)


async def compare_calls(proxy: Numbers, result: Result) -> None:
    seconds = {proxy.ordinary: 0.0, proxy.as_task: 0.0}
    for method in [*seconds] * TURNS:
        start = anyio.current_time()
        for _ in range(CALLS_PER_TURN):
            await method()
        seconds[method] += anyio.current_time() - start
    result["reentrant_times"] = seconds[proxy.as_task] / seconds[proxy.ordinary]


async def local() -> None:
    result: Result = {}
    async with ActorSystem("bench") as system:
        proxy = await system.start(Numbers)
        before = resident_kib()
        for number in range(WAITING_CALLS):
            system.tell(proxy.wait, number)
        await proxy.ordinary()
        result["waiting_mib"] = (resident_kib() - before) / 1024
        await system.stop(proxy, grace=0)

        proxy = await system.start(Numbers)
        await read(system, proxy, result)
        await compare_calls(proxy, result)
    print_result(result)


async def serve() -> None:
    async with ClusteredActorSystem(SYSTEM, "127.0.0.1") as system:
        system.spawn(Behaviors.sharded(numbers), SHARD_TYPE)
        await system.wait_for(1)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


async def remote(port: int) -> None:
    result: Result = {}
    async with ClusterClient([("127.0.0.1", port)], SYSTEM) as client:
        await read(client, client.proxy(Numbers, client.entity_ref(SHARD_TYPE, "a")), result)
    print_result(result)


if __name__ == "__main__":
    if sys.argv[1] == "remote":
        with server("-m", "tests.tools.bench.programs.streams", "serve") as node_port:
            run(remote, int(node_port))
    else:
        run(local if sys.argv[1] == "local" else serve)
