"""Watches actors that do not keep up: logs slow handlers and growing mailboxes, and enforces the time limit of handlers.

Only handlers that await something are watched here. A plain function that takes long blocks the event loop, and the
`Watchdog` reports it. So plain handlers cost nothing. The others cost one entry in a dict.

There is no periodic task. One deadline serves all handlers, and a handler causes only a few warnings. So a virtual clock
comes to rest even if a handler never ends.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from casty_trio._base.deadlines import Expiring, ScheduledCall
from casty_trio._base.event_loop import current_time
from casty_trio._base.logs import Log, RepeatLog, family_of

if TYPE_CHECKING:
    from casty_trio._actors.cell import ActorCell

WARNING_STEPS: Final = (1, 10, 100, 1_000)
"""The durations after which a handler is logged, as multiples of `ActorSettings.slow_after`."""

LONG_QUEUE: Final = 1_000
"""The number of waiting messages from which a mailbox is logged if it does not shrink."""


class SlowActors:
    """Logs the slow async handlers and growing mailboxes of one system, and cancels handlers at their time limit."""

    def __init__(
        self, slow_after: float, watch_deadline: Callable[[Expiring], None], log: Log, repeat_log: RepeatLog
    ) -> None:
        self._slow_after = slow_after
        self._watch_deadline = watch_deadline
        self._log = log
        self._repeat_log = repeat_log
        self._started_at: dict[ActorCell[Any], float] = {}
        self._limits: dict[ActorCell[Any], ScheduledCall] = {}
        self._long_queues: set[ActorCell[Any]] = set()
        self._checked_at = -math.inf
        self._next_check = ScheduledCall(math.inf, self._check_handlers)

    # --- Handlers -----------------------------------------------------------------------------------------------------

    def start_handler(self, cell: ActorCell[Any], now: float, timeout: float) -> None:
        """Start to time an actor's handler, in order to log it if it is slow, and cancel it after ``timeout`` seconds."""
        self._started_at[cell] = now
        if now + self._slow_after < self._next_check.deadline:
            self._check_at(now + self._slow_after)
        if timeout < math.inf:
            self._limits[cell] = limit = ScheduledCall(now + timeout, partial(cell.time_out, timeout))
            self._watch_deadline(limit)

    def end_handler(self, cell: ActorCell[Any]) -> None:
        """Stop timing an actor's handler, and cancel its time limit."""
        self._started_at.pop(cell, None)
        if cell in self._limits:
            self._limits.pop(cell).close()

    @property
    def handlers(self) -> Mapping[ActorCell[Any], float]:
        """The actors that await a handler, each with the time of its start. The oldest comes first."""
        return self._started_at

    def handler_started_at(self, cell: ActorCell[Any]) -> float | None:
        """The start of the handler that an actor awaits, in scheduler time; None if it awaits none."""
        return self._started_at.get(cell)

    def _check_at(self, deadline: float) -> None:
        self._next_check.close()
        self._next_check = ScheduledCall(deadline, self._check_handlers)
        self._watch_deadline(self._next_check)

    def _check_handlers(self) -> None:
        """Warn about each handler whose running time has just passed 1, 10, 100 or 1 000 times ``slow_after``."""
        before = self._checked_at
        now = current_time()
        self._checked_at = now
        next_due = math.inf
        for cell, started_at in list(self._started_at.items()):
            slow_after = max(self._slow_after, cell.body.expected_duration)
            times = (started_at + step * slow_after for step in WARNING_STEPS)
            due = next((time for time in times if time > before), math.inf)
            if due <= now:
                self._warn(cell, "slow handlers", f"has been handling one message for {now - started_at:.0f} s")
                due = next((time for time in times if time > now), math.inf)
            next_due = min(next_due, due)
        self._check_at(max(next_due, now + self._slow_after / 10))  # not more often: a check looks at all handlers

    # --- Mailboxes ----------------------------------------------------------------------------------------------------

    def watch_queue(self, cell: ActorCell[Any]) -> None:
        """Schedule a check of the actor's mailbox if it has at least `LONG_QUEUE` messages.

        The check comes after ``ActorSettings.slow_after`` seconds. It logs the mailbox if that has not become shorter.
        """
        if cell.queued >= LONG_QUEUE and cell not in self._long_queues and self._slow_after < math.inf:
            self._long_queues.add(cell)
            check = partial(self._check_queue, cell, cell.queued)
            self._watch_deadline(ScheduledCall(current_time() + self._slow_after, check))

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

    def log_refusal(self, cell: ActorCell[Any]) -> None:
        """Log that an actor refuses asks or awaited calls, at most once a minute."""
        if self._repeat_log.allows(f"refusals of {family_of(cell.path)}", once_for=cell.path):
            self._log.warning("%s refuses calls, because it is overloaded: its callers get MailboxFullError", cell.path)

    def _warn(self, cell: ActorCell[Any], topic: str, problem: str) -> None:
        path = cell.path
        if self._repeat_log.allows(f"{topic} of {family_of(path)}", once_for=path):
            place = f" ({wait})" if (wait := cell.describe_wait()) else ""
            self._log.warning("%s %s%s: %d messages wait", path, problem, place, cell.queued)
