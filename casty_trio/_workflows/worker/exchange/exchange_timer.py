"""Decides when the worker starts its next exchange with the store.

| Trigger | Cause | The exchange starts |
| --- | --- | --- |
| ``COMMIT`` | a run waits for its commit | immediately |
| ``WORK`` | a run in the store is due | immediately |
| ``WORK`` | a hint, or room on this node | after the back-off; see `MAX_BACK_OFF` |
| ``POLL`` | `POLL_INTERVAL` has passed, or `poll_soon` | immediately |
"""

import math
from collections.abc import Sized
from contextlib import closing
from enum import Enum, auto
from typing import Final

from anyio.lowlevel import checkpoint

from casty_trio._actors.base_runtime import BaseRuntime
from casty_trio._base.event_loop import ParkingLot, current_time

POLL_INTERVAL: Final = 1.0

MAX_EXCHANGE_WAIT: Final = 0.1
"""Seconds for which other tasks wait for an exchange. A worker that hangs must not hold them up."""

BACK_OFF_FACTOR: Final = 10
MAX_BACK_OFF: Final = 0.02
"""After an exchange that has found nothing, hints wait `BACK_OFF_FACTOR` times its duration, up to this many seconds.

Otherwise, each start in a full queue would cost an exchange on each node."""


class Trigger(Enum):
    """The reason for an exchange. Each includes the work of those above it."""

    COMMIT = auto()
    WORK = auto()
    POLL = auto()


class ExchangeTimer:
    """Collects the reasons for the next exchange, and waits for it. All times are those of the event loop.

    Attributes:
        current: the trigger of the exchange that is under way; None between exchanges.
        is_woken: whether a hint has arrived since the last exchange has started.
        polls: the number of polls that have ended.
    """

    def __init__(self, runtime: BaseRuntime) -> None:
        self.current: Trigger | None = None
        self.is_woken = False
        self.polls = 0
        self._runtime = runtime
        self._poll_at = -math.inf
        self._back_off_until = -math.inf
        self._due_at = math.inf
        self._wakeup = ParkingLot()
        self._ended = ParkingLot()

    @property
    def is_searching(self) -> bool:
        """Whether an exchange that looks for work is under way, or about to start."""
        return self.current in (Trigger.WORK, Trigger.POLL) or (self.is_woken and current_time() >= self._back_off_until)

    def wake(self) -> None:
        """Start an exchange soon, because there may be work or events."""
        self.is_woken = True
        self._wakeup.unpark()

    def notify_commit(self) -> None:
        self._wakeup.unpark()

    def poll_soon(self) -> None:
        self._poll_at = -math.inf
        self.wake()

    def set_due(self, delay: float) -> None:
        """Set the seconds until the next run in the store is due."""
        self._due_at = current_time() + max(delay, 1e-6)  # never 0, so that a virtual clock advances

    def back_off(self, wasted: float) -> None:
        """Delay further hints after an empty exchange that has taken ``wasted`` seconds. 0 ends the back-off."""
        self._back_off_until = current_time() + min(BACK_OFF_FACTOR * wasted, MAX_BACK_OFF)

    async def wait(self, commits: Sized, runs: Sized) -> None:
        """Wait for a hint, a due time, or an item in ``commits``. ``runs`` are all that could commit."""
        if is_idle := not (commits or self.is_woken):
            await self._park_until(min(self._poll_at, self._due_at))
        while not commits and current_time() < (end := min(self._back_off_until, self._poll_at, self._due_at)):
            await self._park_until(end)
        if not is_idle or len(runs) > len(commits):
            await checkpoint()  # further runs may join this exchange

    def start_exchange(self) -> Trigger:
        """Use up the collected reasons. A reason that arrives during the exchange leads to another one."""
        now = current_time()
        self.current = Trigger.WORK if self.is_woken else Trigger.COMMIT
        self.is_woken = False
        if now >= self._due_at:
            self.current = Trigger.WORK
            self._due_at = math.inf  # the take returns the next due time
        if now >= self._poll_at:
            self.current = Trigger.POLL
            self._poll_at = now + POLL_INTERVAL
        return self.current

    def end_exchange(self) -> None:
        if self.current is Trigger.POLL:
            self.polls += 1
        self.current = None
        self._ended.unpark_all()

    async def wait_for_exchange(self) -> None:
        """Wait for the end of the current or the next exchange, for at most `MAX_EXCHANGE_WAIT` seconds."""
        with closing(self._runtime.call_later(MAX_EXCHANGE_WAIT, self._ended.unpark_all)):
            await self._ended.park()

    async def _park_until(self, time: float) -> None:
        with closing(self._runtime.call_later(max(0.0, time - current_time()), self.wake)):
            await self._wakeup.park()
