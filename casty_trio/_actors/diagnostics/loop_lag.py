"""The longest delay of the event loop in the last minute."""

from collections import deque
from collections.abc import Callable
from typing import Final

WINDOW: Final = 60.0
"""Seconds for which a delay is reported, so that a scrape finds it after the loop runs again."""


class LoopLag:
    """Measures the lag of the event loop: how late a callback runs that is scheduled at regular intervals.

    Parameters:
        now: returns the time.
        interval: the seconds between two callbacks.
    """

    def __init__(self, now: Callable[[], float], interval: float) -> None:
        self._now = now
        self._interval = interval
        self._due = now() + interval
        self._delays: deque[tuple[float, float]] = deque()  # time and delay; each is shorter than those before it

    def beat(self) -> None:
        """Record how late the periodic callback runs. The callback calls this."""
        now = self._now()
        delays = self._delays
        while delays and delays[0][0] < now - WINDOW:
            delays.popleft()
        while delays and delays[-1][1] <= now - self._due:
            delays.pop()
        delays.append((now, now - self._due))
        self._due = now + self._interval

    @property
    def longest(self) -> float:
        """The longest delay in seconds, including that of a callback that is overdue now."""
        return max(0.0, self._now() - self._due, self._delays[0][1] if self._delays else 0.0)
