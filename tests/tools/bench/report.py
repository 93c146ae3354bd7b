"""The tables of a measurement, in Markdown. A page has them between ``<!-- figures: NAME -->`` and `END`."""

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median

from tests.tools.bench.catalog import OURS, SUMMARY, TABLES, Row
from tests.tools.bench.results import Results
from tests.tools.bench.runner import ROOT

README = ROOT / "README.md"
PAGE = ROOT / "docs" / "reference" / "performance.md"
END = "<!-- written by python -m tests.tools.bench --update-docs, not by hand -->"
DASH = "\N{EN DASH}"


def number(value: float) -> str:
    """At most three significant digits."""
    if value < 10:
        return f"{value:.2f}"
    return f"{float(f'{value:.3g}'):_.0f}".replace("_", "\N{NO-BREAK SPACE}")


def cells(row: Row, results: Results, *, ranges: bool) -> dict[str, str]:
    """The median of each measured column. The best of several is bold."""
    series = results.series(row)
    choose = max if row.key.endswith("per_s") else min
    best = number(choose(map(median, series.values()))) if len(series) > 1 else None
    texts = {}
    for column, figures in series.items():
        text = number(median(figures))
        texts[column] = f"**{text}**" if text == best else text
        if ranges and len(figures) > 1:
            texts[column] += f"<br><small>{number(min(figures))}{DASH}{number(max(figures))}</small>"
    return texts


def table(title: str, rows: Sequence[Row], results: Results, *, ranges: bool) -> str:
    columns = list(dict.fromkeys(column for row in rows for column in row.programs))
    lines = [[title, *columns], ["---", *["---:"] * len(columns)]]
    for row in rows:
        texts = cells(row, results, ranges=ranges)
        lines.append([row.title, *(texts.get(column, DASH) for column in columns)])
    return markdown(lines)


def summary(rows: Sequence[Row], results: Results) -> str:
    """A table of rates, with ours beside that of the fastest other framework."""
    lines = [["Per second", OURS, "Best peer", "Its name"], ["---", "---:", "---:", "---"]]
    for row in rows:
        peers = [(median(figures), column) for column, figures in results.series(row).items() if column != OURS]
        best = max(peers)[1] if peers else DASH
        texts = cells(row, results, ranges=False)
        lines.append([row.title, texts.get(OURS, DASH), texts.get(best, DASH), best])
    return markdown(lines)


def markdown(lines: Sequence[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def parts(page: Path, others: Results, streams: Results) -> dict[str, str]:
    """The generated texts of `README` or `PAGE`, by name. The streams have their own measurement."""
    results = replace(others, runs=others.runs | streams.runs)
    for_streams = f"For streams, {streams.conditions[:1].lower()}{streams.conditions[1:]}"
    if page == README:
        # The length of the README is limited, so each measurement gets one line.
        lines = [others.conditions] if streams.conditions == others.conditions else [others.conditions, for_streams]
        conditions = "\n".join(line.replace("\n", " ") for line in lines)
        return {"comparison": f"{summary(SUMMARY, results)}\n\n{conditions}"}
    texts = {title: table(title, rows, results, ranges=True) for title, rows in TABLES.items()}
    return texts | {
        "conditions": f"{others.conditions}\nThe packages were {others.versions}.",
        "conditions of streams": f"{for_streams}\nThe packages were {streams.versions}.",
    }


def updated(page: Path, others: Results, streams: Results) -> str:
    """The text of a page with these figures.

    Raises:
        ValueError: the page has no place for one of its parts.
    """
    text = page.read_text(encoding="utf-8")
    for name, part in parts(page, others, streams).items():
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
