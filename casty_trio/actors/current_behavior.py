"""The behaviour of one actor: its present handler, its wrappers, and the effect of each result of a handler."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, TypeAlias, cast

from casty_trio.actors.refs import WatchableRef
from casty_trio.errors import CastyError, DeathPactError, UsageError
from casty_trio.event_loop import current_time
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
from casty_trio.model.behavior_runner import not_a_behavior, run_new_hooks
from casty_trio.model.events import SpyEvent, Terminated

if TYPE_CHECKING:
    from casty_trio.actors.interfaces import RuntimeView
    from casty_trio.actors.policy import ActorPolicy
    from casty_trio.model.context import ActorContext, Behavior
    from casty_trio.model.ref import ActorRef

Handler: TypeAlias = Callable[[Any, Any], Any]


class CurrentBehavior:
    """Keeps the present handler of an actor, and replaces it as the results of handlers and setups demand.

    Parameters:
        runtime: the runtime of the system.
        ref: the ref of the actor.
        policy: the policy of the actor.
        context: the ``ctx`` of the handlers and hooks.
        behavior: the behaviour as it was spawned.
        known: the wrappers that the actor inherits from its parent.

    Attributes:
        initial: the behaviour of a start or restart, without its outer wrappers.
        blueprint: the wrappers: strategies, hooks, services and observers.
        hooks_started: the number of wrappers whose `pre_start` has returned.
        handler: the function for the next message. None until a start or restart has produced the first one.
    """

    __slots__ = ("_on_signal", "_policy", "_ref", "_runtime", "blueprint", "context", "handler", "hooks_started", "initial")

    def __init__(
        self,
        runtime: RuntimeView,
        ref: ActorRef[Any],
        policy: ActorPolicy,
        context: ActorContext[Any],
        behavior: Behavior[Any],
        known: Blueprint,
    ) -> None:
        self.initial: Behavior[Any]
        self.blueprint: Blueprint
        self.initial, self.blueprint = collect_wrappers(behavior, known)
        check_initial_behavior(self.initial)
        self.context: ActorContext[Any] = context
        self.hooks_started: int = 0
        self.handler: Any = None
        self._on_signal: Handler | None = None
        self._runtime = runtime
        self._ref = ref
        self._policy = policy

    def apply(self, result: Any) -> Coroutine[Any, Any, Any] | Instruction | None:
        """Apply the result of a handler or a setup.

        Returns:
            None if the actor is ready for its next message; `STOPPED` or `UNHANDLED`, on which the caller acts; or a
            coroutine. The caller awaits the coroutine, and applies its result in turn.

        Raises:
            UsageError: the result is no behaviour.
        """
        while True:
            kind: object = type(result)  # pyright: ignore[reportUnknownVariableType] # a handler may return anything
            if kind is Receive:
                if self.handler is None and (check := self._policy.check_start()) is not None:
                    return self._become_after(check, result)
                self._become(result)
                return None
            if kind is CoroutineType or result is STOPPED:
                return result  # type: ignore[no-any-return] # the condition has checked it
            if self.handler is not None and (result is None or result is SAME or result is UNHANDLED):
                return UNHANDLED if result is UNHANDLED else None
            result = self._expand(result)

    def _become(self, receive: Receive[Any]) -> None:
        self.handler = partial(self._observe_and_handle, receive.handler) if self.blueprint.observers else receive.handler
        self._on_signal = receive.on_signal

    async def _become_after(self, check: Awaitable[None], receive: Receive[Any]) -> None:
        await check
        self._become(receive)

    def _expand(self, result: Any) -> object:
        """Take one step from a result towards a handler: run a setup, adopt wrappers, or load a stored state."""
        if isinstance(result, Setup):
            return cast("Any", result).factory(self.context)
        if is_wrapped(result):
            return self._adopt_wrappers(cast("Behavior[Any]", result))
        if isinstance(result, Durable):
            return self._policy.load(partial(self._load, cast("Any", result)))
        if inspect.isawaitable(result):
            return _result_of(result)
        raise not_a_behavior(self._ref.path, result)

    def _load(self, behavior: Durable[Any]) -> Awaitable[Behavior[Any]]:
        if self._runtime.persistence is None:
            raise UsageError(
                f"{self._ref.path} is durable: give its system a store, such as store=SqliteStore('state.db'); "
                "the actors of a client have none"
            )
        return self._runtime.persistence.begin(self._ref, behavior)

    def _adopt_wrappers(self, behavior: Behavior[Any]) -> Behavior[Any] | Awaitable[Behavior[Any]]:
        """Add the wrappers of a behaviour to the blueprint. If the actor starts, the `pre_start` hooks among them run."""
        known, is_starting = self.blueprint, self.handler is None
        behavior, self.blueprint = collect_later_wrappers(behavior, known, is_starting)
        services = self.blueprint.services
        if services and services != known.services:
            self._runtime.services.remote.check(self._ref, behavior, services)
            self._runtime.services.offer(self._ref, services)
        if is_starting and len(known.hooks) < len(self.blueprint.hooks):
            return self._after_new_hooks(behavior, len(known.hooks))
        self.hooks_started = max(self.hooks_started, len(self.blueprint.hooks))
        return behavior

    async def _after_new_hooks(self, behavior: Behavior[Any], known: int) -> Behavior[Any]:
        await run_new_hooks(self, known)
        return behavior

    def handle_signal(self, signal: Terminated) -> Any:
        """Pass the end of a watched actor to ``on_signal``, and return its result.

        Raises:
            DeathPactError: the behaviour has no ``on_signal``.
        """
        if self._on_signal is None:
            raise DeathPactError(
                f"{self._ref.path} watched {signal.ref.path}, which has ended, and has no on_signal for that"
            )
        return self._observe_and_handle(self._on_signal, self.context, signal)

    def _observe_and_handle(self, handler: Handler, context: ActorContext[Any], message: object) -> Any:
        self.notify_observers(message)
        return handler(context, message)

    def notify_observers(self, message: object) -> None:
        """Send a message or signal of the actor to the observers of ``Behaviors.spy``."""
        if not self.blueprint.observers:
            return
        event = SpyEvent(self._ref.path, message, current_time())
        for observer in self.blueprint.observers:
            has_ended = isinstance(observer, WatchableRef) and observer.has_ended
            if not has_ended and observer != self._ref:  # an actor that observes itself would never stop
                with suppress(CastyError):  # such as `MailboxFullError`: the message is already a dead letter
                    observer.tell(event)

    def forget_handler(self) -> None:
        """Drop the handlers of the present instance, before a restart."""
        self.handler = self._on_signal = None

    def clear(self) -> None:
        """Drop everything of the program, because the actor has ended and its ref may live long."""
        self.forget_handler()
        self.initial, self.blueprint = SAME, NO_WRAPPERS


async def _result_of(awaitable: Awaitable[object]) -> object:
    return await awaitable
