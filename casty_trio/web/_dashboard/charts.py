"""The geometry of small charts."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

WIDTH: Final = 200
HEIGHT: Final = 40
_HEADROOM: Final = 3  # above the highest and below the lowest point, so that the line is not cut


@dataclass(frozen=True)
class Chart:
    """The paths of a line and of the area below it, in a box of `WIDTH` and `HEIGHT`. The scale is from 0 to ``peak``."""

    line: str
    area: str
    peak: float


def chart(values: Sequence[float | None]) -> Chart:
    """Draw values at equal distances. None counts as 0."""
    heights = [value or 0.0 for value in values] or [0.0]
    if len(heights) == 1:
        heights *= 2
    peak = max(heights)
    step = WIDTH / (len(heights) - 1)
    scale = (HEIGHT - 2 * _HEADROOM) / (peak or 1)
    line = "M" + " ".join(
        f"{index * step:.1f},{HEIGHT - _HEADROOM - value * scale:.1f}" for index, value in enumerate(heights)
    )
    return Chart(line, f"{line} {WIDTH},{HEIGHT} 0,{HEIGHT}Z", peak)
