"""Effects that `BehaviorTestKit` records: one frozen value for each action of a behaviour.

Effects compare by value, so a test can write down the expected one. Behaviours and functions in them compare by
identity.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from casty_trio.model.context import Behavior, Mailbox
from casty_trio.model.events import Event
from casty_trio.model.ref import ActorRef


@dataclass(frozen=True, slots=True)
class Effect:
    """Base class of all effects."""


@dataclass(frozen=True, slots=True)
class Told(Effect):
    """The behaviour sent a message with `tell` or `send`, to a ref of the kit or to itself.

    Parameters:
        ref: the recipient.
        message: the message.
    """

    ref: ActorRef[Any]
    message: object


@dataclass(frozen=True, slots=True)
class Asked(Effect):
    """The behaviour asked a ref of the kit.

    Parameters:
        ref: the asked actor.
        message: the message, which contains the reply ref.
        timeout: the timeout of the ask, in seconds.
    """

    ref: ActorRef[Any]
    message: object
    timeout: float


@dataclass(frozen=True, slots=True)
class Spawned(Effect):
    """The behaviour spawned a child. The child does not run; test its behaviour with another kit.

    Parameters:
        ref: the child.
        behavior: the child's behaviour, including wrappers.
        mailbox: the limit of its mailbox, if there is one.
    """

    ref: ActorRef[Any]
    behavior: Behavior[Any]
    mailbox: Mailbox | None = None

    @property
    def name(self) -> str:
        """The child's name, the last part of its path."""
        return self.ref.address.name


@dataclass(frozen=True, slots=True)
class ChildStopped(Effect):
    """The behaviour stopped a child.

    Parameters:
        ref: the child.
    """

    ref: ActorRef[Any]


@dataclass(frozen=True, slots=True)
class Watched(Effect):
    """The behaviour started to watch an actor.

    Parameters:
        ref: the actor.
    """

    ref: ActorRef[Any]


@dataclass(frozen=True, slots=True)
class Unwatched(Effect):
    """The behaviour stopped watching an actor.

    Parameters:
        ref: the actor.
    """

    ref: ActorRef[Any]


@dataclass(frozen=True, slots=True)
class Subscribed(Effect):
    """The behaviour subscribed an actor, with ``ctx.system.event_stream`` or ``ctx.system.pubsub``.

    Parameters:
        source: a class of events, the name of a topic, or the path of an actor that was registered with ``put``.
        ref: the actor.
        group: its group of subscribers to the topic, if there is one.
    """

    source: type[Event] | str
    ref: ActorRef[Any]
    group: str | None = None


@dataclass(frozen=True, slots=True)
class Unsubscribed(Effect):
    """The behaviour ended a subscription.

    Parameters:
        source: see `Subscribed`; `Event` for all events.
        ref: the actor.
        group: see `Subscribed`.
    """

    source: type[Event] | str
    ref: ActorRef[Any]
    group: str | None = None


@dataclass(frozen=True, slots=True)
class Published(Effect):
    """The behaviour sent a message with ``ctx.system.pubsub``.

    Parameters:
        topic: the name of the topic, or the path of the recipients.
        message: the message.
    """

    topic: str
    message: object


@dataclass(frozen=True, slots=True)
class TimerStarted(Effect):
    """The behaviour started a timer. `BehaviorTestKit.fire` lets it expire.

    Parameters:
        name: the timer's name.
        delay: the delay in seconds; for a periodic timer, the interval.
        message: the message that the actor receives when the timer expires.
        periodic: whether the timer repeats.
    """

    name: str
    delay: float
    message: object
    periodic: bool = False


@dataclass(frozen=True, slots=True)
class TimerCancelled(Effect):
    """The behaviour cancelled a running timer.

    Parameters:
        name: the timer's name.
    """

    name: str


@dataclass(frozen=True, slots=True)
class Stashed(Effect):
    """The behaviour stashed the current message.

    Parameters:
        message: the message.
    """

    message: object


@dataclass(frozen=True, slots=True)
class Unstashed(Effect):
    """The behaviour unstashed its messages. The kit handles them right after the current one.

    Parameters:
        messages: the messages, in order.
    """

    messages: tuple[object, ...]


@dataclass(frozen=True, slots=True)
class AdapterMade(Effect):
    """The behaviour created an adapter: a ref for messages of another type.

    Parameters:
        ref: the adapter. Messages sent to it wait for `BehaviorTestKit.run_waiting`.
        adapt: converts such a message to one of the behaviour's own type.
    """

    ref: ActorRef[Any]
    adapt: Callable[[Any], Any]


@dataclass(frozen=True, slots=True)
class StartedSoon(Effect):
    """The behaviour started a background task. The task does not run.

    Parameters:
        run: the coroutine function.
        args: its arguments.
    """

    run: Callable[..., Awaitable[object]]
    args: tuple[object, ...] = ()


@dataclass(frozen=True, slots=True)
class PipedToSelf(Effect):
    """The behaviour called ``ctx.pipe_to_self``. The kit does not await the coroutine. Use `message` or `failure` to
    simulate its end. If the coroutine is ``ctx.ask(...)``, there is an `Asked` before this effect.

    Parameters:
        name: the name of the coroutine function.
        mapper: converts the result to a message; None if the result is the message.
        on_failure: converts an exception to a message; None if an exception is a failure of the actor.

    Examples:
        >>> piped = kit.expect_effect(PipedToSelf)
        >>> kit.run(piped.message("sunny"))
    """

    name: str
    mapper: Callable[[Any], Any] | None = None
    on_failure: Callable[[Exception], Any] | None = None

    def message(self, result: object) -> Any:
        """The message that the actor receives for this result."""
        return result if self.mapper is None else self.mapper(result)

    def failure(self, error: Exception) -> Any:
        """The message that the actor receives when the coroutine raises this exception.

        Raises:
            Exception: the given exception, if there is no ``on_failure``.
        """
        if self.on_failure is None:
            raise error
        return self.on_failure(error)


@dataclass(frozen=True, slots=True)
class Unhandled(Effect):
    """The behaviour returned `Behaviors.unhandled()`.

    Parameters:
        message: the current message.
    """

    message: object


@dataclass(frozen=True, slots=True)
class Passivated(Effect):
    """The behaviour called ``ctx.passivate``. In a system, the entity would stop as soon as its mailbox is empty."""


@dataclass(frozen=True, slots=True)
class Restarted(Effect):
    """The actor failed, and its strategy restarted it. Hooks have run, timers and children are stopped, and the initial
    behaviour is active again.

    Parameters:
        failure: the exception.
        delay: the backoff before the restart in seconds, without jitter.
    """

    failure: Exception
    delay: float = 0.0


@dataclass(frozen=True, slots=True)
class Resumed(Effect):
    """The actor failed, and its strategy let it continue.

    Parameters:
        failure: the exception.
    """

    failure: Exception


@dataclass(frozen=True, slots=True)
class StateStored(Effect):
    """A handler of `Behaviors.durable_state` returned a new state.

    Parameters:
        state: the new state.
        held: the effects that waited until the state was stored. They follow in the list of effects, too. They are ignored
            when two values are compared.
    """

    state: object
    held: tuple[Effect, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True)
class StateDeleted(Effect):
    """A durable handler returned `Behaviors.deleted()`. This also cancels its earlier timers.

    Parameters:
        held: see `StateStored`.
        events: whether it has passed ``events=True``.
    """

    held: tuple[Effect, ...] = field(default=(), compare=False)
    events: bool = False


@dataclass(frozen=True, slots=True)
class EventsStored(Effect):
    """A handler of `Behaviors.event_sourced` returned `Behaviors.persisted`.

    Parameters:
        events: the events, in order.
        held: see `StateStored`.
    """

    events: tuple[object, ...]
    held: tuple[Effect, ...] = field(default=(), compare=False)
