"""Runs chaos tests with clusters of real processes, and prints a summary.

    python -m tests.cluster.membership.chaos --minutes 20 --results chaos.jsonl

Each step adds a line of JSON to the results. A run continues after the last round in this file, and its summary includes all
lines, so a long run can be divided into several short ones.
"""

import argparse
import sys
import time
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio

from tests.cluster.membership.chaos.rounds import one_round
from tests.cluster.membership.chaos.steps import Figures, Limits
from tests.cluster.membership.chaos.summary import Summary
from tests.helpers.run_results import keep, read

MINUTES = 20.0


class TimeUpError(Exception):
    """The round ends early: the time is up, or a step has failed."""


class Session:
    """Runs steps until the time is up."""

    def __init__(self, results: Path | None, minutes: float, failures: int) -> None:
        self.lines: list[dict[str, Any]] = read(results) if results is not None else []
        self._results = results
        self._end = time.monotonic() + minutes * 60
        self._failures = failures
        self._round = Summary(self.lines).rounds

    async def run(self) -> None:
        """Run one round after the other."""
        failed = len(Summary(self.lines).failed)
        while time.monotonic() < self._end and len(Summary(self.lines).failed) - failed < self._failures:
            self._round += 1
            with suppress(TimeUpError):
                await one_round(self._round, self._run_step, Limits())

    async def _run_step(self, kind: str, step: Coroutine[Any, Any, Figures]) -> None:
        if time.monotonic() >= self._end:
            step.close()
            raise TimeUpError
        start = time.monotonic()
        line: dict[str, Any] = {"round": self._round, "kind": kind, "figures": {}, "failure": None}
        try:
            line["figures"] = await step
        except Exception as error:
            line["failure"] = f"{type(error).__name__}: {error}"
            raise TimeUpError from error
        finally:
            line["seconds"] = time.monotonic() - start
            self._store(line)

    def _store(self, line: dict[str, Any]) -> None:
        self.lines.append(line)
        keep(self._results, line)
        figures = ", ".join(f"{name} {value:.2f}" for name, value in line["figures"].items())
        print(f"{line['round']}: {line['kind']}: {line['failure'] or figures}", flush=True)


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        "python -m tests.cluster.membership.chaos", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument(
        "--minutes", type=float, default=MINUTES, help="duration; 0 only prints the summary of earlier results"
    )
    parser.add_argument(
        "--results", type=Path, help="file to which results are appended, and from which the next run continues"
    )
    parser.add_argument("--failures", type=int, default=3, help="stop after so many failures")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run steps for a while, and print the summary."""
    options = parse(arguments)
    session = Session(options.results, options.minutes, options.failures)
    trio.run(session.run)
    summary = Summary(session.lines)
    print("\n".join([*summary.table(), *summary.sentences()]))
    problems = [f"round {line['round']}: {line['kind']} failed" for line in summary.failed]
    problems += [f"{kind} was never done" for kind in summary.missing]
    for each in problems:
        print(each)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
