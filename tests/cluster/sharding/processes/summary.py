"""The summary of many steps, as sentences and as a table."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

__all__ = ["KINDS", "RESTART", "Summary"]

RESTART: Final = "rolling restart"
KINDS: Final = (RESTART, "kill an owner", "kill the oldest")


class Summary:
    """The summary of the results of some steps."""

    def __init__(self, lines: Iterable[dict[str, Any]]) -> None:
        self.lines: list[dict[str, Any]] = list(lines)

    @property
    def rounds(self) -> int:
        """The number of the last round."""
        return max((line["round"] for line in self.lines), default=0)

    @property
    def failed(self) -> list[dict[str, Any]]:
        """The results of failed steps."""
        return [line for line in self.lines if line["failure"] is not None]

    @property
    def missing(self) -> list[str]:
        """The kinds of steps that were never run."""
        return [kind for kind in KINDS if not self._of(kind)] if self.lines else []

    def _of(self, kind: str) -> list[dict[str, float]]:
        """The figures of all successful steps of a kind."""
        return [line["figures"] for line in self.lines if line["kind"] == kind and line["failure"] is None]

    def sentences(self) -> Iterator[str]:
        """The results in words."""
        yield f"{len(self.lines)} steps, {len(self.failed)} failed"
        restarts = self._of(RESTART)
        if restarts:
            asks = sum(int(figures["asks"]) for figures in restarts)
            failed = sum(int(figures["failed"]) for figures in restarts)
            longest = max(figures["longest"] for figures in restarts)
            yield f"{len(restarts)} rolling restarts: {failed} of {asks} asks failed; the longest took {longest:.2f} s"

    def table(self) -> Iterator[str]:
        """The recovery times after crashes, as a Markdown table."""
        yield "| | times | entities hit | reply again after: p50 | p99 | max | the others: max |"
        yield "| --- | --- | --- | --- | --- | --- | --- |"
        for kind in KINDS[1:]:
            found = self._of(kind)
            if not found:
                yield f"| {kind} | 0 | - | - | - | - | - |"
                continue
            worst = [f"{max(figures[key] for figures in found):.2f} s" for key in ("p50", "p99", "max", "spared")]
            hit = sum(int(figures["hit"]) for figures in found)
            yield f"| {kind} | {len(found)} | {hit} | {' | '.join(worst)} |"
