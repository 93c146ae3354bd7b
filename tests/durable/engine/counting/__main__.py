"""Lets actors count by kept timers on three nodes with PostgreSQL, through a rolling deploy and a kill -9.

python -m tests.durable.engine.counting --actors 200 --interval 2

Each actor gets one call, at the beginning. After that, the run only reads the store with `find`, which starts no actor.
With `--store cluster-memory`, `in_memory` runs instead.
"""

import argparse
import tempfile
from pathlib import Path

import trio

from casty_trio import ClusterClient
from tests.durable.engine.counting import in_memory, node
from tests.stores.postgres import postgres_server
from tests.workflows.fleet import Fleet

NODES = 3
CALLERS = 50

PATIENCE = 120
"""Seconds for each step, besides the intervals that it needs."""


class Nodes(Fleet):
    def arguments(self, loop: str) -> list[str]:
        return [self.store, loop]

    async def replace_oldest(self) -> None:
        with trio.fail_after(PATIENCE):
            self.nodes[0].terminate()
            assert await self.nodes[0].wait() == 0, f"a node has failed; see {self.log}"
            del self.nodes[0]
            await self.start_nodes()


class Tallies:
    """Starts the actors, and checks their stored numbers."""

    def __init__(self, client: ClusterClient, actors: int, interval: float) -> None:
        self._client = client
        self._interval = interval
        self._counts = dict.fromkeys(map(str, range(actors)), 0)
        self._started_at = trio.current_time()

    async def begin(self) -> None:
        """Spread the first timers over one interval."""
        ids = iter(self._counts)

        async def call() -> None:
            for each in ids:
                delay = self._interval * int(each) / len(self._counts)
                await self._client.proxy(node.Tally, each, call_timeout=PATIENCE).begin(delay, self._interval)

        async with trio.open_nursery() as nursery:
            for _ in range(CALLERS):
                nursery.start_soon(call)

    async def _read(self) -> None:
        async for each, numbers in self._client.find(node.Tally):
            assert numbers == list(range(len(numbers))), f"actor {each} has kept {numbers}"
            assert len(numbers) >= self._counts[each], f"actor {each} had {self._counts[each]} numbers, and now {numbers}"
            self._counts[each] = len(numbers)

    async def wait_for_numbers(self, more: int) -> None:
        """Wait until each actor has stored so many further numbers."""
        await self._read()
        goals = {each: count + more for each, count in self._counts.items()}
        deadline = trio.current_time() + more * self._interval + PATIENCE
        while behind := [each for each, goal in goals.items() if self._counts[each] < goal]:
            assert trio.current_time() < deadline, f"{len(behind)} actors have stopped counting, such as {behind[:10]}"
            await trio.sleep(self._interval / 4)
            await self._read()

    async def report(self, step: str) -> None:
        await self._read()
        counts = self._counts.values()
        totals = f"{sum(counts)} numbers, {min(counts)} to {max(counts)} for each actor"
        print(f"{trio.current_time() - self._started_at:3.0f} s: {step}; {totals}", flush=True)


async def count(nodes: Nodes, actors: int, interval: float) -> None:
    async with nodes.running(), ClusterClient(system_name=node.SYSTEM, store=nodes.store) as client:
        tallies = Tallies(client, actors, interval)
        await tallies.begin()
        await tallies.report(f"{actors} actors have a timer")

        for _ in range(NODES):
            await trio.sleep(interval / NODES)
            await nodes.replace_oldest()
            await tallies.report("a node is replaced")
        await tallies.wait_for_numbers(1)
        await tallies.report("all have counted after the deploy")

        # The first number may come from a commit that the killed node has sent.
        await nodes.replace_nodes(1)
        await tallies.report("a node is killed and replaced")
        await tallies.wait_for_numbers(2)
        await tallies.report("all have counted twice after the crash")


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.durable.engine.counting", description=__doc__.partition("\n")[0])
    parser.add_argument("--actors", type=int, default=10_000, help="the number of actors")
    parser.add_argument("--interval", type=float, default=20.0, help="the seconds between two numbers of an actor")
    parser.add_argument("--store", choices=["postgres", "cluster-memory"], default="postgres", help="where the values are")
    options = parser.parse_args()

    folder = Path(tempfile.mkdtemp(prefix="counting-"))
    print(f"the nodes log to {folder}", flush=True)
    if options.store == "cluster-memory":
        trio.run(in_memory.count, folder / "nodes.log", options.actors, options.interval)
    else:
        with postgres_server() as server:
            trio.run(count, Nodes(server, folder, node, NODES), options.actors, options.interval)
    print("each actor has kept each number once, and has continued without a call")


if __name__ == "__main__":
    main()
