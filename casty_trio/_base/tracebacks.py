"""Reads, formats and shortens tracebacks, and tells the frames of the program from those of libraries."""

from __future__ import annotations

import sys
import traceback
from typing import TYPE_CHECKING, Final

from casty_trio._base.error_text import describe_error
from casty_trio._base.failures import linked_errors

if TYPE_CHECKING:
    from types import TracebackType


type ExcInfo = tuple[type[BaseException], BaseException, TracebackType | None]

KEPT_ENTRIES: Final = 100
"""The number of entries that `shorten_tracebacks` keeps at each end of a traceback."""

EVENT_LOOPS: Final = frozenset({"anyio", "asyncio", "outcome", "trio", "uvloop"})
"""The packages of the event loops."""

LIBRARIES: Final = EVENT_LOOPS | {"casty_trio", "contextlib"}
"""The packages through which a system calls the code of the program. Their lines do not count as lines of the program."""

STANDARD_FILES: Final = ("<frozen ", traceback.format_tb.__code__.co_filename.removesuffix("traceback.py"))
"""The prefixes of the standard library's file names. A module name is not enough: a program may have its own ``mailbox``."""


def format_traceback(error: BaseException, frames: TracebackType | None) -> list[str]:
    """Return the parts of a traceback that starts at ``frames``, also for an exception that Python cannot format."""
    try:
        return traceback.format_exception(type(error), error, frames)
    except Exception:  # noqa: BLE001 - for example, a parser has put bytes into its `SyntaxError`
        return [*traceback.format_tb(frames), f"{describe_error(error)}\n"]


def traceback_entries(error: BaseException) -> list[TracebackType]:
    """Return the entries of a traceback, outermost first. `traceback.walk_tb` is slower: it computes each line number."""
    entries: list[TracebackType] = []
    entry = error.__traceback__
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    return entries


def is_library_frame(entry: TracebackType) -> bool:
    """Whether an entry of a traceback belongs to this package, to an event loop, or to the standard library."""
    package = str(entry.tb_frame.f_globals.get("__name__")).partition(".")[0]
    is_standard = package in sys.stdlib_module_names and entry.tb_frame.f_code.co_filename.startswith(STANDARD_FILES)
    return package in LIBRARIES or is_standard


def without_callers(error: BaseException, *, keep: int = 1) -> ExcInfo:
    """Return an ``exc_info`` for the log that omits the library's frames above the program. ``error`` is not changed.

    The last ``keep`` of these frames stay. They show who has made the call, in case the code below is only a dependency.
    If the traceback has no frame of the program, all frames stay.
    """
    entries = traceback_entries(error)
    callers = next((index for index, each in enumerate(entries) if not is_library_frame(each)), 0)
    first = entries[callers - keep] if callers > keep else error.__traceback__
    return type(error), error, first


def shorten_tracebacks(error: BaseException) -> None:
    """Remove the middle of each traceback in ``error`` that is longer than a call stack can be.

    A broken stream of asyncio raises the same exception object in each call, and Python extends its traceback each time.
    Without a bound, each report of that failure would block the event loop for longer than the previous one.
    """
    for each in linked_errors(error):
        entries = traceback_entries(each)
        if len(entries) > sys.getrecursionlimit() + 2 * KEPT_ENTRIES:
            entries[KEPT_ENTRIES - 1].tb_next = entries[-KEPT_ENTRIES]
