"""The timers of an actor, with the rules for durable actors."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypeVar, cast

from casty_trio.actors.mailbox import MESSAGES_WAITING
from casty_trio.held_calls import HeldTimer, held_calls, held_timer, hold
from casty_trio.model.deadlines import NamedTimers, TimedActor, Timer

M = TypeVar("M")


class ActorTimers(NamedTimers[M]):
    """The timers of one actor; ``ctx.timers``.

    Calls of a durable handler are held until it has returned. Its new timers begin to run after the commit; see `reserve`.
    """

    __slots__ = ("_is_stored",)

    def __init__(self, cell: TimedActor, is_stored: Callable[[str], bool]) -> None:
        super().__init__(cell)
        self._is_stored = is_stored  # a durable actor also has the stored timers of an earlier instance

    def cancel(self, name: str) -> bool:
        if held_calls() is None:
            return super().cancel(name)
        was_active = self.is_active(name)
        hold(self.cancel, name, kind=HeldTimer)
        return was_active

    def is_active(self, name: str) -> bool:
        call = held_timer(name)
        if call is not None:
            return call.is_start
        return super().is_active(name) or self._is_stored(name)

    def restore(self, name: str, delay: float) -> None:
        """Wait for a timer whose message is in the store."""
        if name not in self._running:
            self._start(name, delay, cast("M", MESSAGES_WAITING), None)

    def reserve(self, name: str, message: M, interval: float | None) -> Timer:
        """Add a timer that does not run before `start_reserved`."""
        self.cancel(name)
        timer = self._running[name] = Timer(self._cell, name, math.inf, message, interval)
        return timer

    def start_reserved(self, timer: Timer, delay: float) -> None:
        """Start a timer, unless it was cancelled or replaced since `reserve`."""
        if not timer.closed:
            self._start(timer.name, delay, timer.message, timer.interval)

    def _start(self, name: str, delay: float, message: M, interval: float | None) -> None:
        self._cell.runtime.check_thread()
        if not hold(self._start, name, delay, message, interval, kind=HeldTimer):
            super()._start(name, delay, message, interval)
