"""``node --reload``: finds the changes of Python files, after which the supervisor of `workers.py` restarts its nodes."""

import logging
from collections.abc import Callable
from contextlib import aclosing
from pathlib import Path
from typing import Final

from casty_trio._base.validation import import_extra

MAX_GROUPING_TIME: Final = 300
"""Milliseconds for which changes count as one. The writes to a store in the same folder may never pause."""


class SourceChanges:
    """Watches the Python files in and below the current folder. Raises a `SettingsError` without watchfiles."""

    def __init__(self) -> None:
        [self._watchfiles] = import_extra("reload", "watchfiles")
        logging.getLogger("watchfiles").setLevel(logging.WARNING)

    async def watch(self, on_change: Callable[[str], None]) -> None:
        """Call ``on_change`` with the path of one file of each group of changes, until this task is cancelled."""
        groups = self._watchfiles.awatch(
            Path.cwd(),
            watch_filter=self._watchfiles.PythonFilter(),
            debounce=MAX_GROUPING_TIME,
            ignore_permission_denied=True,
        )
        async with aclosing(groups):
            async for changes in groups:
                on_change(min(path for _, path in changes))
