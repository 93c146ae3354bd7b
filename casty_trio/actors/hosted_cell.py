"""Actors that run on one node of the cluster only: entities and singletons.

**While it is unconfirmed whether their node is a member**, they wait: if it was removed, other nodes have started them.

**Before a planned stop**, because they are passivated or move, they handle their mailbox and finish their open work. That is

- an ask that the actor has received and not answered yet, as long as the asker waits for the reply,
- a background task that it has started because of a message (`BackgroundTask.patience`),
- a message that one of its children handles or has in its mailbox, and
- a change of its state that is not stored yet.

A `StopAfterQueue` behind the messages in the mailbox starts the stop. If there is open work when its turn comes, the actor
continues and handles the results of that work. Nothing reports the end of open work, so the actor checks again after another
eighth of the time that it has waited, and at least once a second.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol

import anyio

from casty_trio.actors.actor_task import ActorTask, running_task
from casty_trio.actors.cell import SLOW_PATH_TYPES, ActorCell, NextAction, NextStep
from casty_trio.actors.deferred_messages import DeferredMessages
from casty_trio.actors.mailbox import UNCOUNTED, PipedResult, StopAfterQueue
from casty_trio.actors.refs import AdaptedMessage, AskedMessage, ReplySlot
from casty_trio.errors import ActorStoppedError
from casty_trio.event_loop import current_time
from casty_trio.model.behavior import STOPPED
from casty_trio.model.deadlines import DeadlineHeap, ScheduledCall

if TYPE_CHECKING:
    from casty_trio.actors.supervision import Children

FIRST_LOOK: Final = 0.02
"""The shortest time after which open work is looked at again, in seconds."""

DOWNED_GRACE: Final = 1.0
"""Seconds for the current message of an actor whose node was declared down, or has lost the lease of the singleton. Other
members wait longer than that before they start the actor."""


class MembershipStatusView(Protocol):
    """Tells a `HostedCell` whether it may run."""

    def is_unconfirmed(self) -> bool:
        """Whether it has to wait."""
        ...

    async def wait_confirmed(self) -> None:
        """Wait until it may run, or has to stop."""
        ...


class HostedCell(ActorCell[Any]):
    """An entity or a singleton.

    It neither starts nor handles a message while the membership of its host is unconfirmed. Its messages stay queued.
    It checks this before each message, because the last handler may have blocked the node.

    Attributes:
        host: tells whether it may run.
        open_asks: the asks that it has received and not answered in their handler, by the time of their arrival; None before
            the first.
        told_to_stop: whether its system has decided that it stops. Then the asks that are still open fail at its end. An
            actor that stops by itself may have passed their reply refs on.
        planned_stop: the item in its mailbox that begins a planned stop, if there is one.
        deferred: the messages that it does not handle while its shard is about to move; None at other times.
    """

    __slots__ = ("deferred", "host", "open_asks", "planned_stop", "told_to_stop")
    handled: int
    slot: ReplySlot | None
    host: MembershipStatusView
    stops_escalation: ClassVar[bool] = True
    has_next_instance: ClassVar[bool] = True

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._checks_each_item = True
        self.open_asks: DeadlineHeap[ReplySlot] | None = None
        self.told_to_stop: bool = False
        self.planned_stop: StopAfterQueue | None = None
        self.deferred: DeferredMessages | None = None

    @property
    def has_started(self) -> bool:
        """Whether it has its first behaviour, and does not restart."""
        return self._handler is not None

    @property
    def is_working(self) -> bool:
        """Whether a handler is running, or there is open work. Queued and stashed messages do not count."""
        return self.handles_message or HostedCell.has_open_work(self)

    @property
    def handler_began(self) -> float:
        """Since when it has been busy with handlers, in scheduler time; infinity if no handler is running."""
        return self.busy_since if self.busy_since is not None and self.has_started else math.inf

    @property
    def work_began(self) -> float:
        """The start of its oldest open work, in scheduler time; infinity if there is none.

        Asks do not count while it stores a change, because their replies may only wait for the commit.
        """
        asks = self.open_asks if self.has_open_asks and not self.is_storing else None
        began = [] if asks is None else [asks.earliest]
        if self.children is not None:
            began += [task.began for task in self.children.open_work()]
            began += [cell.busy_since for cell in self.children.descendants() if cell.busy_since and cell.handles_message]
        return min(began, default=math.inf)

    @property
    def got_stop_message(self) -> bool:
        """Whether it has come to its stop message, and is about to end."""
        return self.planned_stop is not None and self.planned_stop.end_limit is not None

    @property
    def handles_stop_message(self) -> bool:
        """Whether the actor is handling its stop message now."""
        request = self.planned_stop
        return request is not None and request.end_limit is not None and self._current is request.message

    @property
    def waits_for_work(self) -> bool:
        """Whether it has handled its queued messages, and continues only until its open work is done."""
        return self.planned_stop is not None and self.planned_stop.next_look is not None

    @property
    def has_to_stop(self) -> bool:
        """Whether its end is certain: its stop cannot be cancelled, and it is not restarted if it fails."""
        return self._stop_requested or self.got_stop_message

    @property
    def has_open_asks(self) -> bool:
        """Whether there are asks that it has not answered yet."""
        return self.open_asks is not None and any(True for _ in self.open_asks)

    def has_open_work(self, waited: float = 0.0) -> bool:
        """Whether a planned stop that has waited for so many seconds still has to wait."""
        if self.has_open_asks or self.is_storing:
            return True
        if self.children is None:
            return False
        waits_for_children = waited < self.runtime.all_settings.entities.stop_timeout
        return bool(self.children.open_work(waited)) or (waits_for_children and self.has_busy_children)

    @property
    def has_busy_children(self) -> bool:
        """Whether an actor below it handles a message, or has one in its mailbox."""
        if self.children is None:
            return False
        return any(cell.mailbox.items or cell.handles_message for cell in self.children.descendants())

    @property
    def needs_messages(self) -> bool:
        """Whether no background task runs for the asks that are open: the actor may need a message to answer them."""
        return self.has_open_asks and not (self.children is not None and self.children.open_work())

    @property
    def blocks_sender(self) -> bool:
        """Whether a sender waits for room in its mailbox, and the move of a shard waits for this sender."""
        return False

    @property
    def working_tasks(self) -> list[ActorTask | None]:
        """The tasks that do open work: background tasks, and the actors below this one."""
        if self.children is None:
            return []
        background = [task.task for task in self.children.open_work()]
        return [*background, *(cell.task for cell in self.children.descendants())]

    @property
    def runs_current_task(self) -> bool:
        """Whether the caller does open work: what it sends to the actor is a result."""
        return self.children is not None and self.children.does_open_work(running_task())

    def take_result(self, message: object) -> None:
        """Queue a message that its open work has sent. It is not deferred."""
        if self.deferred is None:
            self.ref.tell(message)
        else:
            self.ref.put(PipedResult(message))

    def stop_after_queue(self, message: object, timeout: float) -> None:
        """Begin a planned stop.

        Parameters:
            message: the stop message, which the actor gets in the end, instead of stopping; None without one.
            timeout: the seconds that the actor has to stop after its stop message.
        """
        self.planned_stop = StopAfterQueue(message, timeout)
        self.ref.put(self.planned_stop)

    def cancel_stop(self) -> bool:
        """Cancel a planned stop. Returns False if the actor has come to its stop message, or stops for another reason."""
        if self.planned_stop is None or self.has_to_stop:
            return False
        self.planned_stop = None
        return True

    def hurry_stop(self) -> None:
        """Let a planned stop begin after the current message: the actor leaves its queued messages and its open work."""
        if self.planned_stop is not None and not self.has_to_stop:
            self.leave_queued_messages()
            self.end_work()

    def end_work(self) -> None:
        """Stop waiting for open work: the actor stops, or gets its stop message, after the current message."""
        if self.planned_stop is not None:
            self.planned_stop.forced = True
            self.review_stop()

    def stop_without_store(self) -> None:
        """Stop at once: this node has lost the store. The next actor gets the messages of the unstored changes."""
        self.stop(0.0)
        if self.runtime.persistence is not None:
            self.runtime.persistence.abandon(self)

    def review_stop(self) -> None:
        """Let a planned stop that waits for open work check now whether it still has to."""
        request = self.planned_stop
        if request is not None and request.next_look is not None:
            request.next_look.closed = True
            request.next_look = None
            self.ref.put(request)

    def leave_queued_messages(self) -> None:
        """Leave the queued messages unhandled, except internal items and messages that only this actor can handle."""
        own: list[object] = []
        for item in self._take_all_messages():
            message = item.message if type(item) is AskedMessage else item
            if type(message) in UNCOUNTED or type(message) is AdaptedMessage:
                own.append(item)
            else:
                self._leave_queued(item)
        self.mailbox.put_back(own)

    def put_front(self, items: Sequence[object]) -> None:
        if self.deferred is not None:
            self.deferred.put_back()  # the new items come before these, too
        super().put_front(items)

    def _take_all_messages(self) -> Iterable[Any]:
        if self.deferred is not None:
            self.deferred.put_back(force=True)
        return super()._take_all_messages()

    def stop_by(self, stop_at: float) -> Children | None:
        self.told_to_stop = True
        return super().stop_by(stop_at)

    # --- Unconfirmed membership ---------------------------------------------------------------------------------------

    def _start(self, action: NextAction) -> Any:
        if action is NextStep.RESUME or (action is NextStep.START and not self.host.is_unconfirmed()):
            return super()._start(action)
        self._end_behavior(action)
        return self._start_when_confirmed(action)

    async def _start_when_confirmed(self, action: NextAction) -> Any:
        """Like `_prepare_start`, but wait for a confirmed host before the hooks, and again after them."""
        await self.host.wait_confirmed()
        if self._stop_requested:
            return STOPPED
        initial = await self._prepare_start(action)
        await self.host.wait_confirmed()
        return STOPPED if self._stop_requested else initial

    def answer(self, slot: ReplySlot) -> None:
        if self.host.is_unconfirmed():
            self._answer_later(slot)
        else:
            super().answer(slot)

    def _handle(self, item: Any) -> Any:
        if self.slot is not None:
            self._end_ask(self.slot)
        if self.host.is_unconfirmed() and not self._stop_requested:
            self.mailbox.put_back([item])
            return self._continue_when_confirmed()
        if self.deferred is not None and self.deferred.defers(item):
            return None
        if type(item) in SLOW_PATH_TYPES or self.mailbox.load is not None:
            return super()._handle(item)
        self.handled += 1  # the rest is the same as in `ActorCell._handle`, without a call
        self._current = item
        result = self._handler(self.context, item)
        return None if result is None else self._apply(result)

    async def _continue_when_confirmed(self) -> None:
        self._current = None  # the last message was handled
        await self._wait_untimed(self.host.wait_confirmed())
        self._batch_left = self._batch

    # --- Planned stop -------------------------------------------------------------------------------------------------

    def _handle_special(self, item: object) -> Any:
        if type(item) is StopAfterQueue:
            is_cancelled = item is not self.planned_stop
            if is_cancelled or self._has_to_wait(item):
                return None
            self.told_to_stop = True
            if item.message is not None:
                item.end_limit = ScheduledCall(current_time() + item.timeout, self._on_ignored_stop)
                self.runtime.watch_deadline(item.end_limit)
        return super()._handle_special(item)

    def _on_ignored_stop(self) -> None:
        """Stop the actor, which has not stopped by itself after its stop message."""
        self.stop(self.runtime.settings.grace)

    def _has_to_wait(self, request: StopAfterQueue) -> bool:
        if request.forced:
            return False
        if self.mailbox.items:  # the result of a task, for example
            self.ref.put(request)
            return True
        if request.waits_since is None:
            request.waits_since = current_time()
        return self._look_at_work(request)

    def _look_at_work(self, request: StopAfterQueue) -> bool:
        """Whether there is open work; then also schedule the next check."""
        assert request.waits_since is not None  # the caller has set it
        waited = current_time() - request.waits_since
        if not self.has_open_work(waited):
            return False
        look_at = current_time() + max(FIRST_LOOK, min(waited / 8, 1.0))
        request.next_look = ScheduledCall(look_at, self.review_stop)
        self.runtime.watch_deadline(request.next_look)
        return True

    def end_message(self) -> None:
        if self.slot is not None:
            self._end_ask(self.slot)
        super().end_message()

    def _take_signal(self) -> Any:
        self.end_message()
        if self.host.is_unconfirmed() and not self._stop_requested:
            return self._continue_when_confirmed()
        return super()._take_signal()

    def _end_ask(self, slot: ReplySlot) -> None:
        """The handler of an ask has returned, perhaps without a reply."""
        self.slot = None
        if not slot.closed and slot.held_by is self:  # else its message is in the stash
            if self.open_asks is None:
                self.open_asks = DeadlineHeap()
            self.open_asks.due(-math.inf)  # forget the oldest asks if they have been answered
            self.open_asks.add(self.runtime.clock(), slot)
            if slot.carrier is None:
                slot.carrier = self

    def ask_ended(self, slot: ReplySlot) -> None:
        if slot.watched:
            super().ask_ended(slot)
        if self.open_asks is not None:
            self.open_asks.due(-math.inf)  # an idle actor must not keep the connection of the last asker
        slot.carrier = None  # the heap of deadlines may keep the ask for a while: it must not keep the actor

    # --- The end ------------------------------------------------------------------------------------------------------

    async def _stop_children(self, failure: Exception | None) -> None:
        is_cancelled = anyio.current_effective_deadline() == -math.inf  # with the system, so no setting gives it more time
        if self.told_to_stop and failure is None and not is_cancelled:
            self._report_cancelled_work()
        await super()._stop_children(failure)

    def _report_cancelled_work(self) -> None:
        """Log and count the work that ends unfinished, because the actor has to stop."""
        tasks = [] if self.children is None else self.children.open_work()
        counts = {
            "handlers": int(self._current is not None and self.has_started),
            "background tasks": len(tasks),
            "unanswered asks": 0 if self.open_asks is None else self.open_asks.open,
        }
        if any(counts.values()):
            work = ", ".join(f"{name}: {count}" for name, count in counts.items() if count)
            self.runtime.report_cancelled_work(self.path, work, self._advice)

    @property
    def _advice(self) -> str:
        """The setting that would have given its work more time."""
        return "SingletonSettings.stop_timeout"

    def _end(self, failure: Exception | None) -> None:
        super()._end(failure)
        for slot in self.open_asks.due(math.inf) if self.told_to_stop and self.open_asks is not None else ():
            slot.fail(ActorStoppedError(f"{self.path} had to stop before it replied"))
        self.open_asks = self.deferred = None
        if self.planned_stop is not None and self.planned_stop.end_limit is not None:
            self.planned_stop.end_limit.close()
