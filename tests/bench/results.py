"""The results of a run, and their JSON format. It contains medians, spreads and ratios for readers; `load` ignores them."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Literal, get_args

from tests.bench.catalog import (
    BACKLOG_ROWS,
    CALL_ROWS,
    CLUSTER_ROWS,
    COST_ROWS,
    CROWD_ROWS,
    DURABLE_ROWS,
    GOAL_ROWS,
    JOB_ROWS,
    LOOP_ROWS,
    MONITORING_ROWS,
    QUEUE_ROWS,
    UNEVEN_ROWS,
    WORKFLOW_GOAL_ROWS,
    WORKFLOW_ROWS,
    Row,
    Source,
)
from tests.bench.runner import Measured
from tests.bench.summary import Ratio, Spread, ratio, spread

__all__ = ["RUNS", "Part", "Results", "RowResult", "collect", "load", "save", "store_run", "stored_runs"]

RUNS = Path(__file__).parent / "runs"
"""The runs in docs/reference/performance.md: a file for each part of the page and Python version."""

Part = Literal[
    "python",
    "loops",
    "cluster",
    "crowd",
    "durable",
    "calls",
    "workflows",
    "goals",
    "costs",
    "jobs",
    "queues",
    "workflow_goals",
    "uneven",
    "backlog",
    "monitoring",
]
"""A part of docs/reference/performance.md. "python" has a table for each version."""


@dataclass(frozen=True)
class RowResult:
    """One row: the figures of each source, one for each round, and the reasons for missing ones."""

    name: str
    title: str
    unit: str
    goal: float | None
    series: Mapping[Source, Sequence[float]]
    failures: Mapping[Source, str]
    base: Source = "limit"

    def spread(self, source: Source) -> Spread | None:
        """Median, least and greatest figure, or None if it was not measured."""
        figures = self.series.get(source)
        return spread(figures) if figures else None

    def ratio(self, source: Source) -> Ratio | None:
        """The ratio of casty_trio to ``source``, or None if one of them was not measured."""
        ours, base = self.series.get("casty_trio"), self.series.get(source)
        return ratio(ours, base) if ours and base else None

    def of_trio(self, loop: Source) -> Ratio | None:
        """The ratio of another event loop to Trio, or None if one of them was not measured."""
        other, ours = self.series.get(loop), self.series.get("casty_trio")
        return ratio(other, ours) if other and ours else None

    @property
    def reached(self) -> bool | None:
        """Whether the ratio to ``base`` is as promised, or None if there is no goal or no ratio."""
        to_base = self.ratio(self.base)
        if self.goal is None or to_base is None:
            return None
        return to_base.of_medians <= self.goal if self.unit != "/s" else to_base.of_medians >= self.goal


@dataclass(frozen=True)
class Results:
    """One run with one Python version."""

    when: str
    machine: Mapping[str, Any]
    rounds: int
    rows: Sequence[RowResult]


def collect(row: Row, measured: Measured) -> RowResult:
    """Collect the figures and failures of the programs of a row."""
    series: dict[Source, Sequence[float]] = {}
    failures: dict[Source, str] = {}
    for source, figure in row.figures.items():
        if figure.program in measured.failures:
            failures[source] = measured.failures[figure.program]
        elif figures := measured.series(figure.program, figure.key):
            series[source] = figures
        elif figure.program in measured.figures:
            failures[source] = f"{figure.program.name} does not print {figure.key}"
    return RowResult(row.name, row.title, row.unit, row.goal, series, failures, row.base)


def save(results: Results, path: Path) -> None:
    """Write a run as JSON, with medians, spreads and ratios."""
    document = asdict(results)
    for row, written in zip(results.rows, document["rows"], strict=True):
        others = [source for source in row.series if source != "casty_trio"]
        written["spreads"] = {source: asdict(spread(figures)) for source, figures in row.series.items()}
        written["ratios"] = {source: asdict(found) for source in others if (found := row.ratio(source))}
        written["reached"] = row.reached
    path.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")


def load(path: Path) -> Results:
    document = json.loads(path.read_text(encoding="utf-8"))
    names = ("name", "title", "unit", "goal", "series", "failures", "base")
    rows = [RowResult(**{name: row[name] for name in names if name in row}) for row in document.pop("rows")]
    return Results(**document, rows=rows)


def stored_runs(part: Part = "python") -> list[Results]:
    """The runs for a part of the page, newest Python version first."""
    return [load(path) for path in sorted(RUNS.glob(f"{part}-*.json"), reverse=True)]


def store_run(run: Results) -> list[Part]:
    """Store a run in place of the one with the same Python version. Returns the parts of the page that it contains."""
    parts: dict[str, Part] = dict.fromkeys((row.name for row in CLUSTER_ROWS), "cluster")
    parts.update(dict.fromkeys((row.name for row in LOOP_ROWS), "loops"))
    parts.update(dict.fromkeys((row.name for row in CROWD_ROWS), "crowd"))
    parts.update(dict.fromkeys((row.name for row in DURABLE_ROWS), "durable"))
    parts.update(dict.fromkeys((row.name for row in CALL_ROWS), "calls"))
    parts.update(dict.fromkeys((row.name for row in WORKFLOW_ROWS), "workflows"))
    parts.update(dict.fromkeys((row.name for row in GOAL_ROWS), "goals"))
    parts.update(dict.fromkeys((row.name for row in COST_ROWS), "costs"))
    parts.update(dict.fromkeys((row.name for row in JOB_ROWS), "jobs"))
    parts.update(dict.fromkeys((row.name for row in QUEUE_ROWS), "queues"))
    parts.update(dict.fromkeys((row.name for row in BACKLOG_ROWS), "backlog"))
    parts.update(dict.fromkeys((row.name for row in MONITORING_ROWS), "monitoring"))
    parts.update(dict.fromkeys((row.name for row in WORKFLOW_GOAL_ROWS), "workflow_goals"))
    parts.update(dict.fromkeys((row.name for row in UNEVEN_ROWS), "uneven"))
    rows: dict[Part, list[RowResult]] = {part: [] for part in get_args(Part)}
    for row in run.rows:
        rows[parts.get(row.name, "python")].append(row)
    version = ".".join(run.machine["python"].split(".")[:2])
    parts_of_run = [part for part in rows if rows[part]]
    for part in parts_of_run:
        save(replace(run, rows=rows[part]), RUNS / f"{part}-{version}.json")
    return parts_of_run
