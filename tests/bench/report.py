"""Tables of the results: as text, and in Markdown for docs/reference/performance.md and the README."""

from collections.abc import Sequence
from itertools import chain
from pathlib import Path

from tests.bench.catalog import COMMITS, LOOPS, OPTIONAL_PACKAGES, Source
from tests.bench.results import Part, Results, RowResult
from tests.bench.runner import ROOT
from tests.bench.summary import Ratio, Spread
from tests.doc_tables import write_between

__all__ = [
    "CLUSTER_END",
    "CLUSTER_START",
    "CROWD_END",
    "CROWD_START",
    "DURABLE_END",
    "DURABLE_START",
    "END",
    "PAGE",
    "README",
    "START",
    "as_markdown",
    "as_text",
    "between",
    "readme_table",
    "update_page",
    "update_readme",
]

PAGE = ROOT / "docs" / "reference/performance.md"
README = ROOT / "README.md"
START = "<!-- figures: written by python -m tests.bench --update-docs, not by hand -->"
END = "<!-- end of figures -->"
CLUSTER_START = "<!-- cluster figures: written by python -m tests.bench --update-docs, not by hand -->"
CLUSTER_END = "<!-- end of cluster figures -->"
CROWD_START = "<!-- figures of many clients: written by python -m tests.bench --update-docs, not by hand -->"
CROWD_END = "<!-- end of figures of many clients -->"
DURABLE_START = "<!-- figures of durable actors: written by python -m tests.bench --update-docs, not by hand -->"
DURABLE_END = "<!-- end of figures of durable actors -->"
LOOPS_START = "<!-- figures of event loops: written by python -m tests.bench --update-docs, not by hand -->"
LOOPS_END = "<!-- end of figures of event loops -->"
CALLS_START = "<!-- figures of calls: written by python -m tests.bench --update-docs, not by hand -->"
CALLS_END = "<!-- end of figures of calls -->"
WORKFLOWS_START = "<!-- figures of workflows: written by python -m tests.bench --update-docs, not by hand -->"
WORKFLOWS_END = "<!-- end of figures of workflows -->"
GOALS_START = "<!-- figures of goals: written by python -m tests.bench --update-docs, not by hand -->"
GOALS_END = "<!-- end of figures of goals -->"
COSTS_START = "<!-- costs of workflows: written by python -m tests.bench --update-docs, not by hand -->"
COSTS_END = "<!-- end of costs of workflows -->"
JOBS_START = "<!-- figures of queues: written by python -m tests.bench --update-docs, not by hand -->"
JOBS_END = "<!-- end of figures of queues -->"
QUEUES_START = "<!-- figures of job queues: written by python -m tests.bench --update-docs, not by hand -->"
QUEUES_END = "<!-- end of figures of job queues -->"
BACKLOG_START = "<!-- costs of a backlog: written by python -m tests.bench --update-docs, not by hand -->"
BACKLOG_END = "<!-- end of costs of a backlog -->"
MONITORING_START = "<!-- figures of monitoring: written by python -m tests.bench --update-docs, not by hand -->"
MONITORING_END = "<!-- end of figures of monitoring -->"
WORKFLOW_GOALS_START = "<!-- goals of workflows: written by python -m tests.bench --update-docs, not by hand -->"
WORKFLOW_GOALS_END = "<!-- end of goals of workflows -->"
UNEVEN_START = "<!-- figures of uneven jobs: written by python -m tests.bench --update-docs, not by hand -->"
UNEVEN_END = "<!-- end of figures of uneven jobs -->"
PEERS: dict[Source, str] = {
    "casty": "casty",
    "restate": "Restate",
    "dbos": "DBOS",
    "temporal": "Temporal",
    "ray": "Ray, not durable",
}
QUEUES: dict[Source, str] = {"celery": "Celery with Redis", "procrastinate": "Procrastinate", "pgqueuer": "PgQueuer"}
README_TITLES = {
    "peers_jobs_tuned": "Jobs per second",
    "peers_jobs_default": "... plain `def` jobs with default settings",
    "peers_jobs_starts": "Single starts per second",
    "peers_jobs_bulk_starts": "Starts in bulk per second",
    "peers_jobs_uneven": "Uneven jobs, times the ideal",
    "peers_jobs_joining": "... if three workers join late",
}
HEADINGS = (
    *("", "casty_trio", "limit", "of the limit", "promised", "to pykka", "to xoscar", "to casty"),
    *("asyncio", "of Trio", "uvloop", "of Trio", "baseline", "of the baseline"),
    *PEERS.values(),
    *("to Restate", "to DBOS", "to Temporal"),
    *("compared with", "its rate", "ratio", "reached"),
    *QUEUES.values(),
)
NOTHING = "-"

COLUMNS: dict[Part, tuple[int, ...]] = {
    "python": (0, 1, 2, 3, 4, 5, 6),
    "loops": (0, 1, 3, 8, 9, 10, 11),
    "cluster": (0, 1),
    "crowd": (0, 1),
    "durable": (0, 1, 2, 3, 7),
    "calls": (0, 1, 2, 3, 4, 14, 15, 16, 17, 18),
    "workflows": (0, 1, 15, 19, 16, 20, 17, 21),
    "goals": (0, 1, 22, 23, 24, 4, 25),
    "workflow_goals": (0, 1, 22, 23, 24, 4, 25),
    "uneven": (0, 1, 2, 3, 4),
    "costs": (0, 1, 2, 3, 4),
    "jobs": (0, 1, 16, 20),
    "queues": (0, 1, 26, 27, 28, 16),
    "backlog": (0, 1, 2, 3, 4),
    "monitoring": (0, 1, 2, 3, 4),
}
"""The columns of the table of each part."""

COMMENTS: dict[Part, tuple[str, str]] = {
    "python": (START, END),
    "loops": (LOOPS_START, LOOPS_END),
    "cluster": (CLUSTER_START, CLUSTER_END),
    "crowd": (CROWD_START, CROWD_END),
    "durable": (DURABLE_START, DURABLE_END),
    "calls": (CALLS_START, CALLS_END),
    "workflows": (WORKFLOWS_START, WORKFLOWS_END),
    "goals": (GOALS_START, GOALS_END),
    "workflow_goals": (WORKFLOW_GOALS_START, WORKFLOW_GOALS_END),
    "uneven": (UNEVEN_START, UNEVEN_END),
    "costs": (COSTS_START, COSTS_END),
    "jobs": (JOBS_START, JOBS_END),
    "queues": (QUEUES_START, QUEUES_END),
    "backlog": (BACKLOG_START, BACKLOG_END),
    "monitoring": (MONITORING_START, MONITORING_END),
}
"""The comments before and after the tables of each part."""


def figure(value: float, unit: str) -> str:
    """A number with as many digits as its noise allows.

    Example:
        >>> figure(123_456.0, "/s"), figure(1_234.0, "/s"), figure(4.853, "KiB"), figure(3.14159, "s")
        ('123 k', '1.23 k', '4.85', '3.14')
    """
    if unit != "/s":
        return f"{value:.0f}" if value >= 100 else f"{value:.2f}"
    digits = 0 if value >= 100_000 else 1 if value >= 10_000 else 2
    return f"{value / 1000:.{digits}f} k"


def with_spread(spread: Spread | None, unit: str) -> str:
    if spread is None:
        return NOTHING
    if unit == "/s" and spread.median < 1000:
        return f"{spread.median:.0f}/s ({spread.low:.0f}..{spread.high:.0f})"
    low, high = figure(spread.low, unit).removesuffix(" k"), figure(spread.high, unit).removesuffix(" k")
    return f"{figure(spread.median, unit)}{unit if unit == '/s' else ' ' + unit} ({low}..{high})"


def with_rounds(ratio: Ratio | None) -> str:
    if ratio is None:
        return NOTHING
    return f"{ratio.of_medians:.2f} ({ratio.paired.low:.2f}..{ratio.paired.median:.2f}..{ratio.paired.high:.2f})"


def promised(row: RowResult) -> str:
    if row.goal is None:
        return NOTHING
    return f"{'at most' if row.unit != '/s' else 'at least'} {row.goal:.2f}"


def to_peer(row: RowResult, peer: Source) -> str:
    ratio = row.ratio(peer)
    return NOTHING if ratio is None else f"{ratio.of_medians:.{1 if ratio.of_medians >= 2 else 2}f} ×"  # noqa: RUF001


def to_base(row: RowResult) -> tuple[str, str, str, str]:
    """The cells for a goal that does not refer to the limit."""
    if row.base == "limit":
        return NOTHING, NOTHING, NOTHING, NOTHING
    name = f"commit {row.base}" if row.base in COMMITS else PEERS.get(row.base, row.base)
    reached = {True: "yes", False: "no", None: NOTHING}[row.reached]
    return name, with_spread(row.spread(row.base), row.unit), with_rounds(row.ratio(row.base)), reached


def cells(row: RowResult) -> tuple[str, ...]:
    return (
        row.title,
        with_spread(row.spread("casty_trio"), row.unit),
        with_spread(row.spread("limit"), row.unit),
        with_rounds(row.ratio("limit")),
        promised(row),
        to_peer(row, "pykka"),
        to_peer(row, "xoscar"),
        to_peer(row, "casty"),
        *(cell for loop in LOOPS for cell in (with_spread(row.spread(loop), row.unit), with_rounds(row.of_trio(loop)))),
        with_spread(row.spread("baseline"), row.unit),
        with_rounds(row.ratio("baseline")),
        *(with_spread(row.spread(peer), row.unit) for peer in PEERS),
        to_peer(row, "restate"),
        to_peer(row, "dbos"),
        to_peer(row, "temporal"),
        *to_base(row),
        *(with_spread(row.spread(queue), row.unit) for queue in QUEUES),
    )


def describe_run(results: Results) -> str:
    """One line with the Python, the machine, its load, and the versions of the packages."""
    machine = results.machine
    packages = ", ".join(f"{name} {version}" for name, version in machine["packages"].items() if version)
    return (
        f"Python {machine['python']}, {machine['system']}, {machine['cores']} cores ({machine['processor']}), "
        f"load {machine['load'][0]:.1f} at the start, "
        f"{results.rounds} rounds on {results.when[:10]}; {packages}"
    )


def remarks(results: Results) -> list[str]:
    """Missing figures with their reasons, and rows that miss their promised ratio."""
    packages = results.machine["packages"]
    lines = [f"{name} is not installed." for name in OPTIONAL_PACKAGES.values() if not packages.get(name)]
    failed = chain.from_iterable(
        ((source, reason, row.name) for source, reason in row.failures.items()) for row in results.rows
    )
    lines += [f"{name}: {source} failed: {reason}" for source, reason, name in failed]
    lines += [f"{row.name}: not as promised in this run." for row in results.rows if row.reached is False]
    return lines


def as_text(results: Results) -> str:
    """A table of the run as text, without empty columns, and with remarks below it."""
    columns = zip(HEADINGS, *map(cells, results.rows), strict=True)
    table = list(zip(*(column for column in columns if set(column[1:]) != {NOTHING}), strict=True))
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines = ["  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() for line in table]
    return "\n".join([describe_run(results), "", *lines, "", *remarks(results)]).rstrip()


def as_markdown(results: Results, part: Part = "python") -> str:
    """A table of the run for one part of the page. Rows without figures are left out."""
    rows = [row for row in results.rows if row.series.get("casty_trio")]
    lines = (HEADINGS, ("---",) * len(HEADINGS), *map(cells, rows))
    table = [[line[column] for column in COLUMNS[part]] for line in lines]
    return "\n".join([f"{describe_run(results)}.", "", *(f"| {' | '.join(line)} |" for line in table)])


def between(runs: Sequence[Results]) -> str:
    """The tables of these runs, between their comments."""
    return "\n\n".join([START, *map(as_markdown, runs), END])


def update_page(page: Path, runs: Sequence[Results], part: Part = "python") -> None:
    """Write the tables of these runs between the two comments of a part of the page.

    Raises:
        ValueError: one of the comments is missing.
    """
    start, end = COMMENTS[part]
    write_between(page, start, end, "\n\n".join(as_markdown(run, part) for run in runs))


def readme_cells(row: RowResult) -> list[str]:
    """The median of each queue. The best one is bold."""
    sources: tuple[Source, ...] = ("casty_trio", *QUEUES)
    medians = {source: spread.median for source in sources if (spread := row.spread(source))}
    best = max(medians.values()) if row.unit == "/s" else min(medians.values())
    texts = dict.fromkeys(sources, "not measured")
    for source, median in medians.items():
        text = f"{median:_.0f}".replace("_", " ") if row.unit == "/s" else f"{median:.2f}"
        texts[source] = f"**{text}**" if median == best else text
    return list(texts.values())


def readme_table(results: Results) -> str:
    """The short table of jobs for the README."""
    headings = [f"Jobs, median of {results.rounds} runs", "casty_trio", *QUEUES.values()]
    rows = [row for row in results.rows if row.name in README_TITLES and row.series.get("casty_trio")]
    lines = [headings, ["---"] * len(headings), *([README_TITLES[row.name], *readme_cells(row)] for row in rows)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def update_readme(results: Results) -> None:
    write_between(README, QUEUES_START, QUEUES_END, readme_table(results))
