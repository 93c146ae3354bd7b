"""Waiting for conditions that cause no event."""

from collections.abc import Callable
from typing import Final

import anyio

POLL_INTERVAL: Final = 0.02
"""Seconds between two checks whether this node may continue to leave its cluster, or to join again."""


async def wait_until(is_true: Callable[[], bool], timeout: float) -> None:
    """Poll ``is_true`` until it returns True. After ``timeout`` seconds, return without an error."""
    with anyio.move_on_after(timeout):
        while not is_true():  # noqa: ASYNC110
            await anyio.sleep(POLL_INTERVAL)
