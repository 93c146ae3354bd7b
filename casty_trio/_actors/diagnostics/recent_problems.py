"""The latest failures and dead letters of a system, for operators. They are strings, so they keep no message alive."""

from collections import OrderedDict, deque
from collections.abc import Callable
from pathlib import PurePath
from typing import Final

import msgspec

from casty_trio._base.error_text import describe_error, shortened
from casty_trio._base.event_loop.interface import module_of
from casty_trio._base.tracebacks import LIBRARIES, shorten_tracebacks, traceback_entries

MAX_FAILING: Final = 1_000
"""The number of actors whose failures are remembered."""

FAILURE_MEMORY: Final = 300.0
"""Seconds without a failure after which the failures of an actor no longer count."""

MAX_LETTERS: Final = 100

MAX_PATH_LENGTH: Final = 4_000
"""The number of characters at which a path is cut. This is enough for each quoted id that can be stored."""


class RecentFailure(msgspec.Struct, frozen=True):
    """The number of recent failures of one actor, and the time, the error message and the source line of the last one.

    ``restart_delay`` is the seconds of the back-off while the actor waits to restart, and None at other times.
    """

    count: int
    at: float
    error: str
    place: str
    restart_delay: float | None = None

    @property
    def awaits_restart(self) -> bool:
        return self.restart_delay is not None


class RecentLetter(msgspec.Struct):
    """Dead letters in a row with the same recipient, reason and class. ``at`` is the time of the last one."""

    about: tuple[str, str, str]
    at: float
    count: int = 1


class RecentProblems:
    """Remembers failures and dead letters.

    Parameters:
        wall_time: returns the seconds since 1970.

    Attributes:
        letters: the dead letters, the oldest one first.
        method_of: returns the method that a message calls; empty for other messages. A node replaces it.
    """

    def __init__(self, wall_time: Callable[[], float]) -> None:
        self._wall_time = wall_time
        self._failures: OrderedDict[str, RecentFailure] = OrderedDict()
        self.letters: deque[RecentLetter] = deque(maxlen=MAX_LETTERS)
        self.method_of: Callable[[object], str] = lambda message: ""

    def add_failure(self, path: str, failure: Exception) -> None:
        """Remember a failure. Each report starts here, so this also shortens a traceback that keeps growing."""
        shorten_tracebacks(failure)
        path = path[:MAX_PATH_LENGTH]
        now = self._wall_time()
        last = self._failures.pop(path, None)
        before = last.count if last is not None and now - last.at < FAILURE_MEMORY else 0
        self._failures[path] = RecentFailure(before + 1, now, shortened(describe_error(failure)), self._place_of(failure))
        if len(self._failures) > MAX_FAILING:
            self._failures.popitem(last=False)

    def expect_restart(self, path: str, delay: float | None) -> None:
        """Record that a failed actor waits ``delay`` seconds for its restart. None means that the wait has ended."""
        path = path[:MAX_PATH_LENGTH]
        if (last := self._failures.get(path)) is not None:
            self._failures[path] = msgspec.structs.replace(last, restart_delay=delay)

    def _place_of(self, failure: Exception) -> str:
        """The file, line and function of the user's code that is innermost in the traceback; empty if there is none."""
        for entry in reversed(traceback_entries(failure)):
            if module_of(entry.tb_frame).partition(".")[0] not in LIBRARIES:
                code = entry.tb_frame.f_code
                return shortened(f"{PurePath(code.co_filename).name}:{entry.tb_lineno} in {code.co_qualname}")
        return ""

    def failures(self) -> dict[str, RecentFailure]:
        """The recent failures, by the path of their actor. A failure stays recent during its back-off."""
        since = self._wall_time() - FAILURE_MEMORY
        return {path: each for path, each in self._failures.items() if each.at + (each.restart_delay or 0.0) > since}

    def add_letter(self, recipient: str, reason: str, kind: str) -> None:
        about = shortened(recipient), shortened(reason), shortened(kind)
        if self.letters and self.letters[-1].about == about:
            self.letters[-1].at = self._wall_time()
            self.letters[-1].count += 1
        else:
            self.letters.append(RecentLetter(about, self._wall_time()))
