"""Checks of `LinkSettings` (L14)."""

import math
from dataclasses import FrozenInstanceError, fields
from typing import Any

import pytest

from casty_trio.errors import SettingsError
from casty_trio.settings import LinkSettings


def test_defaults_match_the_documentation() -> None:
    """L14."""
    settings = LinkSettings()
    assert (settings.max_frame, settings.max_message, settings.queue) == (64 * 1024, 4 * 1024 * 1024, 8 * 1024 * 1024)
    assert (settings.handshake_timeout, settings.close_timeout) == (5.0, 1.0)
    with pytest.raises(FrozenInstanceError):
        settings.queue = 1  # type: ignore[misc] # frozen


@pytest.mark.parametrize("name", [field.name for field in fields(LinkSettings)])
@pytest.mark.parametrize("value", [0, -1, math.nan])
def test_settings_refuse_values_that_are_not_positive(name: str, value: Any) -> None:
    """L14: the error names the setting."""
    with pytest.raises(SettingsError, match=rf"LinkSettings\.{name}"):
        LinkSettings(**{name: value})


@pytest.mark.parametrize(
    ("values", "name"),
    [
        ({"max_frame": 1023}, "max_frame"),
        ({"max_message": 64 * 1024 - 1}, "max_message"),
        ({"queue": 4 * 1024 * 1024 - 1}, "queue"),
    ],
)
def test_settings_refuse_sizes_that_do_not_fit_together(values: dict[str, Any], name: str) -> None:
    """L14: a frame must fit into a message, and a message into the queue."""
    with pytest.raises(SettingsError, match=name):
        LinkSettings(**values)


def test_settings_accept_the_smallest_sizes() -> None:
    """L14."""
    assert LinkSettings(max_frame=1024, max_message=1024, queue=1024).queue == 1024
