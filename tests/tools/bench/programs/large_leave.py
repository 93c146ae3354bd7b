"""A node with many idle sharded actors leaves, while a client calls them 100 times a second. Three real processes.

python -m tests.tools.bench.programs.large_leave [ACTORS ...] [--kind empty|task|resource] [--compare FOLDER]

All settings are the defaults, so the machine has to be idle. The leaving node has half of the 100 shards. With
``--compare``, each run is followed by one whose nodes use the package in that folder, such as an earlier commit.
With ``--kind``, each actor has a task that sleeps, or a resource whose clean-up only executes a checkpoint.

| Key | Seconds of |
| --- | --- |
| leave_s | the whole leave |
| median_call_s, longest_call_s | the calls during the leave |
| longest_without_gc_s | the longest call, less the full garbage collections of the leaving node during that call |
| gc_s | these collections together |

``kib_per_actor`` is resident memory, which needs Linux. ``objects_per_actor`` counts what the garbage collector visits.
"""

import argparse
import json
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import anyio
import anyio.to_thread

from casty_trio import ClusterClient
from tests.tools.bench.programs.large_leave_nodes import KINDS, Room
from tests.tools.bench.programs.measuring import Period, Result, print_result, run

SIZES = (10_000, 25_000, 50_000)
CALLS_PER_SECOND = 100
ROOT = Path(__file__).parents[4]


@contextmanager
def start_node(package: Path, function: str, *arguments: int | str) -> Iterator[subprocess.Popen[str]]:
    """Run a function of `large_leave_nodes` in a process, which imports casty_trio from the folder ``package``."""
    program = (
        f"import sys, casty_trio; sys.path.insert(0, {str(ROOT)!r}); "
        "from tests.tools.bench.programs import large_leave_nodes, measuring; "
        f"measuring.run(large_leave_nodes.{function}, *{arguments})"
    )
    command = [sys.executable, "-c", program]
    with subprocess.Popen(command, cwd=package, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node:
        try:
            yield node
        finally:
            node.kill()


async def read(node: subprocess.Popen[str]) -> Any:
    assert node.stdout is not None
    return json.loads(await anyio.to_thread.run_sync(node.stdout.readline))


async def call_during_leave(kind: str, port: int, leaving: subprocess.Popen[str]) -> tuple[list[Period], Any]:
    """Call random actors of the leaving node. Returns the calls, and the report of that node. A failed call raises."""
    ids = await read(leaving)
    calls: list[Period] = []

    async def call(room: Room) -> None:
        started = time.monotonic()
        await room.ping()
        calls.append((started, time.monotonic()))

    async def keep_calling() -> None:
        due = anyio.current_time()
        while True:
            due += random.expovariate(CALLS_PER_SECOND)
            await anyio.sleep_until(due)
            open_calls.start_soon(call, client.proxy(KINDS[kind], random.choice(ids)))

    async with (
        ClusterClient([("127.0.0.1", port)], "shop") as client,
        anyio.create_task_group() as open_calls,
        anyio.create_task_group() as load,
    ):
        load.start_soon(keep_calling)
        await anyio.sleep(1)
        print(file=leaving.stdin, flush=True)
        outcome = await read(leaving)
        load.cancel_scope.cancel()
    return calls, outcome


async def measure(actors: int, package: Path, kind: str) -> Result:
    with start_node(package, "staying_node", kind) as staying:
        port = await read(staying)
        with start_node(package, "leaving_node", kind, port, actors) as leaving:
            calls, outcome = await call_during_leave(kind, port, leaving)

    def collecting(start: float, end: float) -> float:
        return float(sum(max(0, min(end, last) - max(start, first)) for first, last in outcome["collections"]))

    leave_started, leave_ended = outcome["leave"]
    calls = [(start, end) for start, end in calls if end > leave_started]
    return {
        "actors": actors,
        **outcome["size"],
        "leave_s": leave_ended - leave_started,
        "median_call_s": statistics.median(end - start for start, end in calls),
        "longest_call_s": max(end - start for start, end in calls),
        "longest_without_gc_s": max(end - start - collecting(start, end) for start, end in calls),
        "gc_s": collecting(leave_started, leave_ended),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sizes", nargs="*", type=int, metavar="ACTORS", default=SIZES)
    parser.add_argument("--kind", choices=KINDS, default="empty")
    parser.add_argument("--compare", type=Path, metavar="FOLDER")
    options = parser.parse_args()
    for actors in options.sizes:
        print_result(run(measure, actors, ROOT, options.kind))
        if options.compare is not None:
            print_result({"compared": 1, **run(measure, actors, options.compare, options.kind)})


if __name__ == "__main__":
    main()
