"""`BehaviorTestKit` runs one behaviour synchronously, without a system, and records its effects.

There is no event loop. A coroutine handler runs to its end within the call, and an error is raised if it has to wait.
The kit uses the `CurrentBehavior` of a cell, so setups and wrappers (supervision, hooks, spies) work as they do in a system.

`KitActor` has the state of the tested actor. The context, timers, stash and refs below record the calls of the behaviour.
"""

from __future__ import annotations

import inspect
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from itertools import count
from random import Random
from typing import Any, Generic, TypeVar, TypeVarTuple, cast, overload

from casty_trio.actors.current_behavior import CurrentBehavior
from casty_trio.actors.policy import ORDINARY
from casty_trio.durable.changes import Change
from casty_trio.durable.state import DurableState
from casty_trio.errors import (
    DecodeError,
    EncodeError,
    NameInUseError,
    NotWatchableError,
    StashFullError,
    UsageError,
)
from casty_trio.failure_guards import catch_failures
from casty_trio.held_calls import (
    HeldTimer,
    held_timer,
    hold,
)
from casty_trio.logs import PrefixedLog, library_logger
from casty_trio.model import context
from casty_trio.model.address import ActorAddress, check_name, quote_name
from casty_trio.model.behavior import (
    NO_WRAPPERS,
    STOPPED,
    UNHANDLED,
    Behaviors,
    Durable,
    TaskBehavior,
    check_initial_behavior,
    collect_wrappers,
)
from casty_trio.model.context import Behavior, Mailbox
from casty_trio.model.entity import EntityInfo
from casty_trio.model.events import Event, EventStream, EventTypes, SpyEvent, Terminated, check_event_types
from casty_trio.model.failures import no_child_error
from casty_trio.model.pubsub import Delivery, PubSub, Topic, actor_path, topic_name
from casty_trio.model.ref import ActorRef
from casty_trio.model.restart_strategies import Directive, RestartWindow, SupervisionStrategy, decide
from casty_trio.model.services import Listing, ReceptionistMessage, ServiceKey
from casty_trio.serialization.codec import Codec
from casty_trio.serialization.state_codec import StateCodec
from casty_trio.settings import ASK_TIMEOUT, ActorSettings
from casty_trio.testing import effects
from casty_trio.testing.failures import LivelockError, StateChangedError, WouldWaitError
from casty_trio.testing.probe import describe, listing, matches
from casty_trio.validation import check_awaitable, check_callable, check_instance

M = TypeVar("M")
N = TypeVar("N")
R = TypeVar("R")
Ts = TypeVarTuple("Ts")
F = TypeVar("F", bound=effects.Effect)
M_contra = TypeVar("M_contra", contravariant=True)

Step = Callable[[], Coroutine[Any, Any, object]]
"""Starts something that the behaviour does. The coroutine returns the same as `BehaviorTestKit._apply`."""

MOST_STEPS = 10_000
"""Steps of one call after which the behaviour probably never comes to rest. A stash has room for 1 000 messages."""

LOOPS = ("trio", "anyio", "asyncio", "sniffio")

SYSTEM = "test"


class BehaviorTestKit(Generic[M]):
    """Runs one behaviour synchronously, one message at a time, and records what it does.

    The kit needs no actor system and no event loop. It records each action of the behaviour as an effect (`effects`):
    messages sent, children spawned, timers started. Children and background tasks are recorded but not run.

    For `Behaviors.durable_state` and `Behaviors.event_sourced`, each change counts as stored when the handler has returned.
    Messages and other effects that have waited for it follow in the list. If the handler fails, there are neither. The kit
    also checks that the handler returns a new state, and does not change the state object.

    Creating the kit starts the behaviour: it runs the lifecycle hooks and the factories of `Behaviors.setup`. When a
    handler fails, the supervision strategies around the behaviour decide, as in a system. If there is none, or if one
    escalates, the actor stops and the exception is raised in the test.

    Parameters:
        behavior: the behaviour to test, as you would pass it to ``spawn``.
        name: the name of the actor.
        entity: the value of ``ctx.entity``, to test the behaviour of a sharded entity.

    Raises:
        WouldWaitError: a coroutine function waits for something while the behaviour starts.

    Examples:
        >>> from casty_trio.model import Behaviors
        >>> def greet(ctx: ActorContext[ActorRef[str]], reply_to: ActorRef[str]) -> None:
        ...     reply_to.tell("Hello")
        >>> kit = BehaviorTestKit(Behaviors.receive(greet))
        >>> ann = kit.ref("ann")
        >>> kit.run(ann)
        >>> ann.received
        ('Hello',)
    """

    def __init__(self, behavior: Behavior[M], name: str = "kit", *, entity: EntityInfo | None = None) -> None:
        check_instance("entity", entity, EntityInfo)
        self._actor = KitActor(name, entity)
        self._context = KitContext[M](self._actor)
        self._host = KitHost(self._actor)
        self._behavior = CurrentBehavior(self._host, self._actor.own, ORDINARY, self._context, behavior, NO_WRAPPERS)
        self._restart_windows: dict[SupervisionStrategy, RestartWindow] = {}
        self._current: object = None
        self._stopped = False
        self._failure: Exception | None = None
        self._hook_errors: list[Exception] = []
        self._turn(self._start)

    def __repr__(self) -> str:
        state = "stopped" if self._stopped else "running"
        return f"<BehaviorTestKit {self._actor.path}, {state}, {len(self._actor.effects)} effects>"

    # --- Running the behaviour ----------------------------------------------------------------------------------------

    def run(self, message: M) -> None:
        """Handle one message, and then the messages that it has unstashed.

        Raises:
            WouldWaitError: a coroutine handler waits for something.
            StateChangedError: a durable handler has changed the state object.
            LivelockError: the behaviour always stashes the message again, or fails at each start.
            UsageError: the actor has stopped.
            Exception: the handler's exception, if no strategy handles it.
        """
        self._turn(partial(self._handle, message))

    def signal(self, signal: Terminated) -> None:
        """Deliver the signal that a watched actor has ended.

        Raises:
            UsageError: the actor does not watch the terminated one, or it has stopped.
            DeathPactError: the behaviour has no ``on_signal``, and no strategy handles this.
        """
        if signal.ref not in self._actor.watching:
            raise UsageError(f"{self._actor.path} does not watch {signal.ref!r}: it would not receive this signal")
        self._turn(partial(self._handle_signal, signal))

    def fire(self, timer: str) -> None:
        """Let a timer expire now, and handle its message.

        Raises:
            UsageError: no timer with this name is running.
        """
        started = self._actor.timers.get(timer)
        if started is None:
            raise UsageError(f"no timer {timer!r} is running; there are {sorted(self._actor.timers)}")
        if not started.periodic:
            del self._actor.timers[timer]
        self._turn(partial(self._handle, started.message))

    def run_waiting(self) -> int:
        """Handle all messages sent to the actor's own ref and its adapters, and return their number.

        Raises:
            LivelockError: the behaviour always sends itself a further message.
        """
        count, most = 0, len(self._actor.waiting) + MOST_STEPS
        while self._actor.waiting and not self._stopped:
            if count == most:
                raise self._livelock()
            message, adapt = self._actor.waiting.popleft()
            count += 1
            self._turn(partial(self._handle, message, adapt))
        return count

    def stop(self) -> None:
        """Stop the actor, as its parent would. Stopping twice is not an error."""
        if not self._stopped:
            self._turn(partial(self._apply, STOPPED))

    # --- Effects and state --------------------------------------------------------------------------------------------

    def effects(self) -> tuple[effects.Effect, ...]:
        """Remove and return the recorded effects, in order."""
        taken = tuple(self._actor.effects)
        self._actor.effects.clear()
        return taken

    @overload
    def expect_effect(self, wanted: type[F]) -> F: ...
    @overload
    def expect_effect(self, wanted: F) -> F: ...
    @overload
    def expect_effect(self, wanted: Callable[[Any], object]) -> Any: ...
    def expect_effect(self, wanted: Any) -> Any:
        """Remove and return the first matching effect. The other effects stay.

        Parameters:
            wanted: the expected effect, a class of effects, or a function that returns true for the effect.

        Raises:
            AssertionError: no effect matches; the message lists the recorded ones.
            UsageError: ``wanted`` is an async function.
        """
        for index, effect in enumerate(self._actor.effects):
            if matches(wanted, effect):
                return self._actor.effects.pop(index)
        raise AssertionError(f"expected {describe(wanted)}, but {self._actor.path} did:{listing(self._actor.effects)}")

    def expect_no_effects(self) -> None:
        """Check that no recorded effect is left.

        Raises:
            AssertionError: there are effects; the message lists them.
        """
        if self._actor.effects:
            raise AssertionError(f"expected no effects, but {self._actor.path} did:{listing(self._actor.effects)}")

    @property
    def behavior(self) -> Behavior[M] | None:
        """The behaviour for the next message; None after the actor has stopped."""
        return None if self._stopped else self._behavior.receive

    @property
    def stopped(self) -> bool:
        """Whether the actor has stopped."""
        return self._stopped

    @property
    def failure(self) -> Exception | None:
        """The exception that stopped the actor; None if it runs or has stopped normally."""
        return self._failure

    @property
    def state(self) -> Any:
        """The state of a durable behaviour; None for other behaviours."""
        return None if self._host.state is None else self._host.state.value

    # --- Refs ---------------------------------------------------------------------------------------------------------

    @property
    def self_ref(self) -> ActorRef[M]:
        """The actor's own ref, ``ctx.self``. Messages sent to it wait for `run_waiting`."""
        return self._actor.own

    @property
    def waiting(self) -> tuple[Any, ...]:
        """Messages sent to the actor's own ref and its adapters that `run_waiting` has not handled yet."""
        return tuple(message for message, _ in self._actor.waiting)

    def ref(self, name: str | None = None, *, on_message: Callable[[Any], object] | None = None) -> RecordingRef[Any]:
        """Create a `RecordingRef`, to use as a recipient in messages.

        Parameters:
            name: the name of the recipient.
            on_message: called with each message that the ref receives.
        """
        return RecordingRef(name, on_message=on_message)

    def child(self, name: str) -> RecordingRef[Any]:
        """The ref of a running child. It records the messages that the child receives.

        Raises:
            UsageError: there is no such child.
        """
        child = self._actor.children.get(f"{self._actor.path}/{name}")
        if child is None:
            raise UsageError(f"{self._actor.path} has no child {name!r}; there are {list(self._actor.children)}")
        return child

    def entity_ref(self, shard_type: str, entity_id: str) -> RecordingRef[Any]:
        """The ref that ``ctx.system.entity_ref`` returns to the actor. It records the messages that the entity receives.

        Examples:
            >>> kit.entity_ref("account", "bob").received  # doctest: +SKIP
            (Credit(amount=5),)
        """
        return self._actor.entity_ref(shard_type, entity_id)

    # --- Steps --------------------------------------------------------------------------------------------------------

    def _turn(self, first: Step) -> None:
        """Run a step, and then the restarts and unstashed messages that follow from it."""
        if self._stopped:
            raise UsageError(f"{self._actor.path} has stopped: make a new kit")
        actor, step = self._actor, first
        with actor.recording():
            for _ in range(MOST_STEPS):
                restart = self._step(step)
                if restart is not None:
                    step = restart
                elif actor.unstashed and not self._stopped:
                    step = partial(self._handle, actor.unstashed.popleft())
                else:
                    break
            else:
                raise self._livelock()
        if self._hook_errors:
            errors, self._hook_errors = self._hook_errors, []
            raise errors[0]

    def _livelock(self) -> LivelockError:
        self._stopped = True
        return LivelockError(
            f"{self._actor.path} has not come to rest after {MOST_STEPS} steps: it fails at each start, stashes each "
            "message again, or always sends itself a further message"
        )

    def _step(self, step: Step) -> Step | None:
        """Run a step. Return the restart that follows from a failure, if there is one."""
        try:
            result = self._complete(step())
            if result is STOPPED:
                self._end(None)
            elif result is UNHANDLED:
                self._actor.record(effects.Unhandled(self._current))
        except (WouldWaitError, StateChangedError):  # no strategy decides about errors of the test
            self._stopped = True
            raise
        except Exception as error:
            if _is_from_a_loop(error):
                self._stopped = True
                only = "if it only reads the clock or sets a deadline, write an async test"
                raise self._actor.would_wait(f"something of the event loop ({only})") from error
            return self._failed(error)
        return None

    async def _start(self) -> object:
        await self._behavior.run_start_hooks()
        return await self._apply(self._behavior.initial)

    async def _restart(self, failure: Exception) -> object:
        await self._behavior.run_pre_restart(partial(catch_failures, partial(_collect, self._hook_errors)), failure)
        self._behavior.forget_handler()
        self._actor.clear()
        return await self._start()

    def _handle(self, message: Any, adapt: Callable[[Any], Any] | None = None) -> Coroutine[Any, Any, object]:
        self._current = message if adapt is None else adapt(message)
        # This is no coroutine function, because that would turn a `StopIteration` of the handler into a `RuntimeError`.
        return self._apply(self._behavior.handler(self._context, self._current))

    def _handle_signal(self, signal: Terminated) -> Coroutine[Any, Any, object]:
        self._current = signal
        self._actor.watching.pop(signal.ref, None)
        self._actor.children.pop(signal.ref.path, None)
        return self._apply(self._behavior.handle_signal(signal))

    async def _apply(self, result: object) -> object:
        """Apply the result of a handler or setup. Returns `STOPPED`, `UNHANDLED` or None."""
        while inspect.iscoroutine(pending := self._behavior.apply(result)):
            result = await pending
        if isinstance(pending, TaskBehavior):
            raise self._actor.would_wait("the messages of a Behaviors.task(...)")
        return pending

    def _complete(self, coroutine: Coroutine[Any, Any, object]) -> object:
        """Run a coroutine to its end, and return its result."""
        try:
            coroutine.send(None)
        except StopIteration as end:
            return end.value
        would_wait = self._actor.would_wait("something")
        with suppress(StopIteration, WouldWaitError):
            coroutine.throw(would_wait)  # so that its traceback shows where the handler waits
        coroutine.close()
        raise would_wait

    # --- Failures and the end -----------------------------------------------------------------------------------------

    def _failed(self, failure: Exception) -> Step | None:
        """Do what the strategies say. Return the restart if they want one."""
        if self._stopped:  # a `post_stop` hook has failed, and no strategy decides about that
            self._failure = failure if self._failure is None else self._failure
            raise failure
        try:
            directive, delay, _ = decide(
                self._behavior.blueprint.strategies, failure, self._restart_windows, 0.0, _NoJitter()
            )
        except UsageError:
            self._end(failure)
            raise
        if directive is Directive.restart:
            self._actor.record(effects.Restarted(failure, delay))
            return partial(self._restart, failure)
        if directive is Directive.resume and self._behavior.receive is not None:
            self._actor.record(effects.Resumed(failure))
        else:
            self._end(failure)
            if directive is Directive.escalate:
                raise failure
        return None

    def _end(self, failure: Exception | None) -> None:
        self._stopped = True
        self._failure = failure
        self._actor.clear()
        self._actor.unstashed.clear()
        errors: list[Exception] = []
        self._complete(self._behavior.run_post_stop(partial(catch_failures, errors.append)))
        if errors:
            raise errors[0]


class _NoJitter(Random):
    """Makes the delay before a restart reproducible: the middle of its range."""

    def random(self) -> float:
        return 0.5


def _collect(errors: list[Exception], error: Exception) -> None:
    """Add the failure of a hook to a list. Errors of the test are raised, and `BehaviorTestKit` handles them."""
    if isinstance(error, (WouldWaitError, StateChangedError)) or _is_from_a_loop(error):
        raise error
    errors.append(error)


def _is_from_a_loop(error: BaseException) -> bool:
    """Whether an event-loop library has raised the error, because no loop is running."""
    if not isinstance(error, (RuntimeError, AttributeError)):
        return False
    traceback = error.__traceback__
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    return traceback is not None and str(traceback.tb_frame.f_globals.get("__name__")).split(".")[0] in LOOPS


# --- The tested actor -------------------------------------------------------------------------------------------------


_recorded_actor: ContextVar[KitActor | None] = ContextVar("_recorded_actor", default=None)
_numbers = count(1)


def _address(path: str) -> ActorAddress:
    """A new unique address."""
    return ActorAddress(SYSTEM, path, incarnation=next(_numbers))


class RecordingRef(ActorRef[M_contra]):
    """A ref without an actor that records its messages. Pass it to behaviours that you test with `BehaviorTestKit`.

    Parameters:
        name: the name in its path; by default a generated one.
        on_message: called immediately with each message. It can answer an ask: ``lambda get: get.reply_to.tell(1)``. If it
            raises an exception, the ask raises it.

    Examples:
        >>> archive = RecordingRef[str]("archive")
        >>> archive.tell("a letter")
        >>> archive.received
        ('a letter',)
    """

    __slots__ = ("_address", "_on_message", "_received")

    def __init__(self, name: str | None = None, *, on_message: Callable[[Any], object] | None = None) -> None:
        self._address = _address(f"/{check_name(name) if name is not None else f'ref-{next(_numbers)}'}")
        self._on_message = on_message
        self._received: list[Any] = []

    @property
    def address(self) -> ActorAddress:
        return self._address

    @property
    def received(self) -> tuple[Any, ...]:
        """All messages so far, in order."""
        return tuple(self._received)

    def _tell_now(self, message: M_contra) -> None:
        actor = _recorded_actor.get()
        if actor is not None and not (isinstance(message, SpyEvent) and message.actor_path == actor.path):  # not its spy
            actor.record(effects.Told(self, message))
        self.accept(message)

    async def send(self, message: M_contra) -> None:
        self.tell(message)

    def accept(self, message: Any) -> None:
        """Record a message, and answer it if the test has defined an answer."""
        self._received.append(message)
        if self._on_message is not None:
            token = _recorded_actor.set(None)  # what another actor does is no effect of the tested behaviour
            try:
                self._on_message(message)
            finally:
                _recorded_actor.reset(token)


def _ref_at(path: str, on_message: Callable[[Any], object] | None = None) -> RecordingRef[Any]:
    """A `RecordingRef` with any path, for example one below the tested actor."""
    ref: Any = RecordingRef[Any](on_message=on_message)
    ref._address = _address(path)
    return cast("RecordingRef[Any]", ref)


class KitActor:
    """State of the tested actor: effects, children, timers, stash and queued messages."""

    def __init__(self, name: str, entity: EntityInfo | None = None) -> None:
        self.path: str = f"/{check_name(name)}"
        self.entity: EntityInfo | None = entity
        self.effects: list[effects.Effect] = []
        self.children: dict[str, RecordingRef[Any]] = {}
        self.stopping: list[str] = []
        self.watching: dict[ActorRef[Any], None] = {}
        self.timers: dict[str, effects.TimerStarted] = {}
        self.stored_timers: set[str] = set()  # the names of timers that survive a restart
        self.stash: list[Any] = []
        self.unstashed: deque[Any] = deque()  # messages that are handled right after the current one
        self.waiting: deque[tuple[Any, Callable[[Any], Any] | None]] = deque()
        self.entities: dict[str, RecordingRef[Any]] = {}
        self.unnamed: int = 0
        self.own: RecordingRef[Any] = self.queueing_ref(self.path)

    @contextmanager
    def recording(self) -> Generator[None, None, None]:
        """While this block is active, actions are recorded as effects of the behaviour."""
        token = _recorded_actor.set(self)
        try:
            yield
        finally:
            _recorded_actor.reset(token)
            for path in self.stopping:  # stopped children, whose names are free now
                self.children.pop(path, None)
            self.stopping.clear()

    def queueing_ref(self, path: str, adapt: Callable[[Any], Any] | None = None) -> RecordingRef[Any]:
        """The behaviour's own ref or an adapter. Messages to it are queued until the test handles them."""
        return _ref_at(path, lambda message: self.waiting.append((message, adapt)))

    def record(self, effect: effects.Effect) -> None:
        """Record an effect. Actions of the test itself are not recorded."""
        if _recorded_actor.get() is self:
            self.effects.append(effect)

    def record_later(self, effect: effects.Effect) -> None:
        """Record an effect of a durable handler when its state is stored; any other effect at once."""
        if not hold(self.record, effect):
            self.record(effect)

    def entity_ref(self, shard_type: str, entity_id: str) -> RecordingRef[Any]:
        """The ref of an entity, always the same one."""
        path = f"/{shard_type}/{quote_name(entity_id)}"
        return self.entities.setdefault(path, _ref_at(path))

    def spawn(self, path: str, behavior: Behavior[Any], name: str | None, mailbox: Mailbox | None) -> RecordingRef[Any]:
        """Record a new child and reserve its name."""
        check_initial_behavior(collect_wrappers(behavior)[0])
        if name is None:
            self.unnamed += 1
            name = f"${self.unnamed}"
        elif check_name(name).startswith("$"):
            raise NameInUseError(f"{name!r}: names that begin with $ are given by the system")
        if f"{path}/{name}" in self.children:
            raise NameInUseError(f"{path}/{name} is alive: stop it first, or leave the name out")
        ref = self.children[f"{path}/{name}"] = _ref_at(f"{path}/{name}")
        self.record(effects.Spawned(ref, behavior, mailbox))
        return ref

    def clear(self) -> None:
        """Discard the children and timers of an ended instance, except stored timers, and unstash its messages.

        Watches of its children end too. Watches of other actors continue.
        """
        for path, child in list(self.children.items()):
            if path.startswith(f"{self.path}/"):  # others belong to the system, and live on
                del self.children[path]
                self.watching.pop(child, None)
        self.stopping.clear()
        self.timers = {name: timer for name, timer in self.timers.items() if name in self.stored_timers}
        self.unstashed.extendleft(reversed(self.stash))
        self.stash.clear()

    def would_wait(self, what: str) -> WouldWaitError:
        """Create the error for a wait."""
        return WouldWaitError(
            f"{self.path} waits for {what}: a kit has no clock and no tasks, so nothing would end that; "
            "test it in an ActorSystem, with a TestProbe"
        )

    async def ask(self, ref: ActorRef[Any], msg_factory: Callable[[ActorRef[Any]], Any], timeout: float) -> Any:
        """Ask a ref that answers immediately."""
        reply_ref = _ref_at("/$asks")
        message = msg_factory(reply_ref)
        self.record(effects.Asked(ref, message, timeout))
        if isinstance(ref, RecordingRef):
            ref.accept(message)
        if not reply_ref.received:
            raise self.would_wait(f"a reply from {ref!r} (give it kit.ref(on_message=...), which answers)")
        return reply_ref.received[0]


class KitTimers(context.Timers[M]):
    """Timers that expire only through `BehaviorTestKit.fire`."""

    __slots__ = ("_actor",)

    def __init__(self, actor: KitActor) -> None:
        self._actor = actor

    def cancel(self, name: str) -> bool:
        was_active = self.is_active(name)
        if hold(self.cancel, name, kind=HeldTimer):
            return was_active
        if self._actor.timers.pop(name, None) is None:
            return False
        self._actor.record(effects.TimerCancelled(name))
        return True

    def is_active(self, name: str) -> bool:
        call = held_timer(name)
        return name in self._actor.timers if call is None else call.is_start

    def _start(self, name: str, delay: float, message: M, interval: float | None) -> None:
        if hold(self._start, name, delay, message, interval, kind=HeldTimer):
            return
        self._actor.stored_timers.discard(name)
        timer = self._actor.timers[name] = effects.TimerStarted(name, delay, message, periodic=interval is not None)
        self._actor.record(timer)


class KitStash(context.Stash[M]):
    """Stash of the tested actor. After `unstash_all`, its messages are handled directly after the current one."""

    __slots__ = ("_actor",)

    def __init__(self, actor: KitActor) -> None:
        self._actor = actor

    def __len__(self) -> int:
        return len(self._actor.stash)

    @property
    def capacity(self) -> int:
        return ActorSettings().stash_capacity

    def add(self, message: M) -> None:
        if len(self) >= self.capacity:
            raise StashFullError(f"the stash of {self._actor.path} is full: {self.capacity} messages wait in it")
        self._actor.stash.append(message)
        self._actor.record(effects.Stashed(message))

    def unstash_all(self) -> None:
        actor = self._actor
        actor.record(effects.Unstashed(tuple(actor.stash)))
        actor.unstashed.extendleft(reversed(actor.stash))
        actor.stash.clear()


class KitEventStream(EventStream):
    """Records subscriptions. There are no events."""

    def __init__(self, actor: KitActor) -> None:
        self._actor = actor

    def subscribe(self, ref: ActorRef[Any], event_type: type[Event] | EventTypes) -> None:
        for each in check_event_types(event_type):
            self._actor.record(effects.Subscribed(each, ref))

    def unsubscribe(self, ref: ActorRef[Any], event_type: type[Event] | EventTypes | None = None) -> None:
        for each in check_event_types(Event if event_type is None else event_type):
            self._actor.record(effects.Unsubscribed(each, ref))


class KitPubSub(PubSub):
    """Records subscriptions and publications. Each message counts as delivered to one subscriber."""

    __slots__ = ("_actor",)

    def __init__(self, actor: KitActor) -> None:
        self._actor = actor

    def subscribe(self, topic: Topic[Any] | str, ref: ActorRef[Any], *, group: str | None = None) -> None:
        self._actor.record(effects.Subscribed(topic_name(topic), ref, group))

    def unsubscribe(self, topic: Topic[Any] | str, ref: ActorRef[Any], *, group: str | None = None) -> None:
        self._actor.record(effects.Unsubscribed(topic_name(topic), ref, group))

    def publish(self, topic: Topic[Any] | str, message: Any) -> int:
        self._actor.record_later(effects.Published(topic_name(topic), message))
        return 1

    async def publish_confirmed(self, topic: Topic[Any] | str, message: Any, *, timeout: float = ASK_TIMEOUT) -> Delivery:
        return Delivery(copies=1, delivered=self.publish(topic, message))

    def put(self, ref: ActorRef[Any]) -> None:
        self.subscribe(ref.path, ref)

    def remove(self, ref: ActorRef[Any]) -> None:
        self.unsubscribe(ref.path, ref)

    def send(self, path: str, message: Any, *, local_affinity: bool = False) -> bool:
        return self.publish(actor_path(path), message) == 1

    def send_to_all(self, path: str, message: Any, *, exclude_self: bool = False) -> int:
        return self.publish(actor_path(path), message)

    def topics(self) -> tuple[str, ...]:
        return ()

    def count_subscribers(self, topic: Topic[Any] | str) -> int:
        return 1


class KitSystem(context.System):
    """The part of the system that a behaviour can use: spawning, sending and subscribing."""

    __slots__ = ("_actor", "_dead_letters", "_event_stream", "_pubsub", "_receptionist")

    def __init__(self, actor: KitActor) -> None:
        self._actor = actor
        self._dead_letters = _ref_at("/$dead-letters")
        self._event_stream = KitEventStream(actor)
        self._pubsub = KitPubSub(actor)
        self._receptionist = _ref_at("/$receptionist")

    @property
    def name(self) -> str:
        return SYSTEM

    def spawn(self, behavior: Behavior[N], name: str | None = None, *, mailbox: Mailbox | None = None) -> ActorRef[N]:
        return self._actor.spawn("", behavior, name, mailbox)

    async def ask(
        self,
        ref: ActorRef[Any],
        msg_factory: Callable[..., Any],
        *,
        timeout: float = ASK_TIMEOUT,
        watch: bool = False,
        idempotency_key: str | None = None,
    ) -> Any:
        return await self._actor.ask(ref, msg_factory, timeout)

    async def stop(self, ref: ActorRef[Any], *, grace: float | None = None) -> None:
        raise self._actor.would_wait(f"the end of {ref!r}")

    async def wait_stopped(self, ref: ActorRef[Any]) -> None:
        raise self._actor.would_wait(f"the end of {ref!r}")

    def lookup(self, path: str | ServiceKey[Any]) -> Any:
        if not isinstance(path, str):
            return _nobody(path)
        path = "/" + path.strip("/")
        return self._actor.own if path == self._actor.path else self._actor.children.get(path)

    def entity_ref(self, shard_type: str, entity_id: str) -> ActorRef[Any]:
        return self._actor.entity_ref(shard_type, entity_id)

    @property
    def receptionist(self) -> ActorRef[ReceptionistMessage]:
        return self._receptionist

    @property
    def dead_letters(self) -> ActorRef[Any]:
        return self._dead_letters

    @property
    def event_stream(self) -> EventStream:
        return self._event_stream

    @property
    def pubsub(self) -> PubSub:
        return self._pubsub


async def _nobody(key: ServiceKey[N]) -> Listing[N]:
    """An empty listing of a service, because no other actor exists in a kit."""
    return Listing(key)


class KitContext(context.ActorContext[M]):
    """The context of a behaviour in a kit."""

    __slots__ = ("_actor", "_stash", "_system", "_timers")

    def __init__(self, actor: KitActor) -> None:
        self._actor = actor
        self._stash = KitStash[M](actor)
        self._system = KitSystem(actor)
        self._timers = KitTimers[M](actor)

    def __repr__(self) -> str:
        return f"<KitContext of {self._actor.path}>"

    @property
    def self(self) -> ActorRef[M]:
        return self._actor.own

    @property
    def system(self) -> context.System:
        return self._system

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        return PrefixedLog(library_logger("actor"), "actor", self._actor.path)

    def spawn(self, behavior: Behavior[N], name: str | None = None, *, mailbox: Mailbox | None = None) -> ActorRef[N]:
        return self._actor.spawn(self._actor.path, behavior, name, mailbox)

    def stop(self, ref: ActorRef[Any]) -> None:
        if self._actor.children.get(ref.path) != ref or not ref.path.startswith(f"{self._actor.path}/"):
            raise no_child_error(ref, self._actor.path)
        self._stop(ref)

    def _stop(self, ref: ActorRef[Any]) -> None:
        if hold(self._stop, ref):
            return
        self._actor.stopping.append(ref.path)
        self._actor.record(effects.ChildStopped(ref))

    def watch(self, ref: ActorRef[Any]) -> None:
        if ref == self._actor.own:
            raise NotWatchableError(f"{self._actor.path} cannot watch itself")
        if ref not in self._actor.watching:
            self._actor.watching[ref] = None
            self._actor.record(effects.Watched(ref))

    def unwatch(self, ref: ActorRef[Any]) -> None:
        if self._actor.watching.pop(ref, self) is None:
            self._actor.record(effects.Unwatched(ref))

    @property
    def timers(self) -> context.Timers[M]:
        return self._timers

    @property
    def stash(self) -> context.Stash[M]:
        return self._stash

    @property
    def entity(self) -> EntityInfo:
        if self._actor.entity is None:
            raise UsageError(f"{self._actor.path} is no entity: give the kit an entity=EntityInfo(...)")
        return self._actor.entity

    def passivate(self) -> None:
        if self._actor.entity is None:
            raise UsageError(f"{self._actor.path} is no entity: give the kit an entity=EntityInfo(...)")
        self._actor.record_later(effects.Passivated())

    @property
    def deadline(self) -> float:
        return math.inf

    @property
    def ask_id(self) -> str:
        return ""

    def adapter(self, adapt: Callable[[N], M]) -> ActorRef[N]:
        check_callable("the function of an adapter", adapt)
        ref = self._actor.queueing_ref(f"{self._actor.path}/$adapter", adapt)
        self._actor.record(effects.AdapterMade(ref, adapt))
        return ref

    def start_soon(self, run: Callable[[*Ts], Awaitable[object]], *args: *Ts) -> None:
        check_callable("what is to run in the background", run)
        self._actor.record_later(effects.StartedSoon(run, args))

    def pipe_to_self(
        self,
        awaitable: Awaitable[R],
        mapper: Callable[[R], M] | None = None,
        on_failure: Callable[[Exception], M] | None = None,
    ) -> None:
        check_awaitable("what is piped", awaitable)
        name = getattr(awaitable, "__qualname__", None) or type(awaitable).__name__
        is_ask = inspect.iscoroutine(awaitable) and awaitable.cr_code in _ASKS
        ask = dict(inspect.getcoroutinelocals(cast("Any", awaitable))) if is_ask else None
        close = getattr(awaitable, "close", None)
        if close is not None:
            close()  # a coroutine that nobody will await
        if ask is not None:
            self._actor.record_later(effects.Asked(ask["ref"], ask["msg_factory"](_ref_at("/$asks")), ask["timeout"]))
        self._actor.record_later(effects.PipedToSelf(name, mapper, on_failure))

    async def ask(
        self,
        ref: ActorRef[Any],
        msg_factory: Callable[..., Any],
        *,
        timeout: float = ASK_TIMEOUT,
        watch: bool = False,
        idempotency_key: str | None = None,
    ) -> Any:
        return await self._actor.ask(ref, msg_factory, timeout)


_ASKS = {cast("Any", method).__code__ for method in (KitContext[Any].ask, KitSystem.ask, context.Asker.ask_or_none)}
"""The code of all methods that ask: `KitContext.pipe_to_self` recognizes their coroutines by it."""


class KitHost:
    """The `BehaviorHost` of a kit. It runs durable handlers, and records each change as soon as the handler has returned.

    Parameters:
        actor: the tested actor.

    Attributes:
        state: None before the behaviour begins.
    """

    def __init__(self, actor: KitActor) -> None:
        self.state: DurableState | None = None
        self.clock: Callable[[], float] = lambda: 0.0
        self._actor = actor
        self._codec = StateCodec(Codec(), self._write_ref, self._read_ref)
        self._revision = 0

    def offer_services(self, ref: object, behavior: object, keys: object) -> None:
        """Do nothing, because no other actor could look for a service."""

    async def begin_durable(self, ref: object, behavior: Durable[Any]) -> Behavior[Any]:
        """Return the behaviour that handles the messages. After a restart, it continues with the last stored state."""
        if self.state is None:
            self.state = DurableState(self._actor.path, behavior, self._codec, self._on_snapshot_failed)
            self.state.load(None, 0)
        else:
            self.state.restart(behavior)
        return Behaviors.receive(self._handle)

    def _handle(self, ctx: Any, message: Any) -> Behavior[Any]:
        state, actor = self.state, self._actor
        assert state is not None  # `begin_durable` has set it
        former = state.value
        before = self._encoded(former)
        change, result, calls = state.handle(ctx, message, self._revision, lambda change, calls: change)
        if self._encoded(former) != before:
            raise StateChangedError(
                f"{actor.path} has changed its state object while it handled {message!r}: return a new object, because "
                "held replies and a later failure may still need the former one"
            )
        first = len(actor.effects)
        if change is not None and change.deletes_state:
            actor.timers = {name: timer for name, timer in actor.timers.items() if name not in actor.stored_timers}
        for call in calls:
            call()
            if isinstance(call, HeldTimer) and call.once is not None:
                actor.stored_timers.add(call.name)
        if change is not None:
            self._revision = change.revision
            actor.effects.insert(first, self._stored(state, change, tuple(actor.effects[first:])))
        return result

    def _on_snapshot_failed(self, path: str, reason: str) -> None:
        """A system only logs this, where a test would miss it."""
        raise EncodeError(f"{path} cannot store a snapshot: {reason}")

    def _stored(self, state: DurableState, change: Change, held: tuple[effects.Effect, ...]) -> effects.Effect:
        if change.events:
            return effects.EventsStored(tuple(map(self._codec.decode, change.events)), held)
        if change.state is None:
            return effects.StateDeleted(held, events=bool(change.erases_until))
        return effects.StateStored(state.value, held)

    def _encoded(self, state: object) -> bytes | None:
        try:
            return self._codec.encode(state)
        except EncodeError:  # the state of an event-sourced actor may contain anything
            return None

    def _write_ref(self, ref: ActorRef[Any]) -> tuple[int, bytes] | None:
        """Encode a ref of ``ctx.system.entity_ref``, or that of this entity. Others do not outlive their nodes."""
        is_entity = self._actor.entities.get(ref.path) is ref or (ref is self._actor.own and self._actor.entity is not None)
        return (1, ref.path.encode()) if is_entity else None

    def _read_ref(self, code: int, payload: memoryview) -> ActorRef[Any]:
        path = bytes(payload).decode()
        ref = self._actor.own if path == self._actor.path else self._actor.entities.get(path)
        if ref is None:
            raise DecodeError("the ref of an entity that this kit does not know")
        return ref
