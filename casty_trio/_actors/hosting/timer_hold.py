"""Holds the timers in and below an entity or a singleton that waits for a planned stop.

A timer that polls starts new work before its last work has ended, so the actor would never come to rest. But other work
may need a timer, such as a heartbeat that renews its lock. So a due timer waits only while all open work is *timer work*:
the handler of a timer that has fired during the wait, and each message, task and child that this handler causes, directly
or not. An open ask or a stash may wait for any timer, so then all timers fire.

The start time of a task would be simpler to compare than its cause. But a job that passes from one child to the next would
then lose its heartbeat.

The first timer that is due during the wait creates the `TimerHold`. An actor without timers pays nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from casty_trio._actors.actor_task import ActorTask, inherited_task
from casty_trio._actors.children import BackgroundTask
from casty_trio._actors.hosting.open_work import is_open, open_asks, open_stash, started_tasks, with_descendants
from casty_trio._actors.mailbox.observers import DrainObserver
from casty_trio._actors.timers import Timer

if TYPE_CHECKING:
    from casty_trio._actors.cell import ActorCell
    from casty_trio._actors.reply_slot import ReplySlot

MAX_HOLD: Final = 10.0
"""Seconds after which timer work counts as other work. It may wait for another timer, and would then never end."""


class TimerHold:
    """Finds out whether the work of an entity or a singleton needs its timers, and keeps the timers that have to wait.

    Parameters:
        cell: the entity or singleton.

    Attributes:
        needs_timers: whether the last `review` has found an open ask, a stash, or other work than timer work.
    """

    def __init__(self, cell: ActorCell[Any]) -> None:
        self.needs_timers: bool = True
        self._cell = cell
        self._held_since = 0.0
        self._held: list[Timer] = []
        self._actors: dict[object, TimerWork] = {}
        for each in with_descendants(cell):
            self.follow(each, is_timer_work=False)
        self.review()

    def follow(self, cell: ActorCell[Any], *, is_timer_work: bool) -> None:
        """Mark the work of an actor from now on. ``is_timer_work`` is the mark of the code that it runs now."""
        if cell.mailbox.drain is None:  # otherwise, its system drains, which tells timer work apart, too
            self._actors[cell] = TimerWork(cell, self, is_current=is_timer_work)

    def is_timer_work(self, task: ActorTask | None) -> bool:
        actor = None if task is None else self._actors.get(task.cell)
        if task is None or actor is None:
            return False
        return actor.is_current if task.background is None else task.background in actor.tasks

    def review(self) -> None:
        """Update `needs_timers`. This visits each actor, so it is not done for each timer."""
        observers = (cell.mailbox.drain for cell in with_descendants(self._cell))
        self.needs_timers = any(each is None or each.needs_timers() for each in observers)

    @property
    def is_overdue(self) -> bool:
        """Whether a timer has waited for `MAX_HOLD` seconds."""
        return bool(self._held) and self._cell.runtime.clock() >= self._held_since + MAX_HOLD

    def add(self, timer: Timer) -> None:
        if not self._held:
            self._held_since = self._cell.runtime.clock()
        self._held.append(timer)

    def release_timers(self) -> None:
        """Put the held timers into their mailboxes."""
        held, self._held = self._held, []
        for timer in held:
            timer.deliver()

    def end(self) -> None:
        """Stop following the actors, and let their timers fire again."""
        for actor in self._actors.values():
            actor.detach()
        self._actors.clear()
        self.release_timers()


class TimerWork(DrainObserver):
    """Marks the messages and tasks of one actor that are timer work.

    Attributes:
        is_current: whether the message that the actor has taken last is timer work.
        tasks: its background tasks that are timer work.
    """

    def __init__(self, cell: ActorCell[Any], hold: TimerHold, *, is_current: bool) -> None:
        self.is_current: bool = is_current
        self.tasks: set[object] = set()
        self._cell = cell
        self._hold = hold
        self._queue = deque(type(item) is Timer for item in cell.mailbox.items)  # a mark for each item of the mailbox
        cell.mailbox.report_work(self)

    def needs_timers(self) -> bool:
        cell = self._cell
        # The queue and the stash of the entity itself move with it, or come before its timers anyway.
        is_below = not cell.policy.is_hosted
        return (
            (cell.handles_message and not self.is_current)
            or (is_below and (not all(self._queue) or any(True for _ in open_stash(cell))))
            or any(task not in self.tasks and is_open(cell, task) for task in started_tasks(cell))
            or any(map(self._may_wait_for_timer, open_asks(cell)))
        )

    def _may_wait_for_timer(self, slot: ReplySlot) -> bool:
        """False for an ask of timer work while this actor runs a task for such work, which will probably reply."""
        is_working = any(task in self.tasks for task in started_tasks(self._cell))
        return not (is_working and self._hold.is_timer_work(getattr(slot, "asker", None)))

    def detach(self) -> None:
        if self._cell.mailbox.drain is self:
            self._cell.mailbox.report_work(None)

    def on_queued(self, item: object) -> None:
        self._queue.append(type(item) is Timer or self._hold.is_timer_work(inherited_task()))

    def on_returned(self, items: Sequence[object]) -> None:
        self._queue.extendleft(type(item) is Timer for item in reversed(items))

    def on_removed(self, index: int) -> None:
        del self._queue[index]

    def on_taken(self) -> None:
        self.is_current = self._queue.popleft()

    def on_started(self, work: Any) -> None:
        """Mark a new background task or child."""
        is_timer_work = self._hold.is_timer_work(inherited_task())
        if not isinstance(work, BackgroundTask):
            self._hold.follow(work, is_timer_work=is_timer_work)
        elif is_timer_work:
            self.tasks.add(work)

    @contextmanager
    def sending_for(self, sender: ActorTask | None) -> Generator[None]:
        yield
        if not self._cell.mailbox.is_closed:  # otherwise, the message was dropped
            self._queue[-1] = self._hold.is_timer_work(sender)
