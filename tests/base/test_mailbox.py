"""Settings of a `Mailbox` (L4)."""

import math
from dataclasses import FrozenInstanceError
from itertools import product
from typing import Any

import pytest

from casty_trio import Mailbox
from casty_trio.errors import SettingsError


@pytest.mark.parametrize(
    ("capacity", "overflow"),
    [*product([1, 1000], ["drop_new", "drop_oldest", "reject"]), (math.inf, "drop_new"), (math.inf, "drop_oldest")],
)
def test_mailbox_accepts_valid_settings(capacity: float, overflow: Any) -> None:
    """L4."""
    mailbox = Mailbox(capacity, overflow=overflow)
    assert (mailbox.capacity, mailbox.overflow) == (capacity, overflow)
    assert mailbox == Mailbox(capacity, overflow)
    with pytest.raises(FrozenInstanceError):
        mailbox.capacity = 2  # type: ignore[misc] # frozen


def test_default_mailbox_is_unbounded() -> None:
    """L4."""
    assert Mailbox() == Mailbox(math.inf, "drop_new")


@pytest.mark.parametrize("capacity", [0, -1, 0.5, math.nan, -math.inf])
def test_mailbox_refuses_invalid_capacity(capacity: float) -> None:
    """L4."""
    with pytest.raises(SettingsError, match=r"Mailbox\.capacity"):
        Mailbox(capacity)


@pytest.mark.parametrize("overflow", ["", "drop", "DROP_NEW", None])
def test_mailbox_refuses_unknown_overflow_rules(overflow: Any) -> None:
    """L4: the error lists the valid ones."""
    with pytest.raises(SettingsError, match="drop_oldest"):
        Mailbox(1, overflow=overflow)
