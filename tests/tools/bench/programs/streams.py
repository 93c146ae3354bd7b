"""A stream of integers without a buffer: in one process, from another process, or from there through a delaying proxy.

python -m tests.tools.bench.programs.streams {local,direct,delayed,serve}
"""

import sys
from collections.abc import AsyncIterator

import anyio

from casty_trio import Actor, ActorSystem, Behavior, Behaviors, Call, ClusterClient, ClusteredActorSystem, reentrant
from tests.tools.bench.programs.counting import SHARD_TYPE, SYSTEM
from tests.tools.bench.programs.measuring import run
from tests.tools.bench.programs.reading import check_items, measure_stream, port_of
from tests.tools.bench.programs.serving import SECRET


class Numbers(Actor):
    @reentrant
    async def count(self, end: int) -> AsyncIterator[int]:
        for number in range(end):
            yield number


async def measure(caller: ActorSystem | ClusterClient, proxy: Numbers, link: str) -> None:
    async def read(end: int) -> None:
        async with caller.stream(proxy.count, end) as items:
            await check_items(items, end)

    await measure_stream(read, link)


async def local(cls: type[Numbers]) -> None:
    async with ActorSystem(SYSTEM) as system:
        await measure(system, await system.start(cls), "local")


async def serve(cls: type[Numbers]) -> None:
    def numbers(entity_id: str) -> Behavior[Call[Numbers]]:
        return Behaviors.of(cls)

    async with ClusteredActorSystem(SYSTEM, "127.0.0.1", secret=SECRET) as system:
        system.spawn(Behaviors.sharded(numbers), SHARD_TYPE)
        await system.wait_for(1)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


async def remote(cls: type[Numbers], port: int, link: str) -> None:
    async with ClusterClient([("127.0.0.1", port)], SYSTEM, secret=SECRET) as client:
        await measure(client, client.proxy(cls, client.entity_ref(SHARD_TYPE, "a")), link)


def main(cls: type[Numbers], module: str) -> None:
    """Measure the stream of a class. The other process runs ``module``."""
    match sys.argv[1]:
        case "local":
            run(local, cls)
        case "serve":
            run(serve, cls)
        case link:
            with port_of(link, "-m", module, "serve") as port:
                run(remote, cls, port, link)


if __name__ == "__main__":
    main(Numbers, "tests.tools.bench.programs.streams")
