"""The time of the store, as a worker estimates it. All due times of runs are in this time."""

from __future__ import annotations

import math
from collections.abc import Callable

from casty_trio._actors.base_runtime import BaseRuntime


class StoreClock:
    """Follows the clock of the store, so that a wrong wall clock on a node starts nothing early or late.

    Attributes:
        standing_clock: returns the time of a store whose clock moves only in jumps; None except in ``check_workflow``.
    """

    def __init__(self, runtime: BaseRuntime) -> None:
        self.standing_clock: Callable[[], float] | None = None
        self._runtime = runtime
        self._offset = 0.0

    def synchronize(self, store_time: float) -> None:
        self._offset = store_time - self._runtime.clock()

    def now(self) -> float:
        """Return the time of the store: that of the last exchange, plus the time since."""
        return self._runtime.clock() + self._offset if self.standing_clock is None else self.standing_clock()

    def delay_until(self, time: float) -> float:
        """Return the seconds until the clock of the store reaches a time by itself."""
        delay = max(0.0, time - self.now())
        return math.inf if delay and self.standing_clock is not None else delay
