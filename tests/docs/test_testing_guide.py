"""The tests that `docs/how-to/test-actors.md` shows."""

from pathlib import Path

from tests.docs.blocks import blocks
from tests.helpers.run_program import run_tests_of_a_user

PAGE = Path(__file__).parents[2] / "docs/how-to/test-actors.md"


def test_the_tests_of_the_kettle_pass(tmp_path: Path) -> None:
    lines = PAGE.read_text(encoding="utf-8").splitlines()
    parts = [block.code for block in blocks(PAGE) if 'title="test_kettle.py"' in lines[block.line - 1]]
    (tmp_path / "test_kettle.py").write_text("\n\n".join(parts), encoding="utf-8")
    assert "4 passed" in run_tests_of_a_user(tmp_path)
