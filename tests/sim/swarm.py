"""Runs many seeds of the simulation and prints the totals. A long run can be continued later.

    python -m tests.sim.swarm --seeds 0..1000 --minutes 30 --results swarm.jsonl
    python -m tests.sim.swarm --seconds 60                        (as many seeds as CI can run in its time)

Each finished seed is a line of JSON in the results and is not run again. Every 50th seed is run twice and must give the
same digest. In odd seeds, shards move in turn, as on a node with many actors. The output ends with the totals of all lines.
"""

import argparse
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from casty_trio._cli.imports import import_object
from tests.helpers.fault_plans.plan import Swarm
from tests.helpers.fault_plans.runner import Report, Setup, run_plan
from tests.helpers.run_results import describe_failure, keep, read, silence
from tests.sim.hand_offs import HAND_OFFS, kind_of
from tests.sim.turns import turns_in_odd_seeds

DEFAULT_PROGRAM = "tests.sim.clustered:clustered_with_crashes"
"""The setup that is used without ``--program``."""

SWARM = Swarm(cuts=0.5)
"""The swarm that is used without ``--swarm``."""

REPLAY_EVERY = 50
"""One of this many seeds is run twice."""

HAND_OFF_FACTOR = 15
"""Crashes during hand-offs are rare, so they are required only from this many times as many seeds as other faults."""

FIRST, LAST = 0, 1_000
MAX_MINUTES = 30.0

MAXIMA = ("convergence", "liveness")
"""Figures of which the totals contain the maximum, as for all peaks. All other figures are added."""


def run_seed(setup: Setup, swarm: Swarm, seed: int) -> dict[str, Any]:
    """Run one seed, and return its line of the results."""
    plan = swarm.plan(seed)
    started, cpu = time.perf_counter(), time.process_time()
    line: dict[str, Any] = {"seed": seed, "nodes": plan.nodes, "failure": None, "replayed": False}
    try:
        report = run_plan(setup, plan)
        line |= {"virtual": report.seconds, "bytes": report.bytes, "faults": report.faults, "figures": report.figures}
        line |= {"ends": count_endings(report), "seconds": time.perf_counter() - started, "cpu": time.process_time() - cpu}
        if seed % REPLAY_EVERY == 0:
            line["replayed"] = True
            again = run_plan(setup, plan).digest
            if again != report.digest:
                line["failure"] = f"I19 replayability: the digests are {report.digest} and {again}"
    except Exception as error:  # noqa: BLE001 - every error is a result
        line["failure"] = describe_failure(error)
        line |= {"virtual": 0.0, "seconds": time.perf_counter() - started, "cpu": time.process_time() - cpu}
    return line


def count_endings(report: Report) -> dict[str, int]:
    """Count how the programs of the nodes ended."""
    return dict(Counter(f"{each.how} {type(each.error).__name__}" if each.error else each.how for each in report.endings))


@dataclass
class Totals:
    """Totals of all lines of the results."""

    seeds: int = 0
    failed: list[int] = field(default_factory=list)
    replayed: int = 0
    virtual: float = 0.0
    seconds: float = 0.0
    cpu: float = 0.0
    bytes: int = 0
    nodes: Counter[int] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    ends: Counter[str] = field(default_factory=Counter)
    figures: dict[str, float] = field(default_factory=dict)

    def add(self, line: dict[str, Any]) -> None:
        self.seeds += 1
        self.replayed += line["replayed"]
        if line["failure"] is not None:
            self.failed.append(line["seed"])
        self.virtual += line["virtual"]
        self.seconds += line["seconds"]
        self.cpu += line["cpu"]
        self.bytes += line.get("bytes", 0)
        self.nodes[line["nodes"]] += 1
        self.faults.update(line.get("faults", {}))
        self.ends.update(line.get("ends", {}))
        for name, value in line.get("figures", {}).items():
            is_maximum = name in MAXIMA or name.startswith("peak")
            before = self.figures.get(name, 0.0)
            self.figures[name] = max(before, value) if is_maximum else before + value

    def missing_faults(self, swarm: Swarm) -> list[str]:
        """Kinds of faults that never took place."""
        return [kind.__name__ for kind in swarm.kinds if not self.faults[kind.__name__]]

    @property
    def missing_hand_off_crashes(self) -> list[str]:
        """Crashes during hand-offs that never took place."""
        return [kind for kind in (kind_of(*each) for each in HAND_OFFS) if not self.faults[kind]]

    def _timed_faults(self) -> str:
        """Counts of the faults that a plan starts at a given time."""
        waiting = {kind_of(*each) for each in HAND_OFFS}
        return ", ".join(f"{kind} {count}" for kind, count in sorted(self.faults.items()) if kind not in waiting)

    def _hand_off_crashes(self) -> Iterator[tuple[str, str]]:
        """Counts of the crashes at each step of a hand-off, by the part of the crashed node."""
        for step in dict.fromkeys(step for step, _ in HAND_OFFS):
            parts = [part for each, part in HAND_OFFS if each == step]
            yield step, ", ".join(f"{part} {self.faults[kind_of(step, part)]}" for part in parts)

    def lines(self) -> Iterator[str]:
        speed = self.virtual / self.cpu if self.cpu else 0.0
        nodes = ", ".join(f"{count} of {size}" for size, count in sorted(self.nodes.items()))
        yield f"{self.seeds} seeds ({nodes} nodes), {len(self.failed)} failed, {self.replayed} replayed"
        hours = f"{self.virtual / 3600:.2f} virtual hours in {self.seconds / 60:.1f} min"
        yield f"{hours}, {speed:.0f} times as fast as real time on one core"
        yield f"faults: {self._timed_faults()}"
        for step, counts in self._hand_off_crashes():
            yield f"crash at hand-off {step} of the: {counts}"
        yield f"nodes ended: {', '.join(f'{how} {count}' for how, count in sorted(self.ends.items()))}"
        sums = {name: value for name, value in self.figures.items() if name not in MAXIMA}
        yield from (f"{name} {value:g}" for name, value in sorted(sums.items()))
        yield f"bytes {self.bytes}"
        for name in MAXIMA:
            if name in self.figures:
                yield f"worst {name} after the last fault: {self.figures[name]:.1f} s"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a range of seeds."""
    options = parse(arguments)
    with silence():
        return run_slice(options)


def run_slice(options: argparse.Namespace) -> int:
    """Run the seeds that are missing in the results until the time is over."""
    setup, swarm, total = import_object(options.program), import_object(options.swarm), Totals()
    for assignment in options.set:
        name, _, value = assignment.partition("=")
        swarm = swarm.with_option(name, value)

    lines = read(options.results)
    for line in lines:
        total.add(line)
    done = {line["seed"] for line in lines}
    first, _, last = options.seeds.partition("..")
    end = time.monotonic() + (options.seconds or options.minutes * 60)
    for seed in range(int(first), int(last)):
        if time.monotonic() > end or len(total.failed) >= options.failures:
            break
        if seed not in done:
            with turns_in_odd_seeds(seed):
                line = run_seed(setup, swarm, seed)
            total.add(line)
            keep(options.results, line)
            if line["failure"] is not None:
                print(f"seed {seed}: {line['failure']}", flush=True)
    print("\n".join(total.lines()))
    return exit_status(total, swarm, options.enough)


def exit_status(total: Totals, swarm: Swarm, enough: int) -> int:
    """The exit status of the process. With few seeds, not every kind of fault and not every figure is required."""
    problems = [f"seed {seed} failed" for seed in total.failed]
    if total.seeds >= enough:
        problems += [f"no {kind} took place" for kind in total.missing_faults(swarm)]
        problems += [f"nothing was counted for {name!r}" for name in swarm.required_figures() if not total.figures.get(name)]
    problems += (
        [f"no {kind} took place" for kind in total.missing_hand_off_crashes]
        if total.seeds >= HAND_OFF_FACTOR * enough
        else []
    )
    for each in problems:
        print(each)
    return 1 if problems else 0


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser("python -m tests.sim.swarm", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seeds", default=f"{FIRST}..{LAST}", metavar="A..B", help="the seeds, without B")
    parser.add_argument("--minutes", type=float, default=MAX_MINUTES, help="maximum duration of this run")
    parser.add_argument("--seconds", type=float, help="the same in seconds")
    parser.add_argument("--results", type=Path, help="file to which lines are added; the next run continues from it")
    parser.add_argument("--program", default=DEFAULT_PROGRAM, metavar="MODULE:FUNCTION", help="the setup of what is tested")
    parser.add_argument("--swarm", default="tests.sim.swarm:SWARM", metavar="MODULE:NAME", help="generates the plans")
    parser.add_argument("--set", action="append", default=[], metavar="OPTION=VALUE", help="fixes an option that is drawn")
    parser.add_argument("--failures", type=int, default=5, help="number of failures after which the run stops")
    parser.add_argument("--enough", type=int, default=20, help="number of seeds from which each kind of fault is required")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    sys.exit(main())
