"""Measures failure detection: python -m tests.cluster.membership.detector_figures [--hours 100] [--nodes 5] [--seeds 200]

Only the state machines run, on a virtual clock, and each message is delayed by up to 200 ms. The figures are the number of
wrong suspicions without faults, the time until a crash is detected, and the suspicions of a node that was paused itself.
"""

import argparse
import random
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product

from tests.cluster.membership.detector_model import Cluster

PAUSES = (0.5, 1.0, 1.5, 2.0, 2.5, 5.0, 10.0, 30.0)


@dataclass(frozen=True)
class FaultFreeRun:
    """The figures of a run without faults."""

    hours: float
    nodes: int
    messages: int
    suspicions: int
    late: int
    missing: int


def run_without_faults(hours: float, nodes: int, seed: int, jitter: float = 0.2) -> FaultFreeRun:
    """Run a cluster without faults."""
    cluster = Cluster(nodes, seed, jitter=jitter)
    cluster.run(hours * 3600)
    counts = [node.statistics for node in cluster.nodes.values()]
    suspicions, late = sum(each.suspicions for each in counts), sum(each.late for each in counts)
    return FaultFreeRun(hours, nodes, cluster.messages, suspicions, late, sum(each.missing for each in counts))


def crash_detection_times(seed: int, jitter: float = 0.2) -> list[float]:
    """Crash a node, and return the seconds until each node that watches it suspects it, and no others."""
    rng = random.Random(seed)
    cluster = Cluster(rng.randint(2, 12), seed, jitter=jitter)
    cluster.run(rng.choice([rng.uniform(1, 5), rng.uniform(5, 60), rng.uniform(60, 250)]))
    crashed_uid = rng.choice([*cluster.nodes])
    watchers = {uid for uid, node in cluster.nodes.items() if crashed_uid in node.neighbours}
    cluster.crash(crashed_uid)
    start = cluster.now
    cluster.run(start + 20)
    suspecting = {uid for _, uid, target in cluster.suspicions() if target == crashed_uid}
    assert suspecting == watchers, (seed, suspecting, watchers)
    assert all(target == crashed_uid for _, _, target in cluster.suspicions()), seed
    return [time - start for time, _, _ in cluster.suspicions()]


def partition_detection_times(seed: int, jitter: float = 0.2) -> list[float]:
    """Partition a cluster, and return the seconds until each side suspects each node of the other, and no others."""
    rng = random.Random(seed)
    cluster = Cluster(rng.randint(2, 20), seed, jitter=jitter)
    cluster.run(rng.uniform(1, 60))
    side = {*rng.sample([*cluster.nodes], rng.randint(1, len(cluster.nodes) - 1))}
    sides = (side, {*cluster.nodes} - side)
    cluster.cut |= {pair for one, other in (sides, sides[::-1]) for pair in product(one, other)}
    start = cluster.now
    cluster.run(start + 30)
    assert not any((uid in side) == (target in side) for _, uid, target in cluster.suspicions()), seed
    detected = dict[tuple[bool, int], float]()
    for time, uid, target in cluster.suspicions():
        detected.setdefault((uid in side, target), time - start)
    assert len(detected) == len(cluster.nodes), seed
    return [*detected.values()]


def pause_a_node(seed: int, jitter: float = 0.2) -> tuple[int, int]:
    """Pause a node three times. Return the number of its suspicions, and how often it noticed that it was late."""
    rng = random.Random(seed)
    cluster = Cluster(rng.randint(2, 9), seed, jitter=jitter)
    paused_uid = rng.choice([*cluster.nodes])
    for _ in range(3):
        cluster.run(cluster.now + rng.uniform(5, 60))
        cluster.pause(paused_uid)
        cluster.run(cluster.now + rng.choice([*PAUSES, rng.uniform(0.5, 30)]))
        cluster.resume(paused_uid)
    cluster.run(cluster.now + 30)
    pauses = sum(uid == paused_uid for _, uid, _ in cluster.suspicions())
    return pauses, cluster.nodes[paused_uid].statistics.late


def summary(fault: str, seeds: int, times: list[float]) -> str:
    """Return median, 99th percentile and maximum of some times as a sentence."""
    times.sort()
    ends = f"{times[int(len(times) * 0.99)]:.2f} s (99 %), {times[-1]:.2f} s (worst)"
    return f"{fault}: {seeds} seeds, {len(times)} suspicions after {times[len(times) // 2]:.2f} s (median), {ends}"


def figures(seeds: int, hours: float, nodes: int) -> Iterator[str]:
    """Yield all figures, each as a sentence."""
    yield summary("crash", seeds, [time for seed in range(seeds) for time in crash_detection_times(seed)])
    yield summary("partition", seeds, [time for seed in range(seeds) for time in partition_detection_times(seed)])
    pauses = [pause_a_node(seed) for seed in range(seeds)]
    late, wrong = sum(late for _, late in pauses), sum(count for count, _ in pauses)
    yield f"paused node: {seeds} seeds, 3 pauses of 0.5 to 30 s each, late {late} times, {wrong} suspicions by it"
    result = run_without_faults(hours, nodes, 1)
    counts = f"{result.suspicions} suspicions, {result.late} times late, {result.missing} missing replies"
    yield f"no fault: {result.hours:g} hours, {result.nodes} nodes, {result.messages} messages: {counts}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hours", type=float, default=100)
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--seeds", type=int, default=200)
    options = parser.parse_args()
    for line in figures(options.seeds, options.hours, options.nodes):
        print(line, flush=True)


if __name__ == "__main__":
    main()
