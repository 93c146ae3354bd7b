"""Keeps the usual run short: further cases of a slow test run in `nox -s tests -- long`."""

from collections.abc import Iterable

import pytest


def long_after(count: int, cases: Iterable[object]) -> list[object]:
    """The cases for ``parametrize``. All but the first ``count`` are marked as `long`. A tuple holds several arguments."""
    return [
        case if number < count else pytest.param(*(case if isinstance(case, tuple) else [case]), marks=pytest.mark.long)
        for number, case in enumerate(cases)
    ]
