"""Writes tables of measurements into the pages of the documentation, between two comments."""

from __future__ import annotations

from pathlib import Path

__all__ = ["DOCS", "write_between"]

DOCS = Path(__file__).parents[2] / "docs"


def write_between(page: Path, start: str, end: str, text: str) -> None:
    """Replace the text between two comments of a page.

    Raises:
        ValueError: the page does not contain both comments in this order.
    """
    before, found_start, rest = page.read_text(encoding="utf-8").partition(start)
    _, found_end, after = rest.partition(end)
    if not found_start or not found_end:
        raise ValueError(f"{page} does not have the lines {start!r} and {end!r}")
    page.write_text(f"{before}{start}\n\n{text}\n\n{end}{after}", encoding="utf-8")
