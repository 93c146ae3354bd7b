"""The file of each picture, and the function that draws it."""

from collections.abc import Callable
from pathlib import Path

from tests.tools.pictures import charts, sequences, states, structure
from tests.tools.pictures.drawing import Drawing

FOLDER = Path(__file__).parents[3] / "docs" / "pictures"
PICTURES: dict[str, Callable[[], Drawing]] = {
    "nurseries.svg": structure.nurseries,
    "layers.svg": structure.layers,
    "cell-states.svg": states.cell,
    "member-states.svg": states.member,
    "ask.svg": sequences.ask,
    "hand-off.svg": sequences.hand_off,
    "commit.svg": sequences.commit,
    "replay.svg": sequences.replay,
    "bench-calls.svg": charts.calls,
    "bench-workflows.svg": charts.workflows,
}
