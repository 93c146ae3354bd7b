"""Each check of a peer has its counterpart on our side, except for a feature that only the peer has."""

import re
from pathlib import Path

import pytest


def names_of_tests(file_name: str) -> list[str]:
    return re.findall(r"def (test_(?!only_there_)\w+)", Path(__file__).with_name(file_name).read_text())


@pytest.mark.parametrize("peer", ["pykka", "tractor", "ray"])
def test_both_sides_have_the_same_tests(peer: str) -> None:
    assert names_of_tests(f"{peer}_side.py") == names_of_tests(f"test_from_{peer}.py")
