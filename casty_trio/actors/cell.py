"""The runtime of one actor: its task, its mailbox and its present behaviour.

An actor without children is one task and one queue. `ActorCell.run` waits for messages and handles them in batches; other
tasks run between two batches. Signals (stop, restart, failures of descendants) are handled before messages. Only
`Terminated` is queued with the messages. An ask of an idle actor is handled in the asker's task; see `ActorCell.answer`.

There is no cancel scope as long as all handlers are plain functions. The first awaitable that a handler returns opens one
scope for the rest of the loop: a scope per handler would break Trio's stack of scopes if a handler opens its own.

When a handler raises, `ActorCell._supervise` lets the strategies decide. The ask of the present message fails, and the
message is not handled again. A restart keeps the mailbox; for timers, children and stash, see `ActorCell._prepare_start`.
When an actor ends, its queued and stashed messages become dead letters, and their asks fail; see `ActorCell._leave_queued`
for the exceptions.

`ActorCell._end` ends every actor. It is synchronous, so a cancellation cannot leave its state half changed.

This module creates the ref, the context and the children of an actor. Their modules need `ActorCell` only as a type.
"""

from __future__ import annotations

import inspect
import math
from collections import deque
from collections.abc import Awaitable, Iterable, Sequence
from dataclasses import InitVar, dataclass, field
from enum import Enum
from functools import partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, TypeAlias, TypeVar, cast

import anyio
import msgspec
from anyio.lowlevel import checkpoint
from outcome import Error, Outcome, Value

from casty_trio.actors.actor_task import ActorTask, running_task
from casty_trio.actors.ask import refuse_circular_ask
from casty_trio.actors.context import ActorStash, ActorTimers, Context, notify_observers, observed
from casty_trio.actors.mailbox import (
    UNCOUNTED,
    MessagesWaiting,
    PipedResult,
    StopAfterQueue,
    StoredItem,
    WakeUp,
    WatchedActorEnded,
)
from casty_trio.actors.mailbox_channel import ENDED_ASK, MailboxChannel, mailbox_for
from casty_trio.actors.refs import (
    AdaptedMessage,
    AdapterRef,
    AskedMessage,
    LastingRef,
    LocalRef,
    ReplySlot,
    WatchableRef,
    repeat_or_fail,
)
from casty_trio.actors.supervision import (
    Children,
    OverdueHandler,
    RestartOrder,
    StoredMessageFailure,
    UndecidedFailure,
    apply_strategies,
    expected_directive,
)
from casty_trio.actors.watchdog import waiting_place
from casty_trio.env import real_time
from casty_trio.errors import (
    ActorFailedError,
    ActorStoppedError,
    AskError,
    DeathPactError,
    HandlerTimeoutError,
    OutcomeUnknownError,
    StaleOwnerError,
    SystemClosedError,
    UsageError,
)
from casty_trio.event_loop import allow_ctrl_c, current_time, delay_ctrl_c
from casty_trio.failure_guards import as_failure, limit_hooks, split_failure
from casty_trio.model import events
from casty_trio.model.behavior import (
    NO_WRAPPERS,
    SAME,
    STOPPED,
    UNHANDLED,
    Blueprint,
    Durable,
    Instruction,
    Receive,
    Setup,
    check_initial_behavior,
    collect_later_wrappers,
    collect_wrappers,
    is_wrapped,
)
from casty_trio.model.behavior_runner import not_a_behavior, run_last_hooks, run_new_hooks, run_pre_restart, run_start_hooks
from casty_trio.model.context import Behavior, Mailbox
from casty_trio.model.deadlines import Timer
from casty_trio.model.failures import (
    UnstorableIdError,
    add_note,
    describe_error,
    notify_failure_observers,
    unhandled_error,
)
from casty_trio.model.restart_strategies import Directive, RestartWindow, SupervisionStrategy
from casty_trio.serialization.refs import EncodedMessage
from casty_trio.validation import check_instance

if TYPE_CHECKING:
    from casty_trio.actors.interfaces import DurableActorView, RuntimeView
    from casty_trio.actors.refs import Watcher
    from casty_trio.model.ref import ActorRef


class OptionalParts(msgspec.Struct, eq=False):
    """Timers, stash and watches of an actor; created when first used, so that idle actors take little memory.

    Attributes:
        adapter_watchers: the watchers of adapters, each with its adapter. They are notified also when the actor restarts.
        first_adapter: the lowest possible number of an adapter that was made since the last restart.
        adapters: the message adapters that other nodes can reach, by number.
        next_high_water: the number of queued messages that causes the next `MailboxHighWater`; 0 before the first.
        backoff: the scope of the delay before a restart. Exists from the decision to restart until the end of the delay.
        durable: stores the changes of the actor; None if it is not durable.
        restart_windows: the restart counters of strategies that count the restarts of each actor separately.
        stash: the stashed messages.
        stopped: set when the actor has ended; None if no task waits for it.
        timers: the running timers.
        watchers: the actors, asks and nodes that are notified when the actor ends.
        watching: the watched actors, each with the ref that the program passed to `watch`. A notice about any other actor
            is outdated and ignored.
        instances: the watched actors behind each `LastingRef` that the program passed to `watch`.
    """

    stash: ActorStash[Any]
    timers: ActorTimers[Any]
    adapter_watchers: dict[tuple[Watcher, ActorRef[Any]], None] = {}
    first_adapter: int = 0
    adapters: dict[int, AdapterRef[Any]] = {}
    next_high_water: int = 0
    backoff: anyio.CancelScope | None = None
    durable: DurableActorView | None = None
    restart_windows: dict[SupervisionStrategy, RestartWindow] = {}
    stopped: anyio.Event | None = None
    watchers: dict[Watcher, None] = {}
    watching: dict[ActorRef[Any], ActorRef[Any]] = {}
    instances: dict[LastingRef[Any], dict[ActorRef[Any], None]] = {}

    def begin_watch(self, instance: ActorRef[Any], ref: ActorRef[Any]) -> None:
        """Add a watched actor, and the ref that the program passed to `watch`."""
        self.watching[instance] = ref
        if isinstance(ref, LastingRef):
            self.instances.setdefault(ref, {})[instance] = None

    def end_watch(self, instance: ActorRef[Any]) -> ActorRef[Any] | None:
        """Remove a watched actor. Returns the ref that the program passed to `watch`, or None if it was not watched."""
        ref = self.watching.pop(instance, None)
        if isinstance(ref, LastingRef):
            del self.instances[ref][instance]
            if not self.instances[ref]:
                del self.instances[ref]
        return ref

    def end_adapters(self, failure: Exception | None, *, since: int = 0, before: float = math.inf) -> None:
        """Notify the watchers of the adapters with numbers from ``since`` to below ``before``; by default, of all."""
        for watcher, adapter in [each for each in self.adapter_watchers if since <= each[1].address.incarnation < before]:
            self.adapter_watchers.pop((watcher, adapter), None)
            watcher.on_actor_ended(adapter, failure)

    def stop(self) -> None:
        """Stop the timers and the delay before a restart."""
        self.timers.cancel_all()
        if self.backoff is not None:
            self.backoff.cancel()


M = TypeVar("M")


class NextStep(Enum):
    """The next step of an actor's loop, if it does not restart."""

    START = "begin with the first behaviour"
    RESUME = "continue with the present behaviour after a failure"
    END = "stop"
    RAISE = "raise the exception again, because the task is cancelled or the process ends"


Pending: TypeAlias = Awaitable[Any] | Instruction | None
"""The result of a step, for the loop of the actor: an awaitable, `STOPPED` if the actor has to end, or None."""
NextAction: TypeAlias = RestartOrder | NextStep

SPECIAL_TYPES: frozenset[type[object]] = UNCOUNTED | {AdaptedMessage, EncodedMessage, MessagesWaiting}
SLOW_PATH_TYPES: frozenset[type[object]] = SPECIAL_TYPES | {AskedMessage}


ENDS_CHILDREN: Final = "the actor waits for the end of its children, so it cannot answer them"
"""The reason why an ask of a child fails while its parent stops or restarts."""

FIRST_BATCH: Final = 8
"""The limit of an actor's first batch. It doubles after each full batch, up to `ActorSettings.batch`."""

LONG_BATCH: Final = 0.005
"""The duration in seconds after which a full batch was too long for the other tasks, so that the next ones are shorter."""


@dataclass(eq=False, repr=False, slots=True)
class ActorCell(Generic[M]):
    """The runtime of one actor; programs use its `LocalRef` and its `Context`.

    Attributes:
        runtime: the runtime of the system.
        parent: the `Children` object of the parent, or of the system. It contains this actor and its siblings.
        children: the actor's own children and background tasks; None before the first.
        initial: the behaviour of a start or restart.
        blueprint: the wrappers of the behaviour: strategies, hooks, services and observers.
        context: the ``ctx`` of the handlers and hooks.
        task: the task for the handlers, once it runs.
        mailbox: user messages and the items of `actors.mailbox`.
        slot: the ask whose message is being handled; None for other messages.
        ended: whether the actor has ended.
        last_failure: an `ActorFailedError` with the type of the failure that ended the actor, for watches that begin after
            its end. The original exception would keep all frames of its traceback alive.
        handled: the number of messages that the actor has handled.
        hooks_started: the number of wrappers whose `pre_start` has returned.
        own_messages: the number of messages in ``mailbox.sent`` that came from timers or from the store, not from a sender.
        busy_since: since when the actor has been busy without a pause, if a handler has awaited something; else None.
        has_next_instance: whether another instance may handle the messages that the actor leaves when it stops.
        stops_escalation: whether an escalated failure that reaches this actor never goes further, but only stops the actor.
        _batch: the largest number of messages in the next batch.
        _batch_began: when the last batch began, in scheduler time.
        _batch_left: the number of messages that the batch may still handle after an awaited result.
        _checks_each_item: whether all messages pass through `_handle`.
        _handed: the result or the exception of a handler that has run in the task of an asker, until the loop takes it.
        _handler: None until the first behaviour is applied, also during a restart.
        _current: the message that is being handled; None between batches, or if it is in the stash.
        _scope: the cancel scope around the loop, from the first awaited result on.
        _signals: `STOPPED`, `RestartOrder`s and `UndecidedFailure`s.
        _stop_at: when the running handler is cancelled; infinity until a stop is requested.
    """

    runtime: RuntimeView
    parent: Children
    name: str
    behavior: InitVar[Behavior[M]]
    bound: InitVar[Mailbox | None]
    known: InitVar[Blueprint] = NO_WRAPPERS

    initial: Behavior[Any] = field(init=False)
    blueprint: Blueprint = field(init=False)
    ref: LocalRef[M] = field(init=False)
    context: Context[M] = field(init=False)
    children: Children | None = None
    task: ActorTask | None = None
    mailbox: MailboxChannel[Any] = field(init=False)
    slot: ReplySlot | None = None
    ended: bool = False
    last_failure: Exception | None = None
    busy_since: float | None = None
    handled: int = 0
    own_messages: int = 0
    hooks_started: int = 0
    _batch: int = field(init=False)
    _batch_began: float = 0.0
    _batch_left: int = 0
    _checks_each_item: bool = field(init=False)
    _handler: Any = None
    _handed: Outcome[Pending] | None = None
    _on_signal: Any = None
    _current: object = None
    _extras: OptionalParts | None = None
    _scope: anyio.CancelScope | None = None
    _signals: deque[object] | None = None
    _stop_at: float = math.inf
    _stop_requested: bool = False

    ref_type: ClassVar[type[LocalRef[Any]]] = LocalRef
    context_type: ClassVar[type[Context[Any]]] = Context
    stops_escalation: ClassVar[bool] = False
    has_next_instance: ClassVar[bool] = False

    def __post_init__(self, behavior: Behavior[M], bound: Mailbox | None, known: Blueprint) -> None:
        self.initial, self.blueprint = collect_wrappers(behavior, known)
        check_initial_behavior(self.initial)
        check_instance("mailbox", bound, Mailbox)
        self.mailbox = self._open_mailbox(bound)
        self.ref = self.ref_type(self, self.runtime.next_incarnation())
        self._checks_each_item = self.mailbox.load is not None
        self._batch = min(FIRST_BATCH, self.runtime.settings.batch)
        self.context = self.context_type(self)

    def _open_mailbox(self, bound: Mailbox | None) -> MailboxChannel[Any]:
        return mailbox_for(bound)

    def __repr__(self) -> str:
        return f"<Cell {self.path}>"

    @property
    def path(self) -> str:
        """The path in the tree of actors, such as ``/team/worker-0``."""
        return f"{self.parent.path}/{self.name}"

    @property
    def queued(self) -> int:
        """The number of waiting messages, stashed ones included."""
        return 0 if self.ended else self.mailbox.sent - self.handled

    @property
    def stopping(self) -> bool:
        """Whether the actor stops, has ended, or waits for the end of its children before a restart."""
        return self.ended or self._stop_requested or (self.children is not None and self.children.closing)

    @property
    def waits_to_restart(self) -> bool:
        """Whether the actor ends its old instance, or waits for the back-off before a restart."""
        return self._extras is not None and self._extras.backoff is not None

    @property
    def state(self) -> str:
        """The present activity of the actor, for `ActorSystem.tree`."""
        if self.stopping:
            return "stopping"
        if self.waits_to_restart:
            return "waiting to restart"
        return "running" if self.busy_since is None else f"busy for {current_time() - self.busy_since:.1f} s"

    @property
    def handles_message(self) -> bool:
        """Whether a handler waits for something. A start, or the delay before a restart, does not count."""
        return self.busy_since is not None and self._handler is not None

    @property
    def has_to_stop(self) -> bool:
        """Whether the actor stops if it fails, whatever its strategies say."""
        return self._stop_requested

    @property
    def refusal(self) -> str:
        """The reason why an ask of the present task fails at once; empty if it may be answered."""
        if self._stop_requested and not self.ended and not self.has_next_instance:
            return "the actor is stopping"
        waits = self.children is not None and self.children.closing and self.children.contain(running_task())
        return ENDS_CHILDREN if waits else ""

    @property
    def task_patience(self) -> float:
        """For how many seconds a planned stop waits for a task of `start_soon` that is started now.

        A task that is started before the first message, in the setup, lasts as long as the actor: nothing waits for it.
        """
        return 0.0 if self._handler is None else self.runtime.all_settings.entities.stop_timeout

    @property
    def handler_timeout(self) -> float:
        """The seconds after which a handler is cancelled."""
        return math.inf

    @property
    def extras(self) -> OptionalParts:
        """Timers, stash and watches; created by the first access."""
        if self._extras is None:
            self._extras = OptionalParts(ActorStash(self), ActorTimers(self))
        return self._extras

    # --- The loop -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:  # noqa: C901, PLR0915 - one function, because each frame of an idle actor takes memory
        """Run the actor from its first behaviour to its end."""
        task = self.task = ActorTask(self, self.parent)
        action: NextAction = NextStep.START
        failure: Exception | None = None
        try:
            while True:
                try:
                    pending = STOPPED if self._stop_requested else self._start(action)
                    while pending is None:
                        pending = await self._wait()
                        if pending is None:
                            pending = self._work(self._begin_batch())
                    if pending is not STOPPED:
                        with self._open_scope() as self._scope:
                            while self._handler is None and isinstance(pending, Awaitable):
                                task.begin_step()
                                try:
                                    pending = await pending
                                finally:
                                    task.end_step()
                                pending = self._finish_start(pending, action)
                            while not isinstance(pending, Instruction):
                                if pending is None:
                                    pending = await self._wait()
                                    if pending is None:
                                        pending = self._work(self._begin_batch())
                                    if pending is not None:
                                        self.busy_since = current_time()
                                else:
                                    self.runtime.slow_actors.begin_handler(self, self.handler_timeout)
                                    task.begin_step()
                                    try:
                                        pending = await pending
                                    finally:
                                        task.end_step()
                                        self.runtime.slow_actors.end_handler(self)
                                    pending = self._continue(pending)
                        self._check_cancelled(pending)
                    break
                except BaseException as error:
                    action, failure = self._supervise(error)
                    if action is NextStep.RAISE:
                        raise
                    if action is NextStep.END:
                        break
        except BaseExceptionGroup as group:  # the handler was cancelled while a nursery in it failed
            failure, cancellations = split_failure(group)
            if failure is None:
                raise
            self._failed(failure, "and stops")
            if cancellations is not None:
                raise cancellations from None
        finally:
            try:
                task.begin_step()
                failure = await self._close(failure)
            finally:
                self._end(failure)
                task.end()
                del failure, action  # a traceback refers to this frame: leave no cycle

    @delay_ctrl_c
    async def _wait(self) -> Pending:
        """Wait for a message or a signal. If one is already there, only let other tasks run.

        Returns None, or the result of a handler that `answer` has called meanwhile.
        """
        if self.mailbox.items or self._signals:
            await self.runtime.loop.checkpoint()
            return None
        try:
            await self.mailbox.wait()
        except anyio.get_cancelled_exc_class():
            if self._handed is None:  # otherwise, the result comes first; the next wait raises again
                raise
        handed, self._handed = self._handed, None
        try:
            return None if handed is None else handed.unwrap()
        finally:
            del handed  # the traceback of its exception refers to this frame: leave no cycle

    @delay_ctrl_c
    def answer(self, slot: ReplySlot) -> None:
        """Handle the message of an ask in the asker's task, while the actor's own task waits.

        The actor's task continues only if there is more to do. It then gets the exception of the handler, or the result if
        the loop has to await it.
        """
        task = self.task
        assert task is not None  # it waits
        gate, began = self.runtime.gate, 0.0
        if gate is not None:
            if gate.time_left <= 0:
                self._answer_later(slot)
                return
            began = real_time()
        message, slot.called_with = slot.called_with, None  # leave no cycle
        mailbox = self.mailbox
        mailbox.suspend_wait()
        try:
            pending = task.call(self._handle_asked, message, slot)
        except BaseException as error:  # noqa: BLE001 - it is raised again in the actor's task, where supervision decides
            self._handed = Error(error)
            mailbox.continue_wait()
            mailbox.wake()
            return
        finally:
            if gate is not None:
                gate.charge(began)
        mailbox.continue_wait()
        if pending is not None or mailbox.items or self._signals:
            self._handed = Value(pending)
            mailbox.wake()
        else:
            self.end_message()

    def _answer_later(self, slot: ReplySlot) -> None:
        """Queue the message of an ask that `answer` must not handle now."""
        slot.held_by = self.ref
        message, slot.called_with = slot.called_with, None  # leave no cycle
        self.put_front([AskedMessage(message, slot)])

    def _check_cancelled(self, pending: Pending) -> None:
        """Check why the scope of the loop ended: the actor stops, or a signal cancelled the handler.

        Raises:
            RestartOrder: the group restarts.
            UndecidedFailure: a background task or a child has failed.
        """
        if isinstance(pending, Instruction) or self._stop_requested or not self._signals:
            return
        signal = cast("RestartOrder | UndecidedFailure", next(filter(self._ends_handler, self._signals), self._signals[0]))
        self._signals.remove(signal)
        why = "its group restarts" if isinstance(signal, RestartOrder) else "a background task or a child failed"
        if isinstance(signal, OverdueHandler):
            why = "it took too long"
        self._report_cancelled(why)
        if self.slot is not None and self.slot.repeated:  # a durable actor was searching for the first reply
            error = OutcomeUnknownError(f"{self.path} may have handled the message before, and was cancelled")
            repeat_or_fail(self.slot, error)
            self.slot = None
        self._fail_ask(signal.failure, f"had its handler cancelled, because {why}")
        raise signal

    def time_out(self) -> None:
        """Cancel the handler, which has used up `handler_timeout`. The actor then fails."""
        if self._scope is not None and self._durable is None:  # a durable actor waits only for its store
            self._scope.cancel()
            text = f"the handler of {self.path} took more than handler_timeout={self.handler_timeout:g} s"
            self.signal(OverdueHandler(HandlerTimeoutError(f"{text} ({waiting_place(cast('ActorTask', self.task))})")))

    def message_kept(self, message: object) -> None:
        """The present message is in the stash, so it is not lost if its handler is cancelled."""
        if message is self._current:
            self._current = None

    def _report_cancelled(self, why: str) -> None:
        """Turn the message whose handler was cancelled into a dead letter, unless it is an ask, which fails instead."""
        message, self._current = self._current, None
        is_lost = self.slot is None and self._durable is None  # a durable actor reads stored messages again
        if is_lost and message is not None and not isinstance(message, events.Terminated):
            self.runtime.dead_letter(message, self.ref, f"its handler was cancelled: {why}")

    def _open_scope(self) -> anyio.CancelScope:
        self.busy_since = current_time()
        deadline = self._stop_at
        if any(map(self._ends_handler, self._signals or ())):
            deadline = min(deadline, current_time() + self.runtime.settings.grace)
        return anyio.CancelScope(deadline=deadline)

    def _finish_start(self, result: Any, action: NextAction) -> Pending:
        """Apply the first behaviour, and publish the start when the actor has its first handler."""
        pending = self._apply(result)
        if pending is None:
            self.busy_since = None
            if isinstance(action, RestartOrder):
                self.extras.end_adapters(action.failure, before=self.extras.first_adapter)
                self.runtime.publish(events.ActorRestarted, self.ref, action.failure)
            else:
                self.runtime.publish(events.ActorStarted, self.ref)
        return pending

    def _start(self, action: NextAction) -> Pending:
        if action is NextStep.RESUME:
            return None
        self._end_behavior(action)
        if action is NextStep.START and not self.blueprint.hooks:
            return self._finish_start(self.initial, action)
        return self._prepare_start(action)

    def _end_behavior(self, action: NextAction) -> None:
        """Forget the handlers of the present behaviour before a start or restart.

        Before a restart, also drop the waiting signals: later failures of the old instance have no effect on it.
        """
        if isinstance(action, RestartOrder):
            if self._handler is None:  # the last start has failed
                self.extras.end_adapters(action.failure, since=self.extras.first_adapter)
            self._drop_signals()
            self.extras.backoff = anyio.CancelScope()
        self._handler = self._on_signal = None

    def _work(self, left: int) -> Pending:
        """Handle up to ``left`` messages. Returns early if the queue is empty or a result has to be awaited."""
        mailbox, queue, gate = self.mailbox, self.mailbox.items, self.runtime.gate
        while left > 0:
            if self._signals:
                return self._take_signal()
            if not queue or (gate is not None and real_time() >= gate.closes_at):
                break
            left -= 1
            item = mailbox.take()
            if self._checks_each_item or type(item) in SLOW_PATH_TYPES:
                pending = self._handle(item)
            else:  # the same as `_handle`, without the cost of a call
                self.slot = None
                self.handled += 1
                self._current = item
                result = self._handler(self.context, item)
                kind: object = type(result)  # pyright: ignore[reportUnknownVariableType] # a handler may return anything
                pending = None
                if kind is Receive and not self.blueprint.observers:
                    self._handler, self._on_signal = result.handler, result.on_signal
                elif result is not None and result is not SAME:
                    pending = result if kind is CoroutineType else self._apply(result)
            if pending is not None:
                self._batch_left = left
                return pending
        self._end_batch()
        return None

    def _continue(self, result: object) -> Pending:
        """Apply an awaited result, and continue the batch."""
        slot = self.slot
        if slot is not None and slot.closed and self._extras is not None and slot.deadline > self.runtime.clock():
            self._extras.stash.detach(slot)  # the handler may have stashed the message before it answered
        pending = None if result is None else self._apply(result)
        return self._work(self._batch_left) if pending is None else pending

    def _begin_batch(self) -> int:
        """Return the number of messages that the actor may handle before other tasks run."""
        self._batch_began = self.runtime.clock()
        return self._batch

    def _end_batch(self) -> None:
        """End a batch. If messages are left in the queue, its limit was reached: adapt the next one to its duration."""
        self.end_message()
        if self.mailbox.items:
            is_long = self.runtime.clock() - self._batch_began > LONG_BATCH
            self._batch = max(1, self._batch // 4) if is_long else min(2 * self._batch, self.runtime.settings.batch)
        self._batch_left = 0
        self.busy_since = None

    def end_message(self) -> None:
        """The present message was handled: what happens to the actor from now on does not affect its ask."""
        self.slot = self._current = None

    def _handle(self, item: Any) -> Pending:
        """Pass one item of the queue to the handler. Returns a result that has to be awaited."""
        kind: object = type(item)  # pyright: ignore[reportUnknownVariableType] # a message may be anything
        if self.mailbox.load is not None:
            self.mailbox.release(item)
        if kind is AskedMessage:
            if item.slot.closed:
                self.discard(item, ENDED_ASK)
                return None
            return self._handle_asked(item.message, item.slot)
        self.slot = self._current = None
        if kind in SPECIAL_TYPES:
            return self._handle_special(item)
        self.handled += 1
        self._current = item
        result = self._handler(self.context, item)
        return None if result is None or result is SAME else self._apply(result)

    @allow_ctrl_c
    def _handle_asked(self, message: Any, slot: ReplySlot) -> Pending:
        self.slot = slot
        slot.held_by = self
        if slot.watched:  # it fails if the actor ends before the reply has come
            slot.carrier = self
            self.extras.watchers[slot] = None
        if slot.repeated and self._durable is None:
            reason = "it may have handled the message before the connection was lost"
            slot.fail(OutcomeUnknownError(f"{self.path}: {reason}"))
            self.discard(message, reason)  # without its slot, because the ask must not be repeated
            return None
        if type(message) is AdaptedMessage:
            pending = self._handle_special(message)
        else:
            self.handled += 1
            self._current = message
            result = self._handler(self.context, message)
            pending = None if result is None or result is SAME else self._apply(result)
        if slot.closed and self._extras is not None:
            self._extras.stash.detach(slot)  # as in `_continue`
        return pending

    def _handle_special(self, item: Any) -> Pending:
        """Handle an internal item, such as a timer or a signal."""
        match item:
            case AdaptedMessage():
                self.handled += 1  # also if `adapt` raises
                self._current = item.message
                message = item.adapt(item.message)
            case WatchedActorEnded():
                return self._handle_terminated(item)
            case MessagesWaiting():
                self.handled += 1
                return self._take_stored_messages()
            case StopAfterQueue(message=None):
                return STOPPED
            case WakeUp() | Timer(closed=True):
                return None
            case StoredItem() if not item.begin(item):
                return None
            case _:
                self.mailbox.sent += 1  # the actor sends it to itself, and counts it only now
                self.handled += 1
                if type(item) is Timer:
                    self.extras.timers.fired(item)
                if type(item) is not PipedResult:  # an entity that gets results is not idle
                    self.own_messages += 1
                message = item.message
        self._current = item.message  # as in dead letters, without the change by an adapter
        result = self._handler(self.context, message)
        return None if result is None or result is SAME else self._apply(result)

    def _take_stored_messages(self) -> Awaitable[None] | None:
        if self.runtime.persistence is not None:
            reading = self.runtime.persistence.take_messages(self)
            return None if reading is None else self._wait_untimed(reading)
        self.runtime.log.error("a message waits for %s in the store of the cluster: this node needs it, too", self.path)
        return None

    async def _wait_untimed(self, waiting: Awaitable[None]) -> None:
        """Await something between two messages. The time does not count as that of a handler."""
        self.runtime.slow_actors.end_handler(self)
        await waiting

    def _handle_terminated(self, item: WatchedActorEnded) -> Pending:
        """Pass a `Terminated` signal to ``on_signal``, unless the watch has ended.

        Raises:
            DeathPactError: the behaviour has no ``on_signal``.
        """
        ref = self.extras.end_watch(item.ref)
        if ref is None:
            return None
        if self._on_signal is None:
            raise DeathPactError(f"{self.path} watched {ref.path}, which has ended, and has no on_signal for that")
        signal = events.Terminated(ref, item.failure)
        if self.blueprint.observers:
            notify_observers(self, signal)
        self._current = signal
        result = self._on_signal(self.context, signal)
        return None if result is None or result is SAME else self._apply(result)

    def _take_signal(self) -> Pending:
        """Take the next signal: return `STOPPED`, or raise the order to restart or the failure that it contains."""
        assert self._signals is not None  # the caller has checked it
        signal = self._signals.popleft()
        self.end_message()
        if signal is STOPPED:
            return STOPPED
        assert isinstance(signal, Exception)  # an order to restart, or the failure of a descendant
        raise signal

    def _apply(self, result: Any) -> Pending:
        """Apply the result of a handler or factory: a behaviour, an instruction, or an awaitable, which is returned."""
        while True:
            kind: object = type(result)  # pyright: ignore[reportUnknownVariableType] # a handler may return anything
            if kind is Receive:
                handler = result.handler
                self._handler = observed(self, handler) if self.blueprint.observers else handler
                self._on_signal = result.on_signal
                return None
            if kind is CoroutineType:
                return result  # type: ignore[no-any-return] # it is a coroutine
            if result is STOPPED:
                self.slot = self._current = None
                return STOPPED  # type: ignore[no-any-return] # mypy narrows it to the type of `result`
            if kind is Setup:
                result = result.factory(self.context)
            elif (result is None or result is SAME) and self._handler is not None:
                return None
            elif result is UNHANDLED and self._handler is not None:
                self._report_unhandled()
                return None
            elif is_wrapped(result):
                result = self._apply_wrappers(cast("Behavior[Any]", result))
            else:
                return self._apply_other(result)

    def _report_unhandled(self) -> None:
        """The handler does not know the present message. Publish it, and fail its ask unless the message is in the stash."""
        if not isinstance(self._current, events.Event):  # otherwise, each `UnhandledMessage` could cause the next
            self.runtime.publish(events.UnhandledMessage, self._current, self.ref)
        slot = self.slot
        if slot is not None and slot.held_by is self and self._durable is None:  # a `DurableActor` fails its asks itself
            slot.fail(unhandled_error(self.path))

    def _apply_other(self, result: Any) -> Awaitable[Any]:
        """Apply a result that handlers return rarely."""
        if inspect.isawaitable(result):
            return result
        if not isinstance(result, Durable):
            raise not_a_behavior(self.path, result)
        if self.runtime.persistence is None:
            raise UsageError(f"{self.path} is durable: give its system a store, such as store=SqliteStore('state.db')")
        return self.runtime.persistence.begin(self, cast("Any", result))

    # --- Start, restart and hooks -------------------------------------------------------------------------------------

    async def _prepare_start(self, action: NextAction) -> Behavior[Any]:
        """Run the hooks of a start or restart. Returns the initial behaviour, or `STOPPED` if the actor has to stop.

        A restart has these steps: `pre_restart` hooks, stop of the children, timers and background tasks, back-off,
        `post_restart` hooks, initial behaviour. The actor keeps its mailbox, and stashed messages go to its front. A
        wrapper whose `pre_start` has not returned gets `pre_start` instead of the two other hooks.

        If a hook raises, the actor fails as if a handler had raised. `pre_restart` differs: its failure is only reported,
        and the restart continues, because another failure at this point would skip the back-off.
        """
        if not isinstance(action, RestartOrder):
            await run_start_hooks(self)
            return self.initial
        failed = partial(self.report_failure, text="pre_restart of %s failed")
        guard = limit_hooks(f"pre_restart of {self.path}", self.runtime.settings.grace, self.runtime.log, failed)
        await run_pre_restart(self, guard, action.failure)
        await self._wait_stored()
        await self._end_instance()
        if not self.stopping:
            with anyio.move_on_after(action.delay) as self.extras.backoff:
                await (
                    anyio.sleep_forever()
                )  # also without a delay: an actor that fails at each start must not block the loop
        self.extras.backoff = None
        if self.stopping:
            return STOPPED
        self.extras.first_adapter = self.runtime.next_incarnation()
        await run_start_hooks(self)
        return self.initial

    async def _end_instance(self) -> None:
        """Stop the timers, children and background tasks of the actor before its restart."""
        extras = self.extras
        extras.timers.cancel_all()
        extras.stash.unstash_all()
        if self.children is not None:
            for ref in list(extras.watching):
                if isinstance(ref, LocalRef | AdapterRef) and ref.cell.parent is self.children:
                    self.unwatch(ref)  # also if the child has ended and its `Terminated` is in the mailbox
            self._fail_asks_of(self.children)
            await self.children.close(current_time() + self.runtime.settings.grace)
            self.children = None

    def _apply_wrappers(self, behavior: Behavior[Any]) -> Behavior[Any] | Awaitable[Behavior[Any]]:
        """Apply the wrappers of a behaviour that a setup or handler returned.

        If the actor starts, the `pre_start` hooks among them run at once.
        """
        known, beginning = self.blueprint, self._handler is None
        behavior, self.blueprint = collect_later_wrappers(behavior, known, beginning)
        services = self.blueprint.services
        if services and services != known.services:
            self.runtime.services.remote.check(self, behavior, services)
            self.runtime.services.offer(self, services)
        if beginning and len(known.hooks) < len(self.blueprint.hooks):
            return self._start_late(behavior, len(known.hooks))
        self.hooks_started = max(self.hooks_started, len(self.blueprint.hooks))
        return behavior

    async def _start_late(self, behavior: Behavior[Any], known: int) -> Behavior[Any]:
        await run_new_hooks(self, known)
        return behavior

    async def _run_post_stop(self) -> Exception | None:
        """Run the `post_stop` hooks, shielded and for at most `hook_timeout` seconds. Returns the first failure."""
        failures: list[Exception] = []

        def failed(error: Exception) -> None:
            failures.append(error)
            self.report_failure(error, "post_stop of %s failed")

        timeout = self.runtime.settings.hook_timeout
        guard = limit_hooks(f"post_stop of {self.path}", timeout, self.runtime.log, failed, shield=True)
        await run_last_hooks((each.post_stop for each in reversed(self.blueprint.hooks)), guard, self.context)
        return failures[0] if failures else None

    # --- Failures and end ---------------------------------------------------------------------------------------------

    def _supervise(self, error: BaseException) -> tuple[NextAction, Exception | None]:
        """Apply supervision to an exception. Returns the next step, and the failure if it ends the actor."""
        if isinstance(error, RestartOrder):
            return (NextStep.END, None) if self.has_to_stop else (error, None)
        self.runtime.loop.uncancel()  # ``Task.cancel`` of asyncio is a failure of this actor, and must not end the others
        failure = error.failure if isinstance(error, UndecidedFailure) else as_failure(error)
        if failure is None:
            self.mailbox.suspend_wait()  # Ctrl-C may have come just before the wait for a message
            return NextStep.RAISE, None
        verdict: Directive | RestartOrder = Directive.stop
        order = next((each for each in self._signals or () if isinstance(each, RestartOrder)), None)
        has_one = len(self.blueprint.strategies) == 1  # otherwise the order may come from another strategy
        if order and has_one and not self.has_to_stop and expected_directive(self, failure) is Directive.restart:
            verdict = RestartOrder(failure, order.delay)  # the group has counted this restart
        elif not self.has_to_stop:
            verdict = apply_strategies(self, failure, is_counted=not isinstance(error, StoredMessageFailure))
        if isinstance(verdict, RestartOrder):
            self._failed(failure, "and restarts")
            return verdict, None
        if verdict is Directive.resume and self._handler is not None:
            self._failed(failure, "and goes on")
            self.busy_since = None
            return NextStep.RESUME, None
        if verdict is not Directive.escalate:
            self._failed(failure, "and stops")
            return NextStep.END, failure
        add_note(failure, f"escalated by {self.path}")
        self._failed(failure, "and escalates")
        self.parent.escalate(failure)
        return NextStep.END, failure

    def _fail_ask(self, error: Exception, what: str) -> None:
        """Fail the ask whose message is being handled, if there is one. ``what`` says what has happened to the actor."""
        if self.slot is not None:
            failed = ActorFailedError(f"{self.path} {what}: {describe_error(error)}")
            failed.__cause__ = error
            self.slot.fail(failed)
            self.slot = None

    def _failed(self, error: Exception, consequence: str) -> None:
        """Report a failure, fail the ask of the present message, and drop the message."""
        self._fail_ask(error, "failed")
        message, self._current = self._current, None
        # Otherwise, each `ActorFailed` could cause the next.
        self.report_failure(error, f"%s failed, {consequence}", published=not isinstance(message, events.ActorFailed))

    @property
    def _durable(self) -> DurableActorView | None:
        return None if self._extras is None else self._extras.durable

    @property
    def is_storing(self) -> bool:
        """Whether the actor is durable, and has changes that are not stored yet."""
        durable = self._durable
        return durable is not None and durable.is_storing

    async def _wait_stored(self) -> None:
        """Wait until the changes of a durable actor are stored or lost, for at most the grace time of actors."""
        durable = self._durable
        if durable is not None:
            with anyio.move_on_after(self.runtime.settings.grace):
                await durable.wait_stored()

    async def _close(self, failure: Exception | None) -> Exception | None:
        """Stop the timers, children and background tasks, then run the `post_stop` hooks.

        Returns:
            The failure that ended the actor, or else the first failure of a hook.
        """
        try:
            try:
                await self._wait_stored()  # what the handler has started leaves with the commit, and ends here
            finally:  # also if the system is cancelled
                await self._stop_children(failure)
        finally:
            if self.blueprint.hooks:
                beside = await self._run_post_stop()
                failure = beside if failure is None else failure
        return failure

    async def _stop_children(self, failure: Exception | None) -> None:
        """Stop the timers, children and background tasks of the actor; ``failure`` is the one that ends it."""
        if self._extras is not None:
            self._extras.stop()
        if not self._stop_requested:  # the actor stops by itself: its children get the usual grace
            self._stop_requested = True
            if self._signals:
                self._escalate_waiting()
            self._stop_at = current_time() + self.runtime.settings.grace
        if not self.has_next_instance:  # now, because a child may wait for an answer
            self._leave_all_messages(failure)
        if self.children is not None:
            self._fail_asks_of(self.children)
            await self.children.close(self._stop_at)

    def _fail_asks_of(self, children: Children) -> None:
        """Fail the waiting asks of the children: they would wait for this actor, while it waits for their end."""
        for item in self.mailbox.items:
            if type(item) is AskedMessage and children.contain(getattr(item.slot, "asker", None)):
                item.slot.fail(ActorStoppedError(f"{self.path}: {ENDS_CHILDREN}"))

    def _escalate_waiting(self) -> None:
        """Escalate the waiting failures of descendants that the actor would have escalated if it had not ended before."""
        for failure in self._drop_signals():
            if expected_directive(self, failure) is Directive.escalate:
                add_note(failure, f"escalated by {self.path}")
                self.parent.escalate(failure)

    def _end(self, failure: Exception | None) -> None:
        """End the actor: leave its messages, free its name, then notify `wait_stopped`, watchers and subscribers."""
        self._drop_signals()
        self._leave_all_messages(failure)
        self.runtime.retire(self.mailbox.sent, self.handled)
        self.ended = True
        self.mailbox.close()
        extras = self._extras
        if extras is not None:
            for ref in list(extras.watching):
                self.unwatch(ref)
        self.initial, self.blueprint = SAME, NO_WRAPPERS  # whoever still has the ref keeps nothing of the program
        self._handler = self._on_signal = self.slot = self._scope = self._signals = None
        self._extras = self._current = self.task = None
        if failure is not None:
            self.last_failure = ActorFailedError(f"{self.path} failed: {type(failure).__name__}")
        self.parent.forget(self)
        if extras is not None:
            if extras.stopped is not None:
                extras.stopped.set()
            extras.end_adapters(failure)
            for watcher in extras.watchers:
                watcher.on_actor_ended(self.ref, failure)
        self.runtime.publish(events.ActorStopped, self.ref, failure)

    # --- Operations for other parts of the runtime --------------------------------------------------------------------

    def refuse_circular_ask(self) -> None:
        """Raise if the actor cannot answer the calling task, because its handler waits for that task; see `actors.ask`."""
        refuse_circular_ask(self)

    def stop(self, grace: float) -> None:
        """Request a stop after the current message. Its handler is cancelled after ``grace`` seconds."""
        stop_at = current_time() + grace
        below = self.stop_by(stop_at)
        if below is not None:
            below.tell_stop(stop_at)

    def changes_lost(self, error: AskError) -> None:
        """The actor is durable, and its last changes cannot be stored: it must not continue with its present state."""
        self.stop(self.runtime.settings.grace)

    def on_erased(self) -> None:
        """The actor is durable, and ``Behaviors.deleted(events=True)`` is stored. Only an entity reacts: it stops."""

    def stop_by(self, stop_at: float) -> Children | None:
        """Request a stop; the current handler is cancelled at ``stop_at``, in scheduler time.

        Returns:
            The children, if the actor already waits for their end and the time is earlier than before: the caller has to
            pass the new time to them. Else None.
        """
        if self.ended:
            return None
        self._stop_requested = True
        sooner = stop_at < self._stop_at
        if sooner:
            self._stop_at = stop_at
        if self._extras is not None:
            self._extras.stop()
        if self._scope is not None:
            self._scope.deadline = self._stop_at
        self.signal(STOPPED)
        return self.children if sooner and self.children is not None and self.children.closing else None

    def signal(self, signal: object) -> None:
        """Deliver a signal before the next message. While the actor restarts, only the signal to stop has an effect."""
        if self.ended:
            return
        if self.waits_to_restart and signal is not STOPPED:
            if isinstance(signal, UndecidedFailure):
                self.report_failure(signal.failure)
            return
        if self._scope is not None and not self.mailbox.is_awaited and self._ends_handler(signal):
            grace = self.runtime.settings.grace  # the current handler gets the same time as before a stop
            self._scope.deadline = min(self._scope.deadline, current_time() + grace)
        if self._signals is None:
            self._signals = deque()
        self._signals.append(signal)
        self.mailbox.wake()

    def _ends_handler(self, signal: object) -> bool:
        """Whether a signal cancels the current handler after the grace period: the actor will not resume."""
        if self.has_to_stop:
            return False
        if isinstance(signal, UndecidedFailure):
            return expected_directive(self, signal.failure) is not Directive.resume
        return isinstance(signal, RestartOrder)

    async def wait_stopped(self) -> None:
        """Wait until the actor has ended."""
        if self.ended:
            await checkpoint()
            return
        extras = self.extras
        if extras.stopped is None:
            extras.stopped = anyio.Event()
        await extras.stopped.wait()

    def discard(
        self,
        item: object,
        reason: str,
        error: type[AskError] = ActorStoppedError,
        cause: Exception | None = None,
    ) -> None:
        """Turn a message to this actor into a `DeadLetter`, and fail its ask if it has one.

        Parameters:
            item: the message, as it is in the mailbox.
            reason: the reason in the dead letter and in the error.
            error: the class of the error that the ask gets.
            cause: the failure that ended the actor, if this is the reason.
        """
        message = item
        if type(item) is AskedMessage:
            message = item.message
            failed = error(f"{self.path}: {reason}")
            failed.__cause__ = cause
            repeat_or_fail(item.slot, failed)
        if type(message) is AdaptedMessage:
            message = message.message
        if not self.ended:
            self.mailbox.sent -= 1  # from now on, the runtime counts it
        self.runtime.dead_letter(message, self.ref, reason, sent=True)

    def _leave_queued(self, item: object, failure: Exception | None = None) -> None:
        """Leave a queued message unhandled, because the actor ends; ``failure`` is the one that ended it.

        By default, the message becomes a dead letter. An entity that is passivated or moves, and a singleton that moves,
        keep it for their next instance.
        """
        self.mailbox.release(item)
        error: type[AskError] = ActorStoppedError
        reason = "left in the mailbox when the actor stopped"
        if failure is not None and self._handler is None:
            reason, error = f"failed before it could handle anything: {describe_error(failure)}", ActorFailedError
            if type(item) is AskedMessage and item.slot.repeated:
                error = OutcomeUnknownError  # a former instance may have handled it, so the next one is asked again
        elif failure is not None:
            reason = f"{reason} by {describe_error(failure)}"
        self.discard(item, reason, error, failure)

    def _leave_all_messages(self, failure: Exception | None) -> None:
        """Leave the message whose handler was cancelled, if there is one, and the queued and stashed messages.

        Each queued message makes room for a waiting sender, whose message then follows them.
        """
        self._report_cancelled("the actor had to stop")
        if self.slot is not None:
            self.slot.fail(ActorStoppedError(f"{self.path} stopped while it handled the message"))
            self.slot = None
        for item in self._take_all_messages():
            if type(item) is PipedResult:
                self.runtime.dead_letter(item.message, self.ref, "left in the mailbox when the actor stopped")
            elif type(item) not in UNCOUNTED:
                self._leave_queued(item, failure)

    def _take_all_messages(self) -> Iterable[Any]:
        """Take all stashed and queued messages, in the order in which the actor would have handled them."""
        if self._extras is not None:
            self._extras.stash.unstash_all()
        while self.mailbox.items:
            yield self.mailbox.take()

    def put_front(self, items: Sequence[object]) -> None:
        """Put stashed messages at the front of the queue."""
        self.mailbox.put_front(items)

    def put_next(self, items: Sequence[object]) -> None:
        """Put messages of the store before all others in the queue."""
        self.mailbox.sent += sum(type(item) not in UNCOUNTED for item in items)
        self.put_front(items)

    def drop_requests(self) -> None:
        """Remove the requests to read stored messages from the queue, because the next read fulfils them all."""
        self.handled += len(self.mailbox.remove(lambda item: type(item) is MessagesWaiting))

    def _drop_signals(self) -> list[Exception]:
        """Drop the waiting signals, because the actor ends or restarts.

        Returns:
            The failures among them. They are logged and published here. The caller may also escalate them.
        """
        signals, self._signals = self._signals, None
        if self._scope is not None:
            self._scope.deadline = self._stop_at
        failures = [each.failure for each in signals or () if isinstance(each, UndecidedFailure)]
        for failure in failures:
            self.report_failure(failure)
        return failures

    def report_failure(
        self, failure: Exception, text: str = "%s failed while it stopped", *, published: bool = True
    ) -> None:
        """Log and publish a failure of the actor; ``text`` contains a placeholder for the path."""
        if self.runtime.repeat_log.allows_failure(self.path, failure):
            self._log_failure(failure, text)
        if published:
            self.runtime.publish(events.ActorFailed, self.ref, failure)
        notify_failure_observers(self.ref, failure)

    def _log_failure(self, failure: Exception, text: str) -> None:
        if isinstance(failure, UnstorableIdError):
            self.runtime.log.error("%s", failure)
        elif isinstance(failure, StaleOwnerError):  # hundreds may follow a pause of the node
            self.runtime.log.warning("%s: %s", text % self.path, failure)
        else:
            self.runtime.log.error(text, self.path, exc_info=failure)

    def check_queue(self) -> None:
        """Report `MailboxHighWater` if the queue is long, and twice as long as its minimum since the last event."""
        queued = self.queued
        self.runtime.slow_actors.watch_queue(self)
        if self._extras is not None:
            self._extras.next_high_water = min(self._extras.next_high_water, 2 * queued)
        if queued >= self.runtime.settings.high_water and queued >= self.extras.next_high_water:
            self.extras.next_high_water = 2 * queued
            self.runtime.slow_actors.log_long_queue(self)
            self.runtime.publish(events.MailboxHighWater, self.ref, queued)

    def watch(self, ref: ActorRef[Any], instance: WatchableRef[Any]) -> None:
        """Watch another actor; ``instance`` is the actor that runs behind ``ref`` now."""
        if instance not in self.extras.watching and not self.ended:
            self.extras.begin_watch(instance, ref)
            instance.add_watcher(self)

    def unwatch(self, ref: ActorRef[Any]) -> None:
        """End a watch. A notice that is already in the mailbox is ignored."""
        extras = self.extras
        found = [ref] if ref in extras.watching else list(extras.instances.get(cast("Any", ref), ()))
        for instance in cast("list[WatchableRef[Any]]", found):
            extras.end_watch(instance)
            instance.remove_watcher(self)

    def ask_ended(self, slot: ReplySlot) -> None:
        """Forget a watched ask that is over, or whose message is in the stash."""
        if not self.ended:
            self.extras.watchers.pop(slot, None)

    def on_actor_ended(self, ref: ActorRef[Any], failure: Exception | None) -> None:
        """Queue the `Terminated` signal for a watched actor."""
        if not self.ended:
            self.ref.put(WatchedActorEnded(ref, failure))

    # --- Children -----------------------------------------------------------------------------------------------------

    def spawn(self, behavior: Behavior[Any], name: str | None, mailbox: Mailbox | None) -> ActorCell[Any]:
        """Start a child."""
        children = self.ensure_children()
        observers = self.blueprint.spied_children
        known = Blueprint(observers=observers, spied_children=observers) if observers else NO_WRAPPERS
        child = ActorCell(self.runtime, children, children.name_for(name), behavior, mailbox, known)
        children.add(child)
        return child

    @delay_ctrl_c
    def ensure_children(self) -> Children:
        """The children and background tasks of the actor; created by the first call.

        Raises:
            SystemClosedError: the actor is stopping.
        """
        if self.stopping:
            raise SystemClosedError(f"{self.path} is stopping: it cannot spawn")
        self.runtime.check_thread()
        if self.children is None:
            self.children = Children(self.path, self)
            self.children.start_beside(self.parent)
        return self.children
