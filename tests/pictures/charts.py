"""Bar charts of the stored runs in tests/bench/runs/. A chart shows all frameworks that its run has measured."""

from collections.abc import Mapping

from tests.bench.catalog import SOURCES, Source
from tests.bench.results import Part, RowResult, stored_runs
from tests.pictures.drawing import WIDTH, Box, Drawing

NAMES = {"restate": "Restate", "dbos": "DBOS", "ray": "Ray", "temporal": "Temporal"}
NOT_DURABLE = {"ray"}
HIDDEN = {"limit", "baseline"}  # they are not frameworks
STORES = "casty_trio uses PostgreSQL, and Temporal its development server."
TOP, STEP, LEFT = 122, 34, 150


def rate(value: float) -> str:
    """At most three significant digits, as in the tables."""
    value = float(f"{value:.3g}") if value >= 1000 else value
    return f"{value / 1000:.0f} k" if value >= 10_000 else f"{value:_.0f}".replace("_", " ")


def draw_bars(drawing: Drawing, row: RowResult, sources: list[Source], left: float, width: float) -> None:
    """Draw the median of each source as a bar, and the range of its rounds as a line."""
    scale = (width - 62) / max(max(row.series.get(source, [0])) for source in sources)
    for index, source in enumerate(sources):
        y, spread = TOP + index * STEP, row.spread(source)
        if spread is None:
            drawing.remark((left + 8, y), "not measured", anchor="start")
            continue
        is_ours = source in ("casty_trio", "asyncio", "uvloop")
        style = "solid blue" if is_ours else "frame dashed grey" if source in NOT_DURABLE else "solid faint grey"
        drawing.rectangle(Box.between(left, y - 10, left + max(spread.median * scale, 1.5), y + 10), style, 2)
        drawing.path("range", (left + spread.low * scale, y), (left + spread.high * scale, y))
        drawing.text((left + spread.high * scale + 7, y), rate(spread.median), "small bold" if is_ours else "small", "start")
    drawing.path("rule", (left, TOP - 16), (left, TOP + (len(sources) - 1) * STEP + 16))


def chart(part: Part, title: str, setup: str, panels: Mapping[str, str], names: Mapping[str, str] = NAMES) -> Drawing:
    """Draw the newest run of a part. ``panels`` has a heading for the name of each row."""
    run = stored_runs(part)[0]
    rows = {row.name: row for row in run.rows if row.name in panels}
    sources = [source for source in SOURCES if source not in HIDDEN and any(row.spread(source) for row in rows.values())]
    drawing = Drawing(title, TOP + len(sources) * STEP + 70)
    drawing.text((24, 34), title, "title", "start")
    for index, source in enumerate(sources):
        y, name = TOP + index * STEP, names.get(source, source)
        drawing.text((24, y), name, "bold" if name.startswith("casty_trio") else "", "start")
        if source in NOT_DURABLE:
            drawing.remark((LEFT - 10, y), "not durable", "amber", "end")
    width = (WIDTH - LEFT - 12) / len(panels)
    for index, (name, heading) in enumerate(panels.items()):
        drawing.remark((LEFT + index * width, 80), heading, anchor="start")
        draw_bars(drawing, rows[name], sources, LEFT + index * width, width)
    machine = f"{run.machine['cores']} cores for all processes, Python {run.machine['python']}, {run.when[:10]}."
    legend = f"More is better. Bars are medians of {run.rounds} rounds, lines their range. Each column has its own scale."
    drawing.remark((24, drawing.height - 45), f"{legend}\n{setup}\n{machine}", anchor="start")
    return drawing


def calls() -> Drawing:
    panels = {
        "peers_call_postgresql": "1 caller\non 1 entity",
        "peers_call_64_postgresql": "64 callers\non 64 entities",
        "peers_busy_call_postgresql": "64 callers\non 1 entity",
    }
    return chart("calls", "Calls that change a counter, per second", STORES, panels)


def workflows() -> Drawing:
    panels = {"peers_workflow": "1 caller", "peers_workflow_64": "64 callers"}
    return chart("workflows", "Workflows of three steps, per second", "casty_trio and DBOS use PostgreSQL.", panels)


def local() -> Drawing:
    panels = {
        "loops_tell": "tell,\nplain handler",
        "loops_ask": "ask,\nplain handler",
        "loops_ask_async": "ask,\nasync handler",
    }
    return chart(
        "loops",
        "Messages of casty_trio within one process, per second",
        "The actors are not durable.",
        panels,
        {"casty_trio": "Trio"},
    )
