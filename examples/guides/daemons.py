"""Four indexers on two nodes, each for a quarter of the documents. They start by themselves, and move when a node leaves."""

import os
from collections import Counter
from contextlib import AsyncExitStack

import anyio

from casty_trio import Actor, Behavior, Behaviors, Call, ClusteredActorSystem, Every, Settings
from casty_trio.cluster import DaemonsRef

DOCUMENTS = range(40)
INDEXED: Counter[int] = Counter()
"""The number of indexed documents of each worker. A real program would store them."""

DONE = anyio.Event()


class Indexer(Actor):
    def __init__(self, index: int, count: int) -> None:
        self._index = index
        self._documents = [document for document in DOCUMENTS if document % count == index]

    async def on_start(self) -> None:
        # A daemon moves only between two calls, so it works in short calls of a timer instead of in a loop.
        self.ctx.schedule("next", Every(seconds=0.01), self._index_next)

    async def host(self) -> str:
        return self.ctx.cluster.node_id

    async def _index_next(self) -> None:
        if INDEXED[self._index] < len(self._documents):
            INDEXED[self._index] += 1
        else:
            self.ctx.unschedule("next")
        if INDEXED.total() == len(DOCUMENTS):
            DONE.set()


def indexer(index: int, count: int) -> Behavior[Call[Indexer]]:
    return Behaviors.of(Indexer, index, count)


async def print_hosts(system: ClusteredActorSystem, workers: DaemonsRef[Call[Indexer]], nodes: int) -> None:
    """Wait until the workers are distributed over this number of nodes, and print the hosts."""
    while True:
        found = [await system.proxy(Indexer, workers.worker(index)).host() for index in range(workers.count)]
        counts = Counter(found)
        if len(counts) == nodes and max(counts.values()) - min(counts.values()) <= 1:
            break
        await anyio.sleep(0.05)
    print(", ".join(f"{count} on {node}" for node, count in sorted(counts.items())))


async def main() -> None:
    async with AsyncExitStack() as stack:
        systems, refs = list[ClusteredActorSystem](), list[DaemonsRef[Call[Indexer]]]()
        for number in (1, 2):
            system = ClusteredActorSystem(
                name="library",
                host="127.0.0.1",
                port=0,
                node_id=f"node-{number}",
                seed_nodes=[systems[0].self_node.address] if systems else [],
                settings=Settings.local(),
            )
            systems.append(await stack.enter_async_context(system))
            refs.append(system.spawn(Behaviors.daemons(indexer, 4), "indexers"))
            await system.wait_for(number)
        await print_hosts(systems[0], refs[0], nodes=2)
        await DONE.wait()
        print(f"indexed: {', '.join(f'{count} by worker {index}' for index, count in sorted(INDEXED.items()))}")
        await systems[0].leave()
        await print_hosts(systems[1], refs[1], nodes=1)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
