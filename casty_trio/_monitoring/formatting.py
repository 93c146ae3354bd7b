"""Numbers, dates and durations as text for people."""

from datetime import UTC, datetime
from typing import Final

type Units = tuple[tuple[str, float], ...]
"""Units with their sizes, the largest one first."""

DURATIONS: Final[Units] = (("d", 86400.0), ("h", 3600.0), ("min", 60.0), ("s", 1.0), ("ms", 1e-3), ("µs", 1e-6))
SIZES: Final[Units] = (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3), ("B", 1.0))


def date(moment: float) -> str:
    """The day and the minute of a moment, in UTC."""
    return f"{datetime.fromtimestamp(moment, UTC):%Y-%m-%d %H:%M}"


def number(value: float) -> str:
    """A number with the digits that matter: ``0.25``, ``7.5``, ``1,234``, ``12.3M``."""
    if value >= 999_999.5:
        return f"{value / 1e9:,.1f}B" if value >= 999_950_000 else f"{value / 1e6:.1f}M"
    if value >= 10:
        return f"{value:,.0f}"
    return f"{value:.{1 if value >= 1 else 2}f}".rstrip("0").rstrip(".")


def count(value: int, noun: str, plural: str = "") -> str:
    """A number with its noun: ``1 node``, ``3 nodes``."""
    return f"{number(value)} {noun if value == 1 else plural or noun + 's'}"


def in_unit(value: float, units: Units) -> tuple[str, str]:
    """Scale a value to the largest unit that fits. Returns the formatted number and the unit, such as ``("1.5", "min")``."""
    name, size = next((unit for unit in units if value >= unit[1] * 0.9995), units[-1])
    return number(value / size), name


def duration_text(seconds: float) -> str:
    """A duration with its unit: ``250 ms``, ``1.5 min``."""
    return " ".join(in_unit(seconds, DURATIONS))


def usage_text(usage: dict[str, int]) -> str:
    """Exact counts with their names: ``1,812 input tokens, 40 output tokens``."""
    return ", ".join(f"{amount:,} {name.replace('_', ' ')}" for name, amount in usage.items())
