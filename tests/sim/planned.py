"""Runs planned changes without faults: nodes join, leave and are restarted in turn, shards move, and no message may be lost.

    python -m tests.sim.planned --seeds 0..200 --minutes 30 --results planned.jsonl

Every item sent to an entity must be handled exactly once, and in order for each sender. Entities with open work ask each
other, and all of this work must finish (S2). Each finished seed is a line of JSON in the results and is not run again. The
output ends with the totals of all lines.
"""

import argparse
import random
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from tests.helpers.fault_plans.faults import Leave, Step
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import run_plan
from tests.helpers.run_results import describe_failure, keep, read, silence
from tests.sim.clustered import clustered
from tests.sim.turns import turns_in_odd_seeds

FIRST, LAST = 0, 200
MAX_MINUTES = 30.0

ROLLING: Final = "rolling restart"
GROWING: Final = "nodes join"
SHRINKING: Final = "nodes leave"

planned = partial(clustered, complete=True)
"""The standard cluster, in which every item sent to an entity must be handled exactly once (S2)."""


def rolling(seed: int) -> Plan:
    """Every node of a cluster is restarted in random order, sometimes two at the same time."""
    rng = random.Random(seed)
    nodes = rng.choice((3, 4, 5, 5))
    steps: list[Step] = []
    at = 10.0
    for number in rng.sample(range(1, nodes + 1), nodes):
        away = rng.uniform(3.0, 15.0)
        steps.append(Leave(at=at, node=f"node-{number}", seconds=away))
        at += rng.choice((away + 5.0, away + 15.0, 1.0 if nodes > 3 else away + 10.0))
    return Plan(seed=seed, nodes=nodes, steps=tuple(steps), length=at + 20.0, calm=45.0)


def growing(seed: int) -> Plan:
    """A cluster of two or three nodes grows to five. The other nodes leave early, and join again one after the other or
    at the same time.
    """
    rng = random.Random(f"{seed}:growing")
    late = rng.sample(range(1, 6), rng.choice((2, 3)))
    at, steps = 30.0, list[Step]()
    for place, number in enumerate(late):
        start = 8.0 + place
        steps.append(Leave(at=start, node=f"node-{number}", seconds=at - start))
        at += rng.choice((0.0, rng.uniform(0.1, 2.0), rng.uniform(5.0, 15.0)))
    return Plan(seed=seed, nodes=5, steps=tuple(steps), length=at + 25.0, calm=45.0)


def shrinking(seed: int) -> Plan:
    """Two or three of five nodes leave, one after the other or at the same time. They return at the end."""
    rng = random.Random(f"{seed}:shrinking")
    steps: list[Step] = []
    at = 10.0
    for number in rng.sample(range(1, 6), rng.choice((2, 3))):
        steps.append(Leave(at=round(at, 2), node=f"node-{number}"))
        at += rng.choice((0.0, rng.uniform(0.1, 2.0), rng.uniform(5.0, 15.0)))
    return Plan(seed=seed, nodes=5, steps=tuple(steps), length=at + 30.0, calm=45.0)


PLANS: Final[dict[str, Callable[[int], Plan]]] = {ROLLING: rolling, GROWING: growing, SHRINKING: shrinking}


def kind_of(seed: int) -> str:
    """The kind of plan for a seed. Every second one is a rolling restart."""
    return (ROLLING, GROWING, ROLLING, SHRINKING)[seed % 4]


def run_seed(seed: int) -> dict[str, Any]:
    """Run one seed, and return its line of the results."""
    kind = kind_of(seed)
    plan = PLANS[kind](seed)
    started, cpu = time.perf_counter(), time.process_time()
    line: dict[str, Any] = {"seed": seed, "kind": kind, "nodes": plan.nodes, "failure": None, "virtual": 0.0}
    try:
        report = run_plan(planned, plan)
    except Exception as error:  # noqa: BLE001 - every error is a result
        line["failure"] = describe_failure(error)
    else:
        line |= {"virtual": report.seconds, "figures": report.figures, "leaves": report.faults["Leave"]}
    return line | {"seconds": time.perf_counter() - started, "cpu": time.process_time() - cpu}


class Totals:
    """Totals of all lines of the results."""

    def __init__(self) -> None:
        self.seeds: Counter[str] = Counter()
        self.large: int = 0
        self.failed: list[int] = []
        self.virtual: float = 0.0
        self.leaves: int = 0
        self.figures: Counter[str] = Counter()

    def add(self, line: dict[str, Any]) -> None:
        """Add a line."""
        self.seeds[line["kind"]] += 1
        self.large += line["kind"] == ROLLING and line["nodes"] == 5
        if line["failure"] is not None:
            self.failed.append(line["seed"])
        self.virtual += line["virtual"]
        self.leaves += line.get("leaves", 0)
        self.figures.update({name: int(value) for name, value in line.get("figures", {}).items()})

    @property
    def missing(self) -> list[str]:
        """The kinds of plans and events that never took place."""
        return [kind for kind in PLANS if not self.seeds[kind]] + ([] if self.figures["hand-offs"] else ["move of a shard"])

    def lines(self) -> Iterator[tuple[str, str]]:
        """The totals as names and values."""
        yield "seeds, of which failed", f"{self.seeds.total()}, {len(self.failed)}"
        yield "of these", ", ".join(f"{kind} {count}" for kind, count in sorted(self.seeds.items()))
        yield "rolling restarts of five nodes", f"{self.large}"
        yield "virtual time", f"{self.virtual / 3600:.1f} h"
        yield "nodes that left and joined again", f"{self.leaves}"
        yield "shards moved, hand-offs aborted", f"{self.figures['hand-offs']}, {self.figures['hand-offs called off']}"
        yield (
            "items sent, items handled exactly once and in order",
            f"{self.figures['items told']}, {self.figures['items handled']}",
        )
        yield "steps of jobs that entities have finished in handlers and tasks", f"{self.figures['steps of jobs']}"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a range of seeds. Returns 1 if one has failed."""
    options = _parse(arguments)
    with silence():
        return _run(options)


def _run(options: argparse.Namespace) -> int:
    total, lines = Totals(), read(options.results)
    for line in lines:
        total.add(line)
    done = {line["seed"] for line in lines}
    first, _, last = options.seeds.partition("..")
    end = time.monotonic() + options.minutes * 60
    for seed in range(int(first), int(last)):
        if time.monotonic() > end or len(total.failed) >= options.failures:
            break
        if seed not in done:
            with turns_in_odd_seeds(seed):
                line = run_seed(seed)
            total.add(line)
            keep(options.results, line)
            if line["failure"] is not None:
                print(f"seed {seed}: {line['failure']}", flush=True)
    print("\n".join(f"{name}: {value}" for name, value in total.lines()))
    bad = [f"seed {seed} failed" for seed in total.failed]
    bad += [f"no {kind} took place" for kind in total.missing] if total.seeds.total() >= len(PLANS) + 1 else []
    print("\n".join(bad), end="\n" if bad else "")
    return 1 if bad else 0


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.sim.planned", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seeds", default=f"{FIRST}..{LAST}", metavar="A..B", help="the seeds, without B")
    parser.add_argument("--minutes", type=float, default=MAX_MINUTES, help="maximum duration of this run")
    parser.add_argument("--results", type=Path, help="file to which lines are added; the next run continues from it")
    parser.add_argument("--failures", type=int, default=5, help="number of failures after which the run stops")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
