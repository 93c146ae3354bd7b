"""Watches actors that do not keep up: logs slow handlers and growing mailboxes, and enforces the time limit of handlers.

Only handlers that await something are watched here. A plain function that takes long blocks the event loop, and the
`Watchdog` reports it. So plain handlers cost nothing, also in the task of an asker. The others cost one entry in a dict.

There is no periodic task. One deadline serves all handlers, and a handler causes only a few warnings. So a virtual clock
comes to rest even if a handler never ends.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from casty_trio.actors.watchdog import waiting_place
from casty_trio.errors import HandlerTimeoutError
from casty_trio.logs import family_of
from casty_trio.model.deadlines import ScheduledCall

if TYPE_CHECKING:
    from casty_trio.actors.cell import ActorCell
    from casty_trio.actors.interfaces import RuntimeView

WARNING_STEPS: Final = (1, 10, 100, 1_000)
"""The durations after which a handler is logged, as multiples of `ActorSettings.slow_after`."""

LONG_QUEUE: Final = 1_000
"""The number of waiting messages from which a mailbox is logged if it does not shrink."""


class SlowActors:
    """The running handlers and the long mailboxes of one system."""

    def __init__(self, runtime: RuntimeView) -> None:
        self._runtime = runtime
        self._slow_after = runtime.settings.slow_after
        self._began: dict[ActorCell[Any], float] = {}
        self._limits: dict[ActorCell[Any], ScheduledCall] = {}
        self._long_queues: set[ActorCell[Any]] = set()
        self._checked_at = -math.inf
        self._next_check = ScheduledCall(math.inf, self._check_handlers)

    # --- Handlers -----------------------------------------------------------------------------------------------------

    def begin_handler(self, cell: ActorCell[Any], timeout: float) -> None:
        """The actor awaits the result of a handler. After ``timeout`` seconds, the handler is cancelled."""
        self._began[cell] = now = self._runtime.clock()
        if now + self._slow_after < self._next_check.deadline:
            self._check_at(now + self._slow_after)
        if timeout < math.inf:
            self._limits[cell] = limit = ScheduledCall(now + timeout, partial(_time_out, cell, timeout))
            self._runtime.watch_deadline(limit)

    def end_handler(self, cell: ActorCell[Any]) -> None:
        """The handler has ended, or the actor waits for something that is no handler."""
        self._began.pop(cell, None)
        if cell in self._limits:
            self._limits.pop(cell).close()

    @property
    def handlers(self) -> Mapping[ActorCell[Any], float]:
        """The actors that await a handler, each with the time of its start. The oldest comes first."""
        return self._began

    def handler_began(self, cell: ActorCell[Any]) -> float | None:
        """The start of the handler that an actor awaits, in scheduler time; None if it awaits none."""
        return self._began.get(cell)

    def _check_at(self, deadline: float) -> None:
        self._next_check.close()
        self._next_check = ScheduledCall(deadline, self._check_handlers)
        self._runtime.watch_deadline(self._next_check)

    def _check_handlers(self) -> None:
        """Log the handlers that have reached one of the `WARNING_STEPS` since the last check."""
        before, now = self._checked_at, self._runtime.clock()
        self._checked_at, next_due = now, math.inf
        for cell, began in list(self._began.items()):
            slow_after = self._slow_after_of(cell)
            times = (began + step * slow_after for step in WARNING_STEPS)
            due = next((time for time in times if time > before), math.inf)
            if due <= now:
                self._warn(cell, "slow handlers", f"has been handling one message for {now - began:.0f} s")
                due = next((time for time in times if time > now), math.inf)
            next_due = min(next_due, due)
        self._check_at(max(next_due, now + self._slow_after / 10))  # not more often: a check looks at all handlers

    def _slow_after_of(self, cell: ActorCell[Any]) -> float:
        """The time limit of a method shows how long it is expected to take, so it may use half of that without a warning."""
        runner = None if cell.extras.durable is None else cell.extras.durable.runner
        if runner is None or runner.time_limit == math.inf:
            return self._slow_after
        return max(self._slow_after, runner.time_limit / 2)

    # --- Mailboxes ----------------------------------------------------------------------------------------------------

    def watch_queue(self, cell: ActorCell[Any]) -> None:
        """If the mailbox is long, log it after `ActorSettings.slow_after` seconds, unless it is shorter then."""
        if cell.queued >= LONG_QUEUE and cell not in self._long_queues and self._slow_after < math.inf:
            self._long_queues.add(cell)
            check = partial(self._check_queue, cell, cell.queued)
            self._runtime.watch_deadline(ScheduledCall(self._runtime.clock() + self._slow_after, check))

    def _check_queue(self, cell: ActorCell[Any], queued_before: int) -> None:
        self._long_queues.remove(cell)
        if cell.queued >= queued_before:
            self.log_long_queue(cell)

    def log_long_queue(self, cell: ActorCell[Any]) -> None:
        """Log that the mailbox of an actor grows."""
        self._warn(cell, "growing mailboxes", "does not keep up with its mailbox")

    def log_full_queue(self, cell: ActorCell[Any]) -> None:
        """Log that the mailbox of an actor drops messages."""
        self._warn(cell, "full mailboxes", "drops messages, because its mailbox is full")

    def _warn(self, cell: ActorCell[Any], topic: str, problem: str) -> None:
        path = cell.path
        if self._runtime.repeat_log.allows(f"{topic} of {family_of(path)}", once_for=path):
            task = cell.task if cell.busy_since is not None else None
            method = "" if cell.present.message is None else cell.ref.method_of(cell.present.message)
            place = f" ({f'{method} {waiting_place(task)}'.lstrip()})" if task is not None else ""
            self._runtime.log.warning("%s %s%s: %d messages wait", path, problem, place, cell.queued)


def _time_out(cell: ActorCell[Any], timeout: float) -> None:
    """Cancel a handler that has used up its time. The actor then fails."""
    if cell.task is not None and cell.extras.durable is None:  # a durable actor waits only for its store
        text = f"the handler of {cell.path} took more than handler_timeout={timeout:g} s ({waiting_place(cell.task)})"
        cell.supervision.time_out(HandlerTimeoutError(text))
