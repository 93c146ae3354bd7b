"""`ctx`, the context that handlers of a node's actors receive, with its stash and the reports to observers."""

from __future__ import annotations

import inspect
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, TypeVarTuple, cast

from anyio.lowlevel import checkpoint

from casty_trio.actors.mailbox import MESSAGES_WAITING, PipedResult, StoredItem
from casty_trio.actors.mailbox_channel import ENDED_ASK
from casty_trio.actors.message_size import estimate_size
from casty_trio.actors.refs import (
    AdapterRef,
    AskedMessage,
    LastingRef,
    LocalRef,
    ReplySlot,
    WatchableRef,
    format_ask_id,
    instance_of,
)
from casty_trio.errors import CastyError, NotWatchableError, StashFullError, UsageError
from casty_trio.event_loop import current_time
from casty_trio.failure_guards import as_failure
from casty_trio.held_calls import (
    HeldTimer,
    held_calls,
    held_timer,
    hold,
)
from casty_trio.logs import PrefixedLog, library_logger
from casty_trio.model import context
from casty_trio.model.context import ActorContext, System
from casty_trio.model.deadlines import NamedTimers, Timer
from casty_trio.model.events import SpyEvent
from casty_trio.model.failures import no_child_error
from casty_trio.settings import ASK_TIMEOUT
from casty_trio.validation import check_awaitable, check_callable

if TYPE_CHECKING:
    from casty_trio.actors.interfaces import ActorView
    from casty_trio.model.context import Behavior, Mailbox
    from casty_trio.model.entity import EntityInfo
    from casty_trio.model.ref import ActorRef

M = TypeVar("M")
N = TypeVar("N")
R = TypeVar("R")
Ts = TypeVarTuple("Ts")

_log: logging.Logger = library_logger("actor")


class Context(ActorContext[M]):
    """The context of one actor on a node."""

    __slots__ = ("_cell",)

    def __init__(self, cell: ActorView) -> None:
        self._cell = cell

    def __repr__(self) -> str:
        return f"<Context of {self._cell.path}>"

    @property
    def self(self) -> ActorRef[M]:
        ref: LocalRef[M] = self._cell.ref
        return ref

    @property
    def system(self) -> System:
        return self._cell.runtime.system

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        return PrefixedLog(_log, "actor", self._cell.path)

    def spawn(self, behavior: Behavior[N], name: str | None = None, *, mailbox: Mailbox | None = None) -> ActorRef[N]:
        ref: LocalRef[N] = self._cell.spawn(behavior, name, mailbox).ref
        return ref

    def stop(self, ref: ActorRef[Any]) -> None:
        if not (isinstance(ref, LocalRef) and ref.cell.parent is self._cell.children):
            raise no_child_error(ref, self._cell.path)
        self._cell.runtime.check_thread()
        grace = self._cell.runtime.settings.grace
        if not hold(ref.cell.stop, grace):
            ref.cell.stop(grace)

    def watch(self, ref: ActorRef[Any]) -> None:
        self._cell.runtime.check_thread()
        self._cell.watch(ref, self._watchable(ref))

    def unwatch(self, ref: ActorRef[Any]) -> None:
        self._cell.runtime.check_thread()
        self._cell.unwatch(ref if isinstance(ref, LastingRef) else self._watchable(ref))

    @property
    def timers(self) -> ActorTimers[M]:
        timers: ActorTimers[M] = self._cell.extras.timers
        return timers

    @property
    def stash(self) -> ActorStash[M]:
        stash: ActorStash[M] = self._cell.extras.stash
        return stash

    @property
    def entity(self) -> EntityInfo:
        raise UsageError(f"{self._cell.path} is no entity of a sharded type: only those have ctx.entity")

    def passivate(self) -> None:
        raise UsageError(f"{self._cell.path} is no entity of a sharded type: return Behaviors.stopped() to stop it")

    @property
    def deadline(self) -> float:
        slot = self._cell.slot
        return math.inf if slot is None else slot.waits_until

    @property
    def ask_id(self) -> str:
        slot = self._cell.slot
        if slot is None:
            return ""
        ask_id = slot.ask_id
        if ask_id is None:  # the ask has not left this node
            ask_id = slot.address.uid, slot.address.uid, slot.address.incarnation
        return format_ask_id(ask_id)

    def adapter(self, adapt: Callable[[N], M]) -> ActorRef[N]:
        check_callable("the function of an adapter", adapt)
        return AdapterRef(self._cell.ref, adapt, self._cell.runtime.next_incarnation())

    def start_soon(self, run: Callable[[*Ts], Awaitable[object]], *args: *Ts) -> None:
        check_callable("what is to run in the background", run)
        self._start_task(partial(run, *args), run, self._cell.task_patience)

    def pipe_to_self(
        self,
        awaitable: Awaitable[R],
        mapper: Callable[[R], M] | None = None,
        on_failure: Callable[[Exception], M] | None = None,
    ) -> None:
        check_awaitable("what is piped", awaitable)

        ref: LocalRef[Any] = self._cell.ref

        async def pipe() -> None:
            try:
                result = await awaitable
                message: Any = result if mapper is None else mapper(result)
            except BaseException as error:  # `on_failure` handles a failure; without that, the actor fails
                failure = None if on_failure is None else as_failure(error)
                if on_failure is None or failure is None:
                    raise
                message = on_failure(failure)
                del failure  # its traceback refers to this frame: leave no cycle
            await checkpoint()  # the actor must not get the result of a cancelled task
            ref.put(PipedResult(message))

        try:
            self._start_task(pipe, awaitable, math.inf)
        except UsageError:  # the actor is stopping, or the caller is in another thread
            if inspect.iscoroutine(awaitable):
                awaitable.close()  # else Python warns that it was never awaited
            raise

    def _start_task(self, run: Callable[[], Awaitable[object]], named_after: object, patience: float) -> None:
        if hold(copy_context().run, self._start_task, run, named_after, patience):
            return
        name = getattr(named_after, "__qualname__", None) or type(named_after).__name__
        self._cell.ensure_children().start_task(run, name, patience)

    def ask(
        self,
        ref: ActorRef[Any],
        msg_factory: Callable[[ActorRef[Any]], Any],
        *,
        timeout: float = ASK_TIMEOUT,
        watch: bool = False,
    ) -> Any:
        return self._cell.runtime.ask(ref, msg_factory, timeout, watch)

    def _watchable(self, ref: ActorRef[Any]) -> WatchableRef[Any]:
        instance = instance_of(ref)
        is_own = isinstance(instance, AdapterRef | LocalRef) and instance.cell is self._cell
        if isinstance(instance, WatchableRef) and instance.belongs_to(self._cell.runtime) and not is_own:
            return instance
        raise NotWatchableError(
            f"{self._cell.path} cannot watch {ref!r}: it is not another actor of this system, or of a connected node"
        )


@dataclass(eq=False, repr=False, slots=True)
class ActorStash(context.Stash[M]):
    """The stash of one actor; ``ctx.stash``.

    Examples:
        >>> ctx.stash.add(message)  # while the actor is not ready for it
        >>> ctx.stash.unstash_all()  # once it is ready
    """

    _cell: ActorView
    _asked: int = 0  # `id` of the last ask whose message was added: a ref would keep its connection in memory
    _bytes: int = 0  # at least the memory of the items, if it is limited
    _items: list[object] = field(default_factory=lambda: [])
    stored: StoredItem | None = None
    """The stored message that a durable actor handles now, until `add` has put it into the stash."""

    def __len__(self) -> int:
        return len(self._items)

    @property
    def capacity(self) -> int:
        return self._cell.runtime.settings.stash_capacity

    def add(self, message: M) -> None:
        self._cell.runtime.check_thread()
        if self._cell.ended:  # a task that kept the context calls this
            self._cell.mailbox.sent += 1
            self._cell.discard(message, "put aside by an actor that has stopped")
            return
        self._take_room(message)
        if self.stored is not None and self.stored.message is message:
            self._items.append(self.stored)  # its message stays in the store, and is counted when it is handled
            self.stored = None
            self._cell.message_kept(message)
            return
        slot = self._cell.slot
        answered = slot is not None and slot.closed and slot.deadline > self._cell.runtime.clock()
        if slot is None or answered:  # nobody waits, but the message still has to be handled
            self._items.append(message)
            self._cell.message_kept(message)
        else:
            self._asked, slot.returnable = id(slot), False
            slot.held_by = self._cell.ref  # as in the mailbox: only this actor can reply
            if slot.watched:
                self._cell.ask_ended(slot)  # the next actor of an entity may handle the message
            self._items.append(AskedMessage(message, slot))
        self._cell.mailbox.sent += 1  # the actor sends it to itself, because it will handle it again
        self._cell.check_queue()  # `tell` checks only at some values of ``sent``, which this one may have skipped

    def _take_room(self, message: object) -> None:
        """Count the memory of a new message.

        Raises:
            StashFullError: there is no room.
        """
        load = self._cell.mailbox.load
        max_bytes = math.inf if load is None else load.max_bytes
        if len(self._items) >= self.capacity or self._bytes >= max_bytes:
            self.discard_ended_asks()  # makes room
        if self._bytes >= max_bytes:
            self._bytes = estimate_size(self._items, max_bytes)
        if len(self._items) >= self.capacity or self._bytes >= max_bytes:
            size = f", and take Mailbox.max_bytes={max_bytes}" if self._bytes >= max_bytes else ""
            raise StashFullError(f"the stash of {self._cell.path} is full: {len(self._items)} messages wait in it{size}")
        if max_bytes < math.inf:
            self._bytes += estimate_size(message, max_bytes)

    def discard_ended_asks(self) -> None:
        """Discard the messages whose askers have given up."""
        is_abandoned = self._cell.ref.is_abandoned
        ended = [item for item in self._items if is_abandoned(item)]
        self._items[:] = [item for item in self._items if not is_abandoned(item)]
        for item in ended:
            self._cell.discard(item, ENDED_ASK)

    def unstash_all(self) -> None:
        self._cell.runtime.check_thread()
        self._cell.put_front(self._items)
        self._items.clear()
        self._bytes = 0

    def drop_repeated(self, slot: ReplySlot) -> None:
        """An ask was repeated: drop its earlier message, because the new one takes its place."""
        for place, item in enumerate(self._items):
            if type(item) is AskedMessage and item.slot.ask_id == slot.ask_id:
                del self._items[place]
                self._cell.mailbox.sent -= 1
                return

    def detach(self, slot: ReplySlot) -> None:
        """An ask was answered, but its message still has to be handled: keep the message without the ask."""
        if self._asked != id(slot):
            return
        self._asked = 0
        for place, item in enumerate(self._items):
            if type(item) is AskedMessage and item.slot is slot:
                self._items[place] = item.message
                return
        self._cell.mailbox.detach(slot)  # the same handler may have called `unstash_all`


def observed(cell: ActorView, handler: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """Wrap a handler so that the observers of the actor get each message first."""

    def tell_and_handle(ctx: Any, message: Any) -> Any:
        notify_observers(cell, message)
        return handler(ctx, message)

    return tell_and_handle


def notify_observers(cell: ActorView, event: object) -> None:
    """Send a message or signal of an actor to its observers."""
    spy_event = SpyEvent(cell.path, event, current_time())
    for observer in cell.blueprint.observers:
        has_ended = isinstance(observer, AdapterRef | LocalRef) and observer.cell.ended
        if not has_ended and observer != cell.ref:  # an actor that observes itself would never stop
            with suppress(CastyError):  # such as `MailboxFullError`: the message is already a dead letter
                observer.tell(spy_event)


class ActorTimers(NamedTimers[M]):
    """The timers of an actor of a node.

    Calls of a durable handler are held until it has returned. Its new timers begin to run after the commit; see `reserve`.
    """

    __slots__ = ()
    _cell: ActorView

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
        durable = self._cell.extras.durable  # it also knows the stored timers of an earlier instance
        return super().is_active(name) or (durable is not None and durable.has_timer(name))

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
