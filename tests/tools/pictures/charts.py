"""Bar charts of tables in tests/tools/bench/catalog.py, with the published figures."""

from collections.abc import Mapping, Sequence
from statistics import median

from tests.tools.bench.catalog import OURS, TABLES
from tests.tools.bench.report import number
from tests.tools.bench.results import PUBLISHED, load
from tests.tools.pictures.drawing import WIDTH, Box, Drawing

NOT_DURABLE = {"Ray"}
TOP, STEP, LEFT = 122, 34, 150


def draw_bars(drawing: Drawing, series: Mapping[str, Sequence[float]], names: list[str], left: float, width: float) -> None:
    """Draw the median of each framework as a bar, and the range of its runs as a line."""
    scale = (width - 62) / max(map(max, series.values()), default=1)
    for index, name in enumerate(names):
        y = TOP + index * STEP
        figures = series.get(name)
        if figures is None:
            drawing.remark((left + 8, y), "not measured", anchor="start")
            continue
        style = "solid blue" if name == OURS else "frame dashed grey" if name in NOT_DURABLE else "solid faint grey"
        end = left + max(figures) * scale
        drawing.rectangle(Box.between(left, y - 10, left + max(median(figures) * scale, 1.5), y + 10), style, 2)
        drawing.path("range", (left + min(figures) * scale, y), (end, y))
        drawing.text((end + 7, y), number(median(figures)), "small bold" if name == OURS else "small", "start")
    drawing.path("rule", (left, TOP - 16), (left, TOP + (len(names) - 1) * STEP + 16))


def chart(title: str, stores: str) -> Drawing:
    """Draw a panel for each row of a table."""
    results = load(PUBLISHED)
    rows = TABLES[title]
    names = list(rows[0].programs)
    drawing = Drawing(title, TOP + len(names) * STEP + 54)
    drawing.text((24, 34), title, "title", "start")
    for index, name in enumerate(names):
        y = TOP + index * STEP
        drawing.text((24, y), name, "bold" if name == OURS else "", "start")
        if name in NOT_DURABLE:
            drawing.remark((LEFT - 10, y), "not durable", "amber", "end")
    width = (WIDTH - LEFT - 12) / len(rows)
    for index, row in enumerate(rows):
        drawing.remark((LEFT + index * width, 80), row.title.replace(" on ", "\non "), anchor="start")
        draw_bars(drawing, results.series(row), names, LEFT + index * width, width)
    legend = "More is better. Bars are medians, lines the range of the runs. Each column has its own scale."
    drawing.remark((24, drawing.height - 37), f"{legend}\n{stores}", anchor="start")
    return drawing


def calls() -> Drawing:
    return chart("Calls per second", "casty_trio uses PostgreSQL, and Temporal its development server.")


def workflows() -> Drawing:
    return chart("Workflows per second", "casty_trio and DBOS use PostgreSQL.")
