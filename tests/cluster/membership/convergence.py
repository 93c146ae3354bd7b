"""Measures how long nodes take to agree after the last fault.

    python -m tests.cluster.membership.convergence --seeds 50 --results convergence.jsonl

Only the state machines run, on a virtual clock and with default settings. They are not told about crashes, partitions and
pauses: heartbeats detect them, the majority decides, and nodes that were declared down join again. The figures are virtual
seconds from the last fault until all remaining nodes have the same members, all up, and know that all agree.
Clusters of fifty nodes take hours. Figures that are already in the results are not measured again, so a long run can be
divided into several calls.
"""

import argparse
import os
import random
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from pathlib import Path
from statistics import median
from typing import Final, TypeAlias

from tests.cluster.membership.member_model import MemberCluster
from tests.helpers import run_results

SIZES: Final = (5, 20, 50)
LIMIT: Final = 300.0
"""A cluster that has not agreed after so many seconds is reported as a failure."""


def crash(cluster: MemberCluster, rng: random.Random) -> float:
    """Crash one node, or up to a minority, together."""
    for number in rng.sample(cluster.numbers, rng.randint(1, (cluster.size - 1) // 2)):
        cluster.crash(number)
    return cluster.until_agreed(LIMIT)


def restart(cluster: MemberCluster, rng: random.Random) -> float:
    """Crash a node, and start it again immediately or after the others have removed it."""
    number = rng.choice(cluster.numbers)
    cluster.crash(number)
    cluster.run(rng.choice([rng.uniform(0.2, 2), rng.uniform(2, 30)]))
    cluster.start_member(number)
    return cluster.until_agreed(LIMIT)


def pause(cluster: MemberCluster, rng: random.Random) -> float:
    """Pause a node for up to a minute."""
    number = rng.choice(cluster.numbers)
    cluster.pause(number)
    cluster.run(rng.choice([rng.uniform(0.5, 5), rng.uniform(5, 60)]))
    cluster.resume(number)
    return cluster.until_agreed(LIMIT)


def random_sides(cluster: MemberCluster, rng: random.Random) -> tuple[list[int], list[int]]:
    """Return a random minority, and the other nodes."""
    minority = rng.sample(cluster.numbers, rng.randint(1, (cluster.size - 1) // 2))
    return minority, [number for number in cluster.numbers if number not in minority]


def cut(cluster: MemberCluster, rng: random.Random) -> float:
    """Partition the network, and wait until the majority agrees."""
    minority, majority = random_sides(cluster, rng)
    cluster.cut(minority, majority)
    return cluster.until_agreed(LIMIT, *majority)


def heal(cluster: MemberCluster, rng: random.Random) -> float:
    """Partition the network for up to a minute, and wait until all nodes are one cluster again."""
    cluster.cut(*random_sides(cluster, rng))
    cluster.run(rng.choice([rng.uniform(1, 10), rng.uniform(10, 60)]))
    cluster.heal()
    return cluster.until_agreed(LIMIT)


def many_faults(cluster: MemberCluster, rng: random.Random) -> float:
    """Apply random crashes, restarts, partitions and pauses for a minute, then end them all."""
    end = cluster.now + 60
    paused: set[int] = set()
    while cluster.now < end:
        number = rng.choice(cluster.numbers)
        match rng.randrange(5):
            case 0 if len(cluster.crashed) < cluster.size // 2 and number not in paused:
                cluster.crash(number)
            case 1 if cluster.crashed:
                cluster.start_member(min(cluster.crashed))
            case 2 if number not in paused:
                cluster.pause(number)
                paused.add(number)
            case 3:
                cluster.cut(*random_sides(cluster, rng))
            case _:
                cluster.heal()
                for each in sorted(paused):
                    cluster.resume(each)
                paused.clear()
        cluster.run(rng.uniform(1, 15))
    cluster.heal()
    for each in sorted(paused):
        cluster.resume(each)
    for each in sorted(cluster.crashed):
        cluster.start_member(each)
    return cluster.until_agreed(LIMIT)


FAULTS: Final[dict[str, Callable[[MemberCluster, random.Random], float]]] = {
    "a minority crashes": crash,
    "a node starts again": restart,
    "a paused node goes on": pause,
    "the network is cut: the majority": cut,
    "a cut heals": heal,
    "a minute of all of these ends": many_faults,
}


Task: TypeAlias = tuple[str, int, int]
"""The kind of fault, the number of nodes, and the seed."""


def measure(kind: str, size: int, seed: int) -> float:
    """Measure one fault in one cluster."""
    rng = random.Random(f"{kind}/{size}/{seed}")
    cluster = MemberCluster(size, rng.getrandbits(32))
    cluster.run(rng.uniform(5, 30))
    return FAULTS[kind](cluster, rng)


def measure_all(tasks: Sequence[Task], jobs: int | None, end: float, on_result: Callable[[Task, float], None]) -> None:
    """Run tasks in parallel processes until all are done or the time is up."""
    queued_tasks = list(reversed(tasks))
    with ProcessPoolExecutor(jobs) as pool:
        running: dict[Future[float], Task] = {}
        while running or (queued_tasks and time.monotonic() < end):
            while queued_tasks and len(running) < (jobs or os.cpu_count() or 1) and time.monotonic() < end:
                task = queued_tasks.pop()
                running[pool.submit(measure, *task)] = task
            for future in wait(running, return_when=FIRST_COMPLETED).done:
                on_result(running.pop(future), future.result())


def table(results: Mapping[Task, float], sizes: Sequence[int]) -> list[str]:
    """Return a table with the median and worst time of each kind, with the number of seeds."""

    def cell(kind: str, size: int) -> str:
        times = times_of(results, size, kind)
        return f"{median(times):.1f} s, {max(times):.1f} s ({len(times)})" if times else "-"

    worst = [max(times_of(results, size), default=0.0) for size in sizes]
    return [
        f"| after | {' | '.join(f'{size} nodes: median, worst (seeds)' for size in sizes)} |",
        f"| --- |{' --- |' * len(sizes)}",
        *(f"| {kind} | {' | '.join(cell(kind, size) for size in sizes)} |" for kind in FAULTS),
        f"| worst of all | {' | '.join(f'{seconds:.1f} s' for seconds in worst)} |",
    ]


def times_of(results: Mapping[Task, float], size: int, kind: str = "") -> list[float]:
    """Return the figures for a cluster size, of one kind of fault or of all."""
    return [seconds for task, seconds in results.items() if task[1] == size and task[0] in (kind or task[0],)]


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=50, help="number of seeds for each kind and size")
    parser.add_argument("--sizes", type=int, nargs="+", default=SIZES)
    parser.add_argument("--jobs", type=int, help="number of parallel processes (default: one for each core)")
    parser.add_argument("--minutes", type=float, default=30.0, help="time limit of this call")
    parser.add_argument("--results", type=Path, help="file to which figures are appended; the next call continues from it")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure the missing figures, and print all."""
    options = parse(arguments)
    results: dict[Task, float] = {
        (kind, size, seed): seconds for kind, size, seed, seconds in run_results.read(options.results)
    }
    tasks = [(kind, size, seed) for size in options.sizes for seed in range(options.seeds) for kind in FAULTS]

    def on_result(task: Task, seconds: float) -> None:
        results[task] = seconds
        print(*task, f"{seconds:.1f} s", sep=", ", flush=True)
        run_results.keep(options.results, [*task, seconds])

    end = time.monotonic() + options.minutes * 60
    measure_all([task for task in tasks if task not in results], options.jobs, end, on_result)
    print("\n".join(table(results, options.sizes)))
    return int(any(seconds >= LIMIT for seconds in results.values()))


if __name__ == "__main__":
    sys.exit(main())
