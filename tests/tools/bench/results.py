"""The figures of a measurement, and their file."""

from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

import msgspec

from tests.tools.bench.catalog import OURS, Row

PUBLISHED = Path(__file__).with_name("figures.json")


@dataclass(frozen=True)
class Results:
    """A measurement.

    Attributes:
        conditions: sentences that name the commit, the Python and the machine.
        versions: the measured packages.
        runs: for each program, its output in each round.
    """

    conditions: str
    versions: str
    runs: dict[str, list[dict[str, float]]] = field(default_factory=dict)

    def series(self, row: Row) -> dict[str, list[float]]:
        """The figures of all rounds, for each column of a row that has any."""
        found = {
            column: [run[row.key] for run in self.runs.get(program, []) if row.key in run]
            for column, program in row.programs.items()
        }
        return {column: figures for column, figures in found.items() if figures}

    def best_peer(self, row: Row) -> str | None:
        """The column with the best median, apart from ours. None if no peer was measured."""
        medians = {column: median(figures) for column, figures in self.series(row).items() if column != OURS}
        choose = max if row.is_rate else min
        return choose(medians, key=medians.__getitem__) if medians else None

    def ratios(self, row: Row) -> list[float]:
        """For each round, our figure divided by the figure of `best_peer` in the same round."""
        series = self.series(row)
        peer = self.best_peer(row)
        if peer is None or OURS not in series:
            return []
        return [ours / theirs for ours, theirs in zip(series[OURS], series[peer], strict=True)]


def save(results: Results, path: Path) -> None:
    path.write_bytes(msgspec.json.format(msgspec.json.encode(results)) + b"\n")


def load(path: Path) -> Results:
    return msgspec.json.decode(path.read_bytes(), type=Results)
