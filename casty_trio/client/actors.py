"""Local actors of a client: their context, mailbox, life and refs.

These actors run the same behaviours as the actors of a node, each in a task of the client's block. They have no children and
watch no other actors; `ClientContext` has the features that they may use. Nodes reach them through the connections of the
client, so a node can use their refs only while the client is connected to it.
"""

from __future__ import annotations

import inspect
import logging
import math
import sys
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, TypeVar

import anyio
import msgspec
from anyio.lowlevel import checkpoint

from casty_trio.client.runtime import ClientAsks, ClientRuntime, MessageAsk
from casty_trio.env import running_thread
from casty_trio.errors import (
    ActorFailedError,
    ActorStoppedError,
    LinkClosedError,
    MailboxFullError,
    NameInUseError,
    NotSupportedOnClientError,
    SelfAskError,
    SystemClosedError,
    UsageError,
)
from casty_trio.event_loop import Parking
from casty_trio.failure_guards import catch_failures, limit_hooks
from casty_trio.logs import Log, PrefixedLog, library_logger
from casty_trio.model import context
from casty_trio.model.address import ActorAddress, check_name
from casty_trio.model.behavior import (
    STOPPED,
    UNHANDLED,
    Instruction,
    Receive,
    Setup,
    behavior_message_types,
    is_wrapped,
)
from casty_trio.model.behavior_runner import BehaviorRunner, FailureDecision, Guard
from casty_trio.model.context import Behavior, Mailbox
from casty_trio.model.deadlines import NamedTimers, Timer
from casty_trio.model.events import Event
from casty_trio.model.failures import (
    circular_ask_error,
    describe_error,
    no_child_error,
    notify_failure_observers,
    unhandled_error,
)
from casty_trio.model.ref import ActorRef
from casty_trio.model.restart_strategies import Directive
from casty_trio.settings import ASK_TIMEOUT, ActorSettings
from casty_trio.transport import messages
from casty_trio.transport.connection import Link
from casty_trio.transport.frames import FrameKind
from casty_trio.validation import check_awaitable, check_instance, check_seconds

M = TypeVar("M")
N = TypeVar("N")
R = TypeVar("R")

_log: logging.Logger = library_logger("actor")
log: Log = library_logger("client")


def _needs_node(name: str) -> Any:
    """A member of `ActorContext` that actors of clients do not have."""

    def refuse(ctx: object) -> NoReturn:
        raise NotSupportedOnClientError(
            f"ctx.{name} needs a node: an actor of a client has ctx.self, log, ask, timers and pipe_to_self"
        )

    return property(refuse)


class ClientContext(context.ActorContext[M]):
    """The context of one actor of a client."""

    def __init__(self, cell: ClientCell) -> None:
        self._cell = cell

    def __repr__(self) -> str:
        return f"<ClientContext of {self._cell.path}>"

    @property
    def self(self) -> ActorRef[M]:
        return self._cell.ref

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        return PrefixedLog(_log, "actor", self._cell.path)

    @property
    def timers(self) -> NamedTimers[M]:
        return self._cell.timers

    def stop(self, ref: ActorRef[Any]) -> None:
        raise no_child_error(ref, self._cell.path)

    async def ask(
        self, ref: ActorRef[N], msg_factory: Callable[[ActorRef[R]], N], *, timeout: float = ASK_TIMEOUT, watch: bool = False
    ) -> Any:
        cell = self._cell
        if not cell.is_running_here():  # a background task asks, not the handler
            return await cell.asks.ask(ref, msg_factory, timeout, watch)
        cell.refuse_circular_ask(ref)
        cell.asked = ref
        try:
            return await cell.asks.ask(ref, msg_factory, timeout, watch)
        finally:
            cell.asked = None

    def pipe_to_self(
        self,
        awaitable: Awaitable[R],
        mapper: Callable[[R], M] | None = None,
        on_failure: Callable[[Exception], M] | None = None,
    ) -> None:
        check_awaitable("what is piped", awaitable)
        cell, scope = self._cell, anyio.CancelScope()

        def on_error(error: Exception) -> None:
            if scope.cancel_called:  # the actor has ended or restarted
                cell.report_failure("a cancelled background task of %s failed", error)
            else:
                cell.ref.put(_Failed(error, on_failure))

        async def pipe() -> None:
            with scope, catch_failures(on_error):
                result = await awaitable
                cell.ref.put(result if mapper is None else mapper(result))
            cell.background.pop(scope, None)

        if cell.ended or not cell.runtime.is_open:
            if inspect.iscoroutine(awaitable):
                awaitable.close()  # else Python warns that it was never awaited
            raise SystemClosedError(f"{cell.path} has stopped")
        cell.background[scope] = None
        cell.runtime.start_soon(pipe, f"casty_trio client ({cell.path}, background)")

    system: Any = _needs_node("system")
    spawn: Any = _needs_node("spawn")
    watch: Any = _needs_node("watch")
    unwatch: Any = _needs_node("unwatch")
    stash: Any = _needs_node("stash")
    deadline: Any = _needs_node("deadline")
    ask_id: Any = _needs_node("ask_id")
    entity: Any = _needs_node("entity")
    passivate: Any = _needs_node("passivate")
    adapter: Any = _needs_node("adapter")
    start_soon: Any = _needs_node("start_soon")


class LocalActorRef(ActorRef[M]):
    """The ref to an actor of this client. It can be sent to the cluster."""

    __slots__ = ("cell", "runtime")

    def __init__(self, cell: ClientCell) -> None:
        self.cell: ClientCell = cell
        self.runtime: ClientRuntime = cell.runtime

    @property
    def address(self) -> ActorAddress:
        return self.runtime.address_of(self.cell.path, self.cell.incarnation)

    def _tell_now(self, message: M) -> None:
        if running_thread() != self.runtime.thread:  # as in `check_thread`, without the call and the check of the event loop
            raise self.runtime.wrong_thread_error()
        self.cell.put(message)

    async def send(self, message: M) -> None:
        self.runtime.check_thread()
        await checkpoint()
        await self.cell.send(message)

    def submit(self, message: Any, ask: MessageAsk) -> None:
        """Deliver the message of an ask, or of a node."""
        with suppress(MailboxFullError):  # the ask fails with this error; the message is counted as dropped
            self.cell.put(message, ask)

    def put(self, item: Any) -> None:
        """Add an item of the actor itself, such as a timer, which needs no room."""
        self.cell.add(item, None, takes_room=False)


class _Failed(msgspec.Struct, frozen=True):
    """An item of the mailbox: a background task of the actor has failed.

    The actor handles the message that ``on_failure`` returns; without that function, it fails.
    """

    error: Exception
    on_failure: Callable[[Exception], Any] | None


class ClientCell:
    """One local actor.

    Attributes:
        path: ``/name``.
        end: set when the actor has ended.
        background: the scopes of its background tasks.
        asked: the ref whose reply the handler waits for.
        watches: the connections to nodes that watch the actor, each with the incarnation that the node has named.
    """

    def __init__(self, actors: ClientActors, path: str, behavior: Behavior[Any], incarnation: int, mailbox: Mailbox) -> None:
        self.runtime: ClientRuntime = actors.runtime
        self.asks: ClientAsks = actors.runtime.asks
        self.path: str = path
        self.incarnation: int = incarnation
        self.ref: LocalActorRef[Any] = LocalActorRef(self)
        self.end: anyio.Event = anyio.Event()
        self.background: dict[anyio.CancelScope, None] = {}
        self.asked: ActorRef[Any] | None = None
        self.watches: dict[tuple[Link, int], None] = {}
        self.timers: NamedTimers[Any] = NamedTimers(self)
        self._actors = actors
        self._runner = BehaviorRunner(path, behavior, ClientContext(self), check_supported)
        self._begin: Callable[[], Awaitable[Behavior[Any]]] | None = self._runner.start  # None while the actor runs
        self._mailbox: deque[tuple[Any, MessageAsk, bool]] = deque()  # messages, their asks, and whether they take room
        self._overflow = mailbox.overflow
        self._room = anyio.Semaphore(int(min(mailbox.capacity, sys.maxsize)))
        self._task = 0  # the id of its task in anyio
        self._ask: MessageAsk = None  # the ask of the present message
        self._failure: str | None = None
        self._parking: Parking = self.runtime.loop.new_parking()
        self._scope = anyio.CancelScope()
        self._stopping = False

    @property
    def ended(self) -> bool:
        """Whether the actor has ended."""
        return self.end.is_set()

    # --- Messages ---------------------------------------------------------------------------------------------------------

    def put(self, message: Any, ask: MessageAsk = None) -> None:
        """Add a message to the mailbox. A message without room is counted as dropped, and its ask fails.

        Raises:
            MailboxFullError: there is no room, and the overflow policy is "reject".
        """
        try:
            self._room.acquire_nowait()
        except anyio.WouldBlock:
            if not self._stopping and not self._apply_overflow(ask):
                return
        self.add(message, ask)

    def add(self, message: Any, ask: MessageAsk, *, takes_room: bool = True) -> None:
        """Add an item for which there is room."""
        if self._stopping:
            self._refuse(message, ask)
        else:
            self._mailbox.append((message, ask, takes_room))
            self._parking.unpark()

    def _apply_overflow(self, ask: MessageAsk) -> bool:
        """Drop a message, because the mailbox is full. Returns False if it is the new one, which belongs to ``ask``."""
        full = f"the mailbox of {self.path} is full"
        if self._overflow == "drop_oldest":
            for index, (_, oldest, takes_room) in enumerate(self._mailbox):
                if takes_room:
                    del self._mailbox[index]
                    self._drop(oldest, f"{full}: the oldest is dropped")
                    return True
        self._drop(ask, full)
        if self._overflow == "reject":
            raise MailboxFullError(f"{full} ({len(self._mailbox)} messages wait)")
        return False

    async def send(self, message: Any) -> None:
        """Wait for room, and add a message.

        Raises:
            SelfAskError: the actor would wait for room in its own mailbox.
        """
        if not self._stopping:
            if not self._room.value and self.is_running_here():
                raise SelfAskError(f"{self.path} waits for room in its own mailbox: tell() itself, or bound it less tightly")
            await self._room.acquire()
        self.add(message, None)

    def _drop(self, ask: MessageAsk, reason: str) -> None:
        self._actors.overflowed += 1
        self.asks.drop_message(ask, MailboxFullError(reason))

    def _refuse(self, message: Any, ask: MessageAsk) -> None:
        if ask is not None:
            ask.fail(ActorStoppedError(f"{self.path} has stopped"))
        elif not isinstance(message, _Failed | Timer):
            self.runtime.drop(message, f"{self.path} has stopped")

    def stop(self, grace: float) -> None:
        """Stop after the present message. Its handler is cancelled after the grace period."""
        self._stopping = True
        self._scope.deadline = min(self._scope.deadline, anyio.current_time() + grace)
        self._parking.unpark()

    def refuse_circular_ask(self, ref: ActorRef[Any]) -> None:
        """Refuse an ask that could never end, because the asked actor waits for this one, directly or through others.

        Raises:
            CircularAskError: `SelfAskError` if the actor asks itself.
        """
        paths = [self.path]
        asked: ActorRef[Any] | None = ref
        while isinstance(asked, LocalActorRef) and asked.runtime is self.runtime:
            paths.append(asked.cell.path)
            if asked is self.ref:
                raise circular_ask_error(paths)
            asked = asked.cell.asked

    def is_running_here(self) -> bool:
        """Whether the caller is the actor's own task."""
        return anyio.get_current_task().id == self._task

    # --- Running -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """The actor's task, from its first behaviour to its end.

        Raises:
            Exception: all strategies escalated this failure; it ends the client's block.
        """
        self._task = anyio.get_current_task().id
        try:
            with self._scope:
                while not self._stopping:
                    with catch_failures(self._on_failure):
                        if self._begin is not None:
                            if await self._begin() is STOPPED:
                                self._stopping = True
                            self._begin = None
                        await self._work()
        finally:
            await self._finish()

    async def _clean_up(self, delay: float) -> None:
        """Cancel the background work of the failed instance, and wait before the next one. `stop` ends the delay."""
        self._cancel_background()
        with anyio.move_on_after(delay):
            while not self._stopping:
                await self._parking.park()
        if self._stopping:
            self._scope.cancel()  # so that no hook of the next instance runs
            await anyio.sleep_forever()

    async def _work(self) -> None:
        """Handle messages until the actor stops."""
        left = batch = self.runtime.settings.actors.batch
        while not self._stopping:
            if not self._mailbox:
                await self._parking.park()
                continue
            message, self._ask, takes_room = self._mailbox.popleft()
            if takes_room:
                self._room.release()
            if self._ask is None or not self._ask.closed:
                await self._handle(message)
            self._ask = None
            left -= 1
            if not left:
                left = batch
                await checkpoint()

    async def _handle(self, message: Any) -> None:
        if isinstance(message, _Failed):
            if message.on_failure is None:
                raise message.error
            message = message.on_failure(message.error)
        if isinstance(message, Timer):
            if message.closed:
                return
            self.timers.fired(message)
            message = message.message
        result = await self._runner.handle(message)
        if result is UNHANDLED:
            if not isinstance(message, Event):  # otherwise, each `MessageDropped` could cause the next
                self.runtime.drop(message, f"{self.path} does not handle it")
            if self._ask is not None:
                self._ask.fail(unhandled_error(self.path))
        elif result is STOPPED:
            self._stopping = True

    # --- Failure ------------------------------------------------------------------------------------------------------

    def report_failure(self, text: str, error: Exception) -> None:
        """Log a failure of the actor; ``text`` contains a placeholder for the path."""
        if self.runtime.repeat_log.allows_failure(self.path, error):
            log.error(text, self.path, exc_info=error)
        notify_failure_observers(self.ref, error)

    def _limit_hooks(self, name: str, timeout: float, *, shield: bool = False) -> Guard:
        failed = partial(self.report_failure, f"{name} of %s failed")
        return limit_hooks(f"{name} of {self.path}", timeout, log, failed, shield=shield)

    def _on_failure(self, error: Exception) -> None:
        """Fail the present ask, and do what the strategies say. An actor that is stopping stops in any case."""
        self.report_failure("%s failed", error)
        if self._ask is not None:
            failed = ActorFailedError(f"{self.path} failed: {describe_error(error)}")
            failed.__cause__ = error
            self._ask.fail(failed)
            self._ask = None
        decision = FailureDecision(Directive.stop)
        if self._runner.blueprint.strategies and not self._stopping:
            decision = self._runner.decide(error, anyio.current_time(), self.runtime.env.rng)
        if decision.reason:
            log.error("%s is stopped, because %s", self.path, decision.reason)
        if decision.directive is Directive.escalate:
            raise error
        if decision.directive is Directive.restart:
            guard = self._limit_hooks("pre_restart", self._actors.settings.grace)
            self._begin = partial(self._runner.restart, error, partial(self._clean_up, decision.delay), guard)
        elif decision.directive is Directive.stop or self._begin is not None:  # or there is no behaviour to resume
            self._failure = describe_error(error)[: messages.MAX_FAILURE_TEXT]
            self._stopping = True

    # --- The end ------------------------------------------------------------------------------------------------------

    def _cancel_background(self) -> None:
        """Cancel all timers and background tasks."""
        self.timers.cancel_all()
        for scope in list(self.background):
            scope.cancel()

    async def _finish(self) -> None:
        self._stopping = True
        self._cancel_background()
        try:
            await self._runner.stop(self._limit_hooks("post_stop", self._actors.settings.hook_timeout, shield=True))
        finally:
            self._cancel_background()  # started by post_stop
            if self._ask is not None:
                self._ask.fail(ActorStoppedError(f"{self.path} has stopped"))
            while self._room.statistics().tasks_waiting:
                self._room.release()  # each sender that waits finds that the actor has stopped
            for message, ask, _ in self._mailbox:
                self._refuse(message, ask)
            stopped = ActorStoppedError(f"{self.path} has stopped")
            self.asks.fail_all(stopped, lambda ask: ask.watched and ask.target is self.ref)
            for link, incarnation in self.watches:
                report_end(link, self.path, incarnation, self._failure)
            self._actors.forget(self)
            self.end.set()


class ClientActors:
    """All local actors of a client.

    Attributes:
        overflowed: the number of messages that found no room in a mailbox.
    """

    def __init__(self, runtime: ClientRuntime) -> None:
        self.runtime: ClientRuntime = runtime
        self.settings: ActorSettings = runtime.settings.actors
        self.overflowed: int = 0
        self._cells: dict[str, ClientCell] = {}
        self._spawned = 0

    def __len__(self) -> int:
        return len(self._cells)

    def spawn(self, behavior: Behavior[M], name: str | None, mailbox: Mailbox | None) -> LocalActorRef[M]:
        """Start an actor; see `ClusterClient.spawn`."""
        if not self.runtime.is_open:
            raise SystemClosedError(self.runtime.closed_reason)
        check_supported(behavior)
        check_instance("mailbox", mailbox, Mailbox)
        if mailbox is not None and (mailbox.max_bytes or math.inf) < math.inf:
            raise NotSupportedOnClientError("the mailboxes of a client count only messages: leave max_bytes out")
        if mailbox is None:
            settings = self.runtime.settings.client
            mailbox = Mailbox(settings.mailbox, settings.overflow)
        self._spawned += 1
        if name is None:
            name = f"${self._spawned}"
        elif check_name(name).startswith("$"):
            raise UsageError(f"{name!r}: names that begin with $ are made up for actors without one")
        path = f"/{name}"
        if path in self._cells:
            raise NameInUseError(f"{path} is alive: stop it first, or leave the name out")
        self.runtime.codec.register(*behavior_message_types(behavior))
        cell = self._cells[path] = ClientCell(self, path, behavior, self._spawned, mailbox)
        self.runtime.start_soon(cell.run, f"casty_trio client ({path})")
        return cell.ref

    def find(self, path: str, incarnation: int) -> ClientCell | None:
        """The living actor at a path; incarnation 0 matches any."""
        cell = self._cells.get(path)
        return cell if cell is not None and incarnation in (0, cell.incarnation) else None

    async def stop(self, ref: ActorRef[Any], grace: float | None) -> None:
        """Stop an actor, and wait for its end; see `ClusterClient.stop`."""
        if grace is not None:
            check_seconds("grace", grace)
        self._cell_of(ref).stop(self.settings.grace if grace is None else grace)
        await self.wait_stopped(ref)

    async def wait_stopped(self, ref: ActorRef[Any]) -> None:
        """Wait for the end of an actor; see `ClusterClient.wait_stopped`."""
        await self._cell_of(ref).end.wait()

    def _cell_of(self, ref: ActorRef[Any]) -> ClientCell:
        """The actor behind a ref, if the caller can wait for its end."""
        if not isinstance(ref, LocalActorRef) or ref.runtime is not self.runtime:
            raise UsageError(f"{ref!r} is no actor of this client")
        if ref.cell.is_running_here():
            path = ref.cell.path
            raise UsageError(f"{path} would wait for itself: an actor stops itself by returning Behaviors.stopped()")
        return ref.cell

    async def close(self, grace: float) -> None:
        """Stop all actors, and wait for their end. Handlers are cancelled after the grace period."""
        cells = list(self._cells.values())
        for cell in cells:
            cell.stop(grace)
        for cell in cells:
            await cell.end.wait()

    def forget(self, cell: ClientCell) -> None:
        """Free the name of an actor that has ended."""
        del self._cells[cell.path]
        self.runtime.events.unsubscribe(cell.ref)


def report_end(link: Link, path: str, incarnation: int, failure: str | None) -> None:
    """Tell a node that an actor which it watches has ended, or does not exist."""
    with suppress(LinkClosedError):  # the node repeats its watch on the next connection
        link.write_always(FrameKind.TERMINATED, messages.pack(messages.TerminatedFrame(path, incarnation, failure)))


def check_supported(behavior: Any) -> None:
    """Check that an actor of a client can have a behaviour.

    Raises:
        NotSupportedOnClientError: the behaviour needs a node.
        UsageError: it is no behaviour.
    """
    while is_wrapped(behavior):
        if behavior.added.observers:
            _refuse("spy")
        if behavior.added.services:
            _refuse("discoverable")
        behavior = behavior.behavior
    if not issubclass(type(behavior), Behavior):
        raise UsageError(f"{behavior!r} is no behaviour: give what Behaviors.receive(...) gives (did you call yours?)")
    if not isinstance(behavior, Receive | Setup | Instruction):
        _refuse(type(behavior).__name__.lower())


def _refuse(kind: str) -> NoReturn:
    raise NotSupportedOnClientError(
        f"{kind} needs a node: an actor of a client is made of Behaviors.receive, setup, with_lifecycle and supervise"
    )
