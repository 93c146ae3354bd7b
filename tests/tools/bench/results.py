"""The figures of a measurement, and their file."""

from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from tests.tools.bench.catalog import Row

PUBLISHED = Path(__file__).with_name("figures.json")
PUBLISHED_STREAMS = Path(__file__).with_name("stream_figures.json")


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


def save(results: Results, path: Path) -> None:
    path.write_bytes(msgspec.json.format(msgspec.json.encode(results)) + b"\n")


def load(path: Path) -> Results:
    return msgspec.json.decode(path.read_bytes(), type=Results)
