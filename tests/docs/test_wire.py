"""The tables in docs/develop/wire.md and docs/reference/access.md."""

from pathlib import Path

from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.session import REFUSALS
from tests.wire.transport.sessions import state_table

DOCS = Path(__file__).parents[2] / "docs"


def test_wire_page_contains_the_session_states() -> None:
    assert state_table() in (DOCS / "develop/wire.md").read_text(encoding="utf-8")


def test_wire_page_contains_every_kind_of_frame() -> None:
    text = (DOCS / "develop/wire.md").read_text(encoding="utf-8")
    kinds = {name: value for name, value in vars(FrameKind).items() if name.isupper()}
    assert [name for name, value in kinds.items() if f"| `{name}` | {value} |" not in text] == []


def test_access_page_contains_every_code_of_a_refusal() -> None:
    text = (DOCS / "reference/access.md").read_text(encoding="utf-8")
    assert [code for code in REFUSALS if f"`{code}`" not in text] == []
