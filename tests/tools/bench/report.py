"""The tables of a measurement, in Markdown. A page has them between ``<!-- figures: NAME -->`` and `END`."""

import re
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from tests.tools.bench.catalog import OURS, SUMMARY, TABLES, Row
from tests.tools.bench.results import Results
from tests.tools.bench.runner import ROOT

README = ROOT / "README.md"
PAGE = ROOT / "docs" / "reference" / "performance.md"
END = "<!-- written by python -m tests.tools.bench --update-docs, not by hand -->"
DASH = "\N{EN DASH}"
RATIO = "Ratio"


def number(value: float) -> str:
    """At most three significant digits."""
    if value < 10:
        return f"{value:.2f}"
    return f"{float(f'{value:.3g}'):_.0f}".replace("_", "\N{NO-BREAK SPACE}")


def ratio(value: float) -> str:
    """Like `number`, but a small ratio keeps two significant digits."""
    return f"{value:#.2g}" if value < 0.1 else number(value)


def ratio_cell(row: Row, results: Results, layout: str) -> str:
    """The median and the range of the ratios of a row, in the two fields of ``layout``."""
    ratios = results.ratios(row)
    if not ratios:
        return DASH
    return layout.format(ratio(median(ratios)), f"{ratio(min(ratios))}{DASH}{ratio(max(ratios))}")


def cells(row: Row, results: Results, *, ranges: bool) -> dict[str, str]:
    """The median of each measured column. The best of several frameworks is bold."""
    series = results.series(row)
    choose = max if row.is_rate else min
    best = number(choose(map(median, series.values()))) if row.has_peers and len(series) > 1 else None
    texts = {}
    for column, figures in series.items():
        text = number(median(figures))
        texts[column] = f"**{text}**" if text == best else text
        if ranges and len(figures) > 1:
            texts[column] += f"<br><small>{number(min(figures))}{DASH}{number(max(figures))}</small>"
    return texts


def table(title: str, rows: Sequence[Row], results: Results) -> str:
    """A column for each framework. A table with peers also has a column for the ratio to the best peer."""
    columns = list(dict.fromkeys(column for row in rows for column in row.programs))
    if any(row.has_peers for row in rows):
        columns.append(RATIO)

    lines = [[title, *columns], ["---", *["---:"] * len(columns)]]
    for row in rows:
        texts = cells(row, results, ranges=True)
        texts[RATIO] = ratio_cell(row, results, "{}<br><small>{}</small>")
        lines.append([row.title, *(texts.get(column, DASH) for column in columns)])
    return markdown(lines)


def summary(rows: Sequence[Row], results: Results) -> str:
    """A table of rates, with ours beside that of the fastest other framework, and the range of their ratio.

    The median of the ratios is left out. It differs from the ratio of the medians beside it, which looks like a mistake.
    """
    lines = [
        ["Per second", OURS, "Best peer", "Its name", f"{RATIO}, worst to best run"],
        ["---", "---:", "---:", "---", "---:"],
    ]
    for row in rows:
        best = results.best_peer(row) or DASH
        texts = cells(row, results, ranges=False)
        lines.append([row.title, texts.get(OURS, DASH), texts.get(best, DASH), best, ratio_cell(row, results, "{1}")])
    return markdown(lines)


def markdown(lines: Sequence[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def parts(page: Path, results: Results) -> dict[str, str]:
    """The generated texts of `README` or `PAGE`, by name."""
    if page == README:
        # The length of the README is limited, so the conditions get one line.
        conditions = results.conditions.replace("\n", " ")
        return {"comparison": f"{summary(SUMMARY, results)}\n\n{conditions}"}
    texts = {title: table(title, rows, results) for title, rows in TABLES.items()}
    return texts | {"conditions": f"{results.conditions}\nThe packages were {results.versions}."}


def updated(page: Path, results: Results) -> str:
    """The text of a page with these figures.

    Raises:
        ValueError: the page has no place for one of its parts.
    """
    text = page.read_text(encoding="utf-8")
    for name, part in parts(page, results).items():
        start = f"<!-- figures: {name} -->"
        place = re.search(f"{re.escape(start)}(.*?){re.escape(END)}", text, re.DOTALL)
        if place is None:
            raise ValueError(f"add the lines {start} and {END} to {page}")
        text = f"{text[: place.start(1)]}\n\n{part}\n\n{text[place.end(1) :]}"
    return text


def as_text(results: Results) -> str:
    """A line for each figure, with its median and all rounds. Variants of a program are next to each other."""
    series: dict[str, list[float]] = {}
    for program, runs in sorted(results.runs.items()):
        for run in runs:
            for key, value in run.items():
                series.setdefault(f"{program}: {key}", []).append(value)
    return "\n".join(
        f"{name:60} {number(median(figures)):>9}  ({', '.join(map(number, figures))})" for name, figures in series.items()
    )
