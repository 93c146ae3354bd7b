"""The pictures in docs/pictures/ show the current states, layers and measurements."""

import pytest

from tests.tools.pictures.catalog import FOLDER, PICTURES


@pytest.mark.parametrize("name", PICTURES)
def test_picture_is_up_to_date(name: str) -> None:
    is_up_to_date = (FOLDER / name).read_text(encoding="utf-8") == PICTURES[name]().svg()
    assert is_up_to_date, f"{name} is out of date: run `nox -s docs -- pictures` or `python -m tests.tools.pictures`"
