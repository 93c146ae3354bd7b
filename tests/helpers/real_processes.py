"""Waits for things that other processes do."""

from collections.abc import Callable
from pathlib import Path

import anyio


async def until(condition: Callable[[], object]) -> None:
    with anyio.fail_after(60):
        while not condition():  # noqa: ASYNC110 - another process makes it true
            await anyio.sleep(0.02)


def is_running(process: int) -> bool:
    """Whether a process exists, and is not a zombie. It needs Linux."""
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(") ")[2][0] not in "ZX"
    except OSError:
        return False
