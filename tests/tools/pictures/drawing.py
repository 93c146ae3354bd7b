"""Boxes, arrows and text as SVG, in the one style of all pictures.

A picture has light and dark colours, and follows the ``color-scheme`` of the page around it. Some browsers follow the
system instead. So a picture has a background of its own, and is readable in either case.
"""

import math
from dataclasses import dataclass
from html import escape
from typing import Literal

Point = tuple[float, float]
Tone = Literal["grey", "blue", "green", "amber", "red"]
Anchor = Literal["start", "middle", "end"]

WIDTH = 720
LINE = 18  # the distance between lines of text
PAPER = ("#fcfcfe", "#181b22")  # light and dark, as all pairs
INK = ("#1f2430", "#e6e9f0")
RULE = ("#dde0e9", "#353b49")
TONES: dict[Tone, tuple[tuple[str, str], tuple[str, str]]] = {  # lines and text; areas
    "grey": (("#5f687b", "#a0a9bb"), ("#eff1f6", "#252a35")),
    "blue": (("#4051b5", "#98a6ff"), ("#e9ecfc", "#262d52")),
    "green": (("#12755a", "#5fd0a8"), ("#e0f5ec", "#15362e")),
    "amber": (("#96590a", "#f0b862"), ("#fdf1da", "#3b2e17")),
    "red": (("#bf3145", "#ff8f9a"), ("#fde9eb", "#42222a")),
}
STYLE = """\
text{font:14px Inter,-apple-system,"Segoe UI",Roboto,Helvetica,Arial,sans-serif;fill:var(--ink)}
.small{font-size:13px}.bold{font-weight:600}.title{font-size:16px;font-weight:600}
.code{font:13px ui-monospace,"JetBrains Mono",Menlo,Consolas,monospace}
.toned,.solid{fill:var(--line)}
.paper{fill:var(--paper);stroke:var(--rule)}.cover{fill:var(--paper)}.rule{stroke:var(--rule);stroke-width:1.5}
.box{fill:var(--area);stroke:var(--line);stroke-width:1.2}.area{fill:var(--area)}
.frame{fill:none;stroke:var(--line);stroke-width:1.2;stroke-opacity:.65}.faint{fill-opacity:.45}
.line{fill:none;stroke:var(--line);stroke-width:1.5;stroke-linejoin:round}.dashed{stroke-dasharray:5 4}
.range{stroke:var(--ink);stroke-opacity:.7;stroke-width:1.2}"""


def colours(mode: int) -> str:
    """The style sheet for the light (0) or the dark (1) mode."""
    tones = "".join(f".{tone}{{--line:{line[mode]};--area:{area[mode]}}}" for tone, (line, area) in TONES.items())
    return f"svg{{--paper:{PAPER[mode]};--ink:{INK[mode]};--rule:{RULE[mode]}}}{tones}"


@dataclass(frozen=True)
class Box:
    """A rectangle around the point ``x``, ``y``."""

    x: float
    y: float
    width: float
    height: float

    @classmethod
    def between(cls, left: float, top: float, right: float, bottom: float) -> Box:
        return cls((left + right) / 2, (top + bottom) / 2, right - left, bottom - top)

    def top(self, shift: float = 0) -> Point:
        return self.x + shift, self.y - self.height / 2

    def bottom(self, shift: float = 0) -> Point:
        return self.x + shift, self.y + self.height / 2

    def left(self, shift: float = 0) -> Point:
        return self.x - self.width / 2, self.y + shift

    def right(self, shift: float = 0) -> Point:
        return self.x + self.width / 2, self.y + shift


class Drawing:
    """A picture that is `WIDTH` wide. Later shapes cover earlier ones."""

    def __init__(self, title: str, height: float = 0) -> None:
        self.title = title
        self.height = height
        self.shapes: list[str] = []

    def rectangle(self, box: Box, style: str, radius: float = 8) -> None:
        place = f'x="{box.left()[0]:.1f}" y="{box.top()[1]:.1f}" width="{box.width:.1f}" height="{box.height:.1f}"'
        self.shapes.append(f'<rect class="{style}" {place} rx="{radius:g}"/>')

    def path(self, style: str, *points: Point) -> None:
        steps = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
        self.shapes.append(f'<path class="{style}" d="M{steps}"/>')

    def text(self, at: Point, text: str, style: str = "small", anchor: Anchor = "middle") -> None:
        """Write lines, with ``at`` at half their height. A line in backticks is code."""
        lines = text.splitlines()
        for index, line in enumerate(lines):
            y = at[1] + (index - (len(lines) - 1) / 2) * LINE + 4.7
            classes = f"{style} code".strip() if line.startswith("`") else style
            place = f'x="{at[0]:.1f}" y="{y:.1f}" text-anchor="{anchor}"'
            self.shapes.append(f'<text class="{classes}" {place}>{escape(line.strip("`"), quote=False)}</text>')

    def remark(self, at: Point, text: str, tone: Tone = "grey", anchor: Anchor = "middle") -> None:
        self.text(at, text, f"small toned {tone}", anchor)

    def box(self, box: Box, tone: Tone, name: str, remark: str = "") -> Box:
        """Draw a box with a name, and a remark below the name."""
        self.rectangle(box, f"box {tone}")
        self.text((box.x, box.y - len(remark.splitlines()) * (LINE + 1) / 2), name, "bold")
        self.remark((box.x, box.y + LINE / 2 + 1), remark, tone)
        return box

    def arrow(self, *points: Point, tone: Tone = "grey", dashed: bool = False) -> None:
        (before_x, before_y), (x, y) = points[-2:]
        length = math.hypot(x - before_x, y - before_y)

        def near_tip(back: float, aside: float = 0) -> Point:
            along, across = (x - before_x) / length, (y - before_y) / length
            return x - back * along - aside * across, y - back * across + aside * along

        self.path(f"line {tone}{' dashed' * dashed}", *points[:-1], near_tip(9))
        self.path(f"solid {tone}", near_tip(1), near_tip(10, 4.2), near_tip(10, -4.2))

    def svg(self) -> str:
        size = f'width="{WIDTH}" height="{self.height:g}" viewBox="0 0 {WIDTH} {self.height:g}"'
        lines = [
            f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img">',
            "<!-- written by python -m tests.tools.pictures, not by hand -->",
            f"<title>{escape(self.title)}</title>",
            f"<style>\n{colours(0)}\n@media (prefers-color-scheme:dark){{{colours(1)}}}\n{STYLE}\n</style>",
            f'<rect class="paper" x="0.5" y="0.5" width="{WIDTH - 1}" height="{self.height - 1:g}" rx="12"/>',
            *self.shapes,
            "</svg>\n",
        ]
        return "\n".join(lines)
