"""Summarises the steps of chaos tests: counts, median and worst figures, and a table."""

from collections.abc import Iterable, Iterator, Sequence
from statistics import median
from typing import Any, Final

from tests.cluster.membership.chaos.rounds import KINDS

__all__ = ["Summary"]


AGREEMENT_FIGURES: Final = ("agreed", "removed")
"""Figures for the time until the remaining nodes agreed."""
REJOIN_FIGURES: Final = ("joined", "healed")
"""Figures for the time until all nodes were one cluster again."""
ALL_KINDS_AFTER: Final = 4
"""After so many rounds, at least two are complete, so each kind of step was run."""


class Summary:
    """The summary of some results."""

    def __init__(self, lines: Iterable[dict[str, Any]]) -> None:
        self.lines: list[dict[str, Any]] = list(lines)

    @property
    def rounds(self) -> int:
        """The number of the last round."""
        return max((line["round"] for line in self.lines), default=0)

    @property
    def failed(self) -> list[dict[str, Any]]:
        """The steps that failed."""
        return [line for line in self.lines if line["failure"] is not None]

    @property
    def missing(self) -> list[str]:
        """The kinds of steps that were never run, although there was time for all."""
        return [kind for kind in KINDS if not self._of(kind)] if self.rounds >= ALL_KINDS_AFTER else []

    @property
    def minutes(self) -> float:
        """The duration of all steps."""
        return sum(float(line["seconds"]) for line in self.lines) / 60

    def figures(self, names: Sequence[str], kind: str = "") -> list[float]:
        """Return the figures with these names, of one kind of step or of all."""
        found = (line["figures"] for line in (self._of(kind) if kind else self.lines))
        return [figures[name] for figures in found for name in names if name in figures]

    def _of(self, kind: str) -> list[dict[str, Any]]:
        return [line for line in self.lines if line["kind"] == kind]

    def sentences(self) -> Iterator[str]:
        """Yield the number of steps and the worst figures as sentences."""
        yield f"{len(self.lines)} steps in {self.minutes:.1f} minutes, {len(self.failed)} failed"
        forming = [max(found) for kind in KINDS if kind.startswith("form") and (found := self.figures(("agreed",), kind))]
        if forming:
            yield f"worst agreement after the last start of five: {max(forming):.2f} s"
        removed, rejoined, margin = self.figures(("removed",)), self.figures(REJOIN_FIGURES), self.figures(("margin",))
        if removed:
            yield f"worst agreement after a crash or a cut: {max(removed):.2f} s"
        if rejoined:
            yield f"worst time until all were one cluster again: {max(rejoined):.2f} s"
        if margin:
            yield f"a minority had stopped {min(margin):.2f} s or more before the majority removed it"

    def table(self) -> Iterator[str]:
        """Yield a table with the figures of each kind of step."""
        yield "| | times | the rest agreed after: median, worst | one cluster again after: median, worst |"
        yield "| --- | --- | --- | --- |"
        for kind in KINDS:
            cells = [median_and_worst(self.figures(names, kind)) for names in (AGREEMENT_FIGURES, REJOIN_FIGURES)]
            yield f"| {kind} | {len(self._of(kind))} | {' | '.join(cells)} |"


def median_and_worst(figures: Sequence[float]) -> str:
    """Format the median and the maximum.

    Example:
        >>> median_and_worst([1.0, 2.0, 9.0]), median_and_worst([])
        ('2.00 s, 9.00 s', '-')
    """
    return f"{median(figures):.2f} s, {max(figures):.2f} s" if figures else "-"
