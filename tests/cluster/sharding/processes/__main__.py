"""Restart and kill nodes that host entities while another node asks them, and print the results.

    python -m tests.cluster.sharding.processes --rounds 3 --results entities.jsonl

Five nodes host 10 000 entities with default settings. A round consists of a rolling restart of all nodes, a crash of a
node that is not the coordinator, and a crash of the coordinator. Each step adds a line of JSON to the results. The next
run continues after the last round in that file, and the summary at the end covers all lines.
"""

import argparse
import logging
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import trio

from tests.cluster.membership.chaos.processes import Processes, processes
from tests.cluster.sharding.processes.asking_node import AskingNode, start_asking_node
from tests.cluster.sharding.processes.child import MODULE
from tests.cluster.sharding.processes.steps import Figures, Limits, form, kill, restart
from tests.cluster.sharding.processes.summary import KINDS, Summary
from tests.helpers.run_results import keep, read

RELIABLE = Limits()


class Session:
    """Several rounds, each with new nodes."""

    def __init__(self, results: Path | None) -> None:
        self.lines: list[dict[str, Any]] = read(results)
        self._results = results

    async def run(self, rounds: int) -> None:
        """Run this number of further rounds."""
        for number in range(Summary(self.lines).rounds + 1, Summary(self.lines).rounds + rounds + 1):
            await self._round(number)

    async def _round(self, number: int) -> None:
        async with processes(RELIABLE.nodes, seed=number, module=MODULE) as cluster:
            await form(cluster, RELIABLE)
            async with start_asking_node(cluster, RELIABLE.entities, RELIABLE.settings) as asker:
                steps: list[Callable[[Processes, AskingNode, Limits], Awaitable[Figures]]]
                steps = [restart, kill, partial(kill, oldest=True)]
                for kind, step in zip(KINDS, steps, strict=True):
                    await self._run_step(number, kind, partial(step, cluster, asker, RELIABLE))

    async def _run_step(self, number: int, kind: str, step: Callable[[], Awaitable[Figures]]) -> None:
        line: dict[str, Any] = {"round": number, "kind": kind, "figures": {}, "failure": None}
        try:
            line["figures"] = await step()
        except AssertionError as error:  # the next steps may still give results
            line["failure"] = f"{type(error).__name__}: {error}"
        self.lines.append(line)
        keep(self._results, line)
        figures = ", ".join(f"{name} {value:.2f}" for name, value in line["figures"].items())
        print(f"{number}: {kind}: {line['failure'] or figures}", flush=True)


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        "python -m tests.cluster.sharding.processes", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument("--rounds", type=int, default=1, help="number of further rounds; 0 only prints the summary")
    parser.add_argument("--results", type=Path, help="file to which results are appended; the next run continues there")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run some rounds and print the summary. Return 1 if a step has failed or was never run."""
    options = parse(arguments)
    session = Session(options.results)
    trio.run(session.run, options.rounds)
    summary = Summary(session.lines)
    print("\n".join([*summary.table(), *summary.sentences()]))
    problems = [f"round {line['round']}: {line['kind']} failed" for line in summary.failed]
    problems += [f"{kind} was never done" for kind in summary.missing]
    for each in problems:
        print(each)
    return 1 if problems else 0


if __name__ == "__main__":
    logging.getLogger("casty_trio").setLevel("ERROR")  # hides the warnings that killed nodes are unreachable
    sys.exit(main())
