"""Helpers for services that run state machines: `EffectQueue` performs the effects, and `WakeupTimer` calls ``tick``."""

import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

import anyio

from casty_trio._base.event_loop import current_time


class EffectQueue[E]:
    """Performs the effects of a state machine in order, without recursion.

    An effect can cause an event, for which the state machine returns more effects. These come after those that are waiting.

    Parameters:
        perform_one: performs an effect, without a checkpoint.
    """

    def __init__(self, perform_one: Callable[[E], object]) -> None:
        self._perform_one = perform_one
        self._waiting: deque[E] = deque()
        self._running = False

    def add(self, effect: E) -> None:
        """Have the next call of `run` perform an effect."""
        self._waiting.append(effect)

    def run(self, new: Iterable[E] = ()) -> bool:
        """Perform the queued effects and then the ``new`` ones, and return True.

        A call from inside an effect only queues them and returns False. The outer call then performs them.
        """
        self._waiting.extend(new)
        if self._running:
            return False
        self._running = True
        try:
            while self._waiting:
                self._perform_one(self._waiting.popleft())
        finally:
            self._running = False
        return True

    def clear(self) -> None:
        """Drop the effects that wait."""
        self._waiting.clear()


MIN_SLEEP: Final = 1e-6
"""The shortest sleep of a `WakeupTimer` in seconds. Rounding errors between two clocks could otherwise make it loop."""


class WakeupTimer:
    """Calls a function whenever a state machine has work that is due.

    A state machine does no I/O and has no clock: it returns the time of its next work. One task per timer sleeps until then.
    After each input to the state machine, call `wake`, because the next work may be due earlier.

    Parameters:
        now: the clock of the state machine; it may drift from the clock of the scheduler.
        due: returns the time of the next work on that clock; infinity if there is none.
        do: does all work that is due. An exception ends `run`.

    Attributes:
        due_at: the time of the next work. If it is long past, the process was paused, or other tasks have kept the task of
            this timer from running.
    """

    def __init__(self, now: Callable[[], float], due: Callable[[], float], do: Callable[[], object]) -> None:
        self._now = now
        self._due = due
        self._do = do
        self._sleep: anyio.CancelScope | None = None
        self.due_at: float = math.inf

    async def run(self) -> None:
        """Wait and call `do` until cancelled. Other tasks run between two calls."""
        while True:
            with anyio.CancelScope() as self._sleep:
                self._sleep.deadline = self._wakeup()
                await anyio.sleep_forever()
            self._do()

    def wake(self) -> None:
        """Recompute when the timer is due. If that is before the end of its current sleep, shorten the sleep."""
        if self._sleep is not None and self._sleep.deadline > current_time():  # else the task is already waking up
            wakeup = self._wakeup()
            if wakeup < self._sleep.deadline:  # only then, because setting a deadline is slow
                self._sleep.deadline = wakeup

    def _wakeup(self) -> float:
        now = self._now()
        self.due_at = max(now, self._due())
        wait = self.due_at - now
        return current_time() + (max(MIN_SLEEP, wait) if wait > 0 else 0.0)
