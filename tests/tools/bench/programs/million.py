"""Real nodes are filled with running sharded actors. Under a steady load, one node leaves, one joins, and one is killed.

python -m tests.tools.bench.programs.million [--actors 1000000] [--nodes 20]

A million actors need about 9 GiB, and Linux. All settings are the defaults, so the machine has to be idle. The actors only
count their calls, and store nothing. A `Ledger` checks each reply. Only calls to the killed node may fail.

Each phase prints a line. The exit code is 1 if a check has failed.

| Key | Meaning |
| --- | --- |
| seconds | the phase; after a change of the members, until the nodes report even shards, which they do once a second |
| running, mib | the actors and the resident memory of all nodes, after the phase |
| calls, median_call_s, longest_call_s | the calls of the steady load that have started in the phase, including failed ones |
| failed | all failed calls |
| longest_gc_s | the longest full garbage collection that a node has reported |
"""

import argparse
import random
import signal
import statistics
import sys
import tempfile
import time
from array import array
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import anyio
from anyio.abc import TaskGroup

from casty_trio import ClusterClient
from casty_trio._base.refs.entity import shard_of
from casty_trio.errors import CastyError
from tests.tools.bench.programs.measuring import print_result, run
from tests.tools.bench.programs.million_ledger import Ledger
from tests.tools.bench.programs.million_nodes import HOST, SYSTEM, Cell, Cluster

ACTORS_PER_SHARD = 1_000
MIN_SHARDS = 12
CALLERS_PER_NODE = 200
AUDITED_SHARE = 0.1

# If all nodes were filled together, they would start their full garbage collections together, on the few cores of one
# machine. Each pause would then be several times as long as on a core of its own.
NODES_FILLED_TOGETHER = 2

# The oldest node is killed, because it has the coordinator.
KILLED = 0
LEAVING = 1


@dataclass
class Calls:
    """The calls of one phase."""

    seconds: list[float] = field(default_factory=list)
    failed: int = 0


class Load:
    """Calls actors by their numbers, and records the outcomes in a ledger."""

    def __init__(self, client: ClusterClient, actors: int, shards: list[array[int]]) -> None:
        self.ledger = Ledger(actors)
        self.calls = Calls()
        self.may_fail: set[int] = set()
        self.unexpected_errors: Counter[str] = Counter()
        self._client = client
        self._shards = shards
        self._busy: set[int] = set()

    async def _call(self, actor: int) -> None:
        self._busy.add(actor)
        try:
            self.ledger.record_reply(actor, *await self._client.proxy(Cell, f"cell-{actor}").hit())
        except CastyError as error:
            self.ledger.record_failure(actor)
            self.calls.failed += 1
            if actor not in self.may_fail:
                self.unexpected_errors[type(error).__name__] += 1
        finally:
            self._busy.remove(actor)

    async def _call_each(self, actors: Iterable[int]) -> None:
        remaining = iter(actors)

        async def work() -> None:
            for actor in remaining:
                if actor not in self._busy:
                    await self._call(actor)

        async with anyio.create_task_group() as callers:
            for _ in range(CALLERS_PER_NODE):
                callers.start_soon(work)

    async def locate(self) -> dict[int, array[int]]:
        """Call one actor of each shard, and return the actors that belong to each node, whether they run or not."""
        await self._call_each(shard[0] for shard in self._shards)

        by_node: dict[int, array[int]] = {}
        for shard in self._shards:
            by_node.setdefault(self.ledger.nodes[shard[0]], array("i")).extend(shard)
        return by_node

    async def call_by_node(self, by_node: dict[int, array[int]], share: float) -> None:
        """Call a random share of these actors."""
        remaining = iter(by_node.values())

        async def work() -> None:
            for actors in remaining:
                await self._call_each(random.sample(actors, round(len(actors) * share)))

        async with anyio.create_task_group() as workers:
            for _ in range(NODES_FILLED_TOGETHER):
                workers.start_soon(work)

    async def keep_calling(self, open_calls: TaskGroup, rate: float) -> None:
        """Start ``rate`` calls of random actors each second, without waiting for the replies."""

        async def call(actor: int) -> None:
            if actor not in self._busy:
                started = time.monotonic()
                await self._call(actor)
                self.calls.seconds.append(time.monotonic() - started)

        due = anyio.current_time()
        while True:
            while due <= anyio.current_time():
                due += 1 / rate
                open_calls.start_soon(call, random.choice(self.ledger.started))
            await anyio.sleep(0.01)


def divide_into_shards(actors: int, number: int) -> list[array[int]]:
    """The actors of each shard that has any."""
    shards = [array("i") for _ in range(number)]
    for actor in range(actors):
        shards[shard_of(f"cell-{actor}", number)].append(actor)
    return [shard for shard in shards if shard]


async def until(condition: Callable[[], bool]) -> None:
    with anyio.fail_after(180):
        while not condition():  # noqa: ASYNC110 - other processes make it true
            await anyio.sleep(0.25)


@asynccontextmanager
async def phase(name: str, cluster: Cluster, load: Load, rate: float) -> AsyncIterator[None]:
    """Run a steady load during the block. Then wait for its open calls, and print the figures."""
    load.calls = Calls()
    started = time.monotonic()
    async with anyio.create_task_group() as open_calls, anyio.create_task_group() as steady:
        steady.start_soon(load.keep_calling, open_calls, rate)
        yield
        seconds = time.monotonic() - started
        steady.cancel_scope.cancel()

    ended = time.monotonic()
    await until(lambda: all(status.written_at > ended for status in cluster.statuses()))
    statuses = cluster.statuses()
    pauses = [end - start for node in cluster.nodes for start, end in node.status().collections if end > started]

    print(f"{name:7}", end="")
    print_result(
        {
            "seconds": seconds,
            "running": sum(status.running for status in statuses),
            "mib": sum(status.kib for status in statuses) / 1024,
            "calls": len(load.calls.seconds),
            "median_call_s": statistics.median(load.calls.seconds or [0]),
            "longest_call_s": max(load.calls.seconds, default=0),
            "failed": load.calls.failed,
            "longest_gc_s": max(pauses, default=0),
        }
    )


async def change_members(cluster: Cluster, load: Load, rate: float) -> None:
    members = len(cluster.nodes)
    load.ledger.allow_moves()

    async with phase("leave", cluster, load, rate):
        cluster.nodes[LEAVING].process.terminate()
        await until(lambda: cluster.is_settled(members - 1))

    async with phase("join", cluster, load, rate):
        cluster.add_node()
        await until(lambda: cluster.is_settled(members))

    load.may_fail.update((await load.locate())[KILLED])
    async with phase("kill", cluster, load, rate):
        # The load starts first, so that the kill can hit open calls.
        await anyio.sleep(0.1)
        cluster.nodes[KILLED].process.kill()
        await until(lambda: cluster.is_settled(members - 1))
    load.may_fail.clear()


def find_problems(cluster: Cluster, load: Load, by_node: dict[int, array[int]]) -> list[str]:
    ledger = load.ledger
    problems = [f"{count} {kind}" for kind, count in (ledger.faults + load.unexpected_errors).items()]

    # An actor runs if its last reply came from the current node of its shard. A failed call may have started a further one.
    expected = sum(ledger.nodes[actor] == node for node, actors in by_node.items() for actor in actors)
    running = sum(status.running for status in cluster.statuses())
    print(f"{ledger.replies} replies were checked; {running} actors run, and the ledger has {expected}")
    if not expected <= running <= expected + len(ledger.in_doubt):
        problems.append("the number of running actors differs from the ledger")

    if code := cluster.nodes[LEAVING].process.returncode:
        problems.append(f"the leaving node has the exit code {code}")

    downed = {name for node in cluster.nodes for name in node.status().downed} - {cluster.nodes[KILLED].name}
    return problems + [f"{name} was downed" for name in sorted(downed)]


async def measure(folder: Path, actors: int, nodes: int, rate: float = 300, steady_seconds: float = 10) -> list[str]:
    """Run all phases, with the logs of the nodes in ``folder``. Returns the failed checks."""
    num_shards = max(MIN_SHARDS, nodes, actors // ACTORS_PER_SHARD)
    shards = divide_into_shards(actors, num_shards)

    with ExitStack() as stack:
        cluster = Cluster(stack, folder, num_shards)
        for _ in range(nodes):
            cluster.add_node(f"--required-quorum={nodes}")
        await until(lambda: cluster.has_members(nodes))

        async with ClusterClient([(HOST, node.port) for node in cluster.nodes], SYSTEM) as client:
            await until(lambda: cluster.is_settled(nodes))
            load = Load(client, actors, shards)
            by_node = await load.locate()

            async with phase("fill", cluster, load, rate / 10):
                await load.call_by_node(by_node, 1)
            async with phase("steady", cluster, load, rate):
                await anyio.sleep(steady_seconds)

            await change_members(cluster, load, rate)

            by_node = await load.locate()
            async with phase("audit", cluster, load, rate / 10):
                await load.call_by_node(by_node, AUDITED_SHARE)

        return find_problems(cluster, load, by_node)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--actors", type=int, default=1_000_000)
    parser.add_argument("--nodes", type=int, default=20, help="at least 3")
    options = parser.parse_args()

    # SIGTERM acts like Ctrl-C, so that no node outlives this program.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))

    folder = Path(tempfile.mkdtemp(prefix="million-"))
    print(f"the logs of the nodes are in {folder}")
    if problems := run(measure, folder, options.actors, options.nodes):
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
