"""The time of the store, as a worker estimates it. All due times of runs are in this time."""

import math
from collections.abc import Callable
from typing import Final

from casty_trio._actors.base_runtime import BaseRuntime

MAX_SETBACK: Final = 60.0
"""The seconds by which the clock of the store may go back without a warning."""


class StoreClock:
    """Follows the clock of the store, so that a wrong wall clock on a node starts nothing early or late.

    Attributes:
        standing_clock: returns the time of a store whose clock moves only in jumps; None except in ``check_workflow``.
    """

    def __init__(self, runtime: BaseRuntime) -> None:
        self.standing_clock: Callable[[], float] | None = None
        self._runtime = runtime
        self._offset = 0.0
        self._last_time = -math.inf

    def synchronize(self, store_time: float) -> None:
        # Planning again from the new time would repeat the runs of schedules, so all due times stay as they are.
        setback = self._last_time - store_time
        if setback > MAX_SETBACK and self._runtime.repeat_log.allows("setbacks of the store's clock"):
            text = (
                "the clock of the store was set back by %.0f s, so schedules, sleeps and retries wait that much longer. "
                "To let a schedule continue now, pause and resume it"
            )
            self._runtime.log.warning(text, setback)

        self._last_time = store_time
        self._offset = store_time - self._runtime.clock()

    def now(self) -> float:
        """Return the time of the store: that of the last exchange, plus the time since."""
        return self._runtime.clock() + self._offset if self.standing_clock is None else self.standing_clock()

    def delay_until(self, time: float) -> float:
        """Return the seconds until the clock of the store reaches a time by itself."""
        delay = max(0.0, time - self.now())
        return math.inf if delay and self.standing_clock is not None else delay
