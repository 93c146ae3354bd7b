"""The timers of an actor, with the rules for durable actors.

A timer sends a message to its actor. It has a name that is unique in the actor, and ends when the actor ends or restarts.
"""

from __future__ import annotations

import math
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Self

import msgspec
from msgspec.structs import replace

from casty_trio._base.held_calls import HeldTimer, held_calls, held_timer, hold
from casty_trio._base.interfaces.context import Timers
from casty_trio._base.validation import check_seconds, refuse

if TYPE_CHECKING:
    from casty_trio._actors.cell import ActorCell


class DelayUntil(float):
    """A timer's delay in seconds that also remembers the point in time at which it ends.

    The timers of a durable actor start after the commit. A plain delay counts from then, but this one keeps its end.

    Parameters:
        end: the point in time, in seconds since 1970. One in the past counts as ``now``.
        now: the current time.
    """

    __slots__ = ("end",)
    end: float

    def __new__(cls, end: float, now: float) -> Self:
        delay = super().__new__(cls, max(0.0, end - now))
        delay.end = max(end, now)
        return delay


def seconds_until(what: str, when: float | timedelta | datetime, now: float) -> float:
    """Check a delay or a point in time, and return the seconds until then.

    ``now`` is in seconds since 1970. ``what`` names the argument in the `SettingsError` for an invalid value.
    """
    if isinstance(when, datetime):
        if when.utcoffset() is None:
            refuse(what, when, "a datetime with a time zone, such as datetime.now(UTC)")
        return DelayUntil(when.timestamp(), now)
    seconds = when.total_seconds() if isinstance(when, timedelta) else when
    check_seconds(what, seconds, finite=True)
    return seconds


class Timer(msgspec.Struct, eq=False):
    """A running timer. When it fires, it is itself the item in the mailbox."""

    _cell: ActorCell[Any]
    name: str
    deadline: float
    message: Any
    interval: float | None
    closed: bool = False
    queued: bool = False

    def close(self) -> None:
        """Cancel the timer. The heap of deadlines may keep it for a while, so it drops its actor and message."""
        if not self.closed:
            self.closed = True
            del self._cell, self.message

    def expire(self) -> None:
        """Fire the timer: put it into the actor's mailbox. A periodic timer also schedules its next firing.

        If the timer still waits in the mailbox from its last firing, it is not added again.
        """
        if self.closed or self._cell.ended:
            return  # the actor can have ended before the start of the timer, if a background task has kept the context
        if not self.queued:
            self.queued = True
            if not self._cell.holds(self):
                self.deliver()
        if self.interval is not None:
            # Computed from the last deadline, so that the timer does not drift. Missed messages are not sent later.
            late = self._cell.runtime.clock() - self.deadline
            self.deadline += self.interval * (1 + late // self.interval)
            self._cell.runtime.watch_deadline(self)

    def deliver(self) -> None:
        if not self.closed:
            self._cell.ref.put(self)


class ActorTimers[M](Timers[M]):
    """The timers of one actor, by name; ``ctx.timers``.

    If a durable handler starts or cancels a timer, that takes effect only after the handler has returned. Its new timers
    start to count after the commit.
    """

    __slots__ = ("_cell", "_running")

    def __init__(self, cell: ActorCell[Any]) -> None:
        self._cell = cell
        self._running: dict[str, Timer] = {}

    def cancel(self, name: str) -> bool:
        if held_calls() is not None:
            was_active = self.is_active(name)
            hold(self.cancel, name, kind=HeldTimer)
            return was_active
        timer = self._running.pop(name, None)
        if timer is not None:
            timer.close()
        return timer is not None

    def is_active(self, name: str) -> bool:
        call = held_timer(name)
        if call is not None:
            return call.is_start

        # A durable actor also has the stored timers of an earlier instance.
        return name in self._running or self._cell.body.has_timer(name)

    @property
    def running(self) -> list[Timer]:
        return list(self._running.values())

    def skip_time(self, seconds: float) -> None:
        """Make all timers fire ``seconds`` earlier. Only for tests."""
        for timer in self.running:
            self._running[timer.name] = earlier = replace(timer, deadline=timer.deadline - seconds, queued=False)
            timer.close()
            self._cell.runtime.watch_deadline(earlier)

    def cancel_all(self) -> None:
        """Cancel all timers of the actor."""
        for timer in self._running.values():
            timer.close()
        self._running.clear()

    def fired(self, timer: Timer) -> None:
        """Mark a timer's message as taken from the mailbox, and remove the timer unless it is periodic."""
        timer.queued = False
        if timer.interval is None and self._running.get(timer.name) is timer:
            del self._running[timer.name]

    def restore(self, name: str, delay: float, reminder: M) -> None:
        """Start the in-memory timer for a timer that was loaded from the store, unless one with this name is running.

        After ``delay`` seconds the actor gets ``reminder``, which makes it read the timer's real message from the store.
        """
        if name not in self._running:
            self._start(name, delay, reminder, None)

    def reserve(self, name: str, message: M, interval: float | None) -> Timer:
        """Register the timer of a durable handler without starting it. `start_reserved` starts it after the commit.

        It replaces a timer of the same name. ``interval`` is None for a timer that fires once.
        """
        self.cancel(name)
        timer = self._running[name] = Timer(self._cell, name, math.inf, message, interval)
        return timer

    def start_reserved(self, timer: Timer, delay: float) -> None:
        """Start a timer that has waited for its handler's commit, unless it was cancelled or replaced meanwhile."""
        if isinstance(delay, DelayUntil):
            delay = max(0.0, delay.end - self._cell.runtime.env.wall_time())
        if not timer.closed:
            self._start(timer.name, delay, timer.message, timer.interval)

    def _start(self, name: str, delay: float, message: M, interval: float | None) -> None:
        runtime = self._cell.runtime
        runtime.check_thread()
        if runtime.tracer is not None:
            message = runtime.tracer.carry(message, delay, is_periodic=interval is not None)
        if not hold(self._start, name, delay, message, interval, kind=HeldTimer):
            self.cancel(name)
            timer = self._running[name] = Timer(self._cell, name, runtime.clock() + delay, message, interval)
            runtime.watch_deadline(timer)
