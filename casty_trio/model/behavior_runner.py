"""Runs one behaviour without an event loop of its own, for the actors of clients and for `BehaviorTestKit`.

The owner passes messages one at a time, awaits the calls, and does what `BehaviorRunner.decide` says about a failure. The
actors of nodes have a faster runner, `ActorCell`, which awaits only what has to wait. It also uses the functions of this
module: `decide` asks the strategies about a failure, and the others run hooks.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from contextlib import AbstractContextManager
from random import Random
from typing import Any, NamedTuple, Protocol, TypeAlias, cast

from casty_trio.errors import UsageError
from casty_trio.model.behavior import (
    DELETED,
    ERASED,
    SAME,
    STOPPED,
    UNHANDLED,
    Blueprint,
    Durable,
    Persisted,
    Receive,
    Setup,
    Wrapper,
    collect_later_wrappers,
    collect_wrappers,
    restarted_blueprint,
)
from casty_trio.model.context import ActorContext, Behavior
from casty_trio.model.restart_strategies import Directive, RestartWindow, SupervisionStrategy

Guard: TypeAlias = Callable[[], AbstractContextManager[object]]
"""Creates a context manager that handles a failure in its block, such as `catch_failures`."""


class FailureDecision(NamedTuple):
    """The answer of the supervision strategies to a failure.

    Attributes:
        directive: the instruction of the strategies; `Directive.escalate` if there is none.
        delay: the seconds before a restart.
        reason: why a strategy that restarts has stopped the actor instead; empty in all other cases.
    """

    directive: Directive
    delay: float = 0.0
    reason: str = ""


class BehaviorRunner:
    """Keeps the present behaviour of an actor, and runs its handlers and hooks.

    Parameters:
        path: the path of the actor, for errors.
        behavior: the behaviour of the actor, as it was spawned.
        context: the ``ctx`` of the handlers and hooks.
        check: raises an error for a behaviour that the actor cannot have.
        load: returns the behaviour that handles the messages of a durable one.

    Attributes:
        blueprint: the strategies, hooks and observers around the behaviour.
        context: the ``ctx`` of the handlers and hooks.
        hooks_started: the number of wrappers whose `pre_start` has returned.
        receive: the behaviour for the next message; None before the first.
    """

    def __init__(
        self,
        path: str,
        behavior: Behavior[Any],
        context: ActorContext[Any],
        check: Callable[[Any], None] = lambda _: None,
        load: Callable[[Durable[Any]], Behavior[Any]] | None = None,
    ) -> None:
        self.blueprint: Blueprint
        self._initial, self.blueprint = collect_wrappers(behavior)
        self.context: ActorContext[Any] = context
        self.hooks_started: int = 0
        self.receive: Receive[Any] | None = None
        self._path = path
        self._check = check
        self._load = load
        self._windows: dict[SupervisionStrategy, RestartWindow] = {}

    async def start(self) -> Behavior[Any]:
        """Run the `pre_start` hooks, and begin with the first behaviour. For the result, see `apply`."""
        await run_start_hooks(self)
        return await self.apply(self._initial)

    async def restart(
        self, failure: Exception, clean_up: Callable[[], Awaitable[None] | None], guard: Guard
    ) -> Behavior[Any]:
        """Run the hooks of a restart, and begin again. ``clean_up`` runs between the hooks of the old and new instance.

        The failures of the old instance's hooks go to ``guard``.
        """
        await run_pre_restart(self, guard, failure)
        self.receive = None
        await run_hooks([clean_up])
        await run_start_hooks(self)
        return await self.apply(self._initial)

    async def handle(self, message: Any) -> Behavior[Any]:
        """Pass a message to the handler. For the result, see `apply`."""
        assert self.receive is not None  # `start` has set it
        return await self.apply(self.receive.handler(self.context, message))

    async def apply(self, result: Any) -> Behavior[Any]:
        """Switch to what a handler or a factory has returned.

        Returns:
            `STOPPED` if the actor has to stop, `UNHANDLED` if the handler does not know the message, otherwise `SAME`.
        """
        while True:
            if inspect.isawaitable(result):
                result = await result
            elif result is STOPPED or (result is UNHANDLED and self.receive is not None):
                return cast("Behavior[Any]", result)
            elif (result is None or result is SAME) and self.receive is not None:
                return SAME
            else:
                self._check(result)
                if isinstance(result, Wrapper):
                    result = await self._unwrap(cast("Behavior[Any]", result))
                elif isinstance(result, Setup):
                    result = cast("Any", result).factory(self.context)
                elif self._load is not None and _is_durable(result):
                    result = self._load(cast("Any", result))
                elif isinstance(result, Receive):
                    self.receive = result
                    return SAME
                else:
                    raise not_a_behavior(self._path, result)

    async def _unwrap(self, behavior: Behavior[Any]) -> Behavior[Any]:
        """Adopt the wrappers of a behaviour. Hooks that come with the first behaviour run at once."""
        beginning, known = self.receive is None, len(self.blueprint.hooks)
        behavior, self.blueprint = collect_later_wrappers(behavior, self.blueprint, beginning)
        if beginning:
            await run_new_hooks(self, known)
        self.hooks_started = max(self.hooks_started, len(self.blueprint.hooks))
        return behavior

    async def stop(self, guard: Guard) -> None:
        """Run all `post_stop` hooks. Their failures go to ``guard``."""
        await run_last_hooks((each.post_stop for each in reversed(self.blueprint.hooks)), guard, self.context)

    def decide(self, failure: Exception, now: float, rng: Random) -> FailureDecision:
        """See the function `decide`."""
        return decide(self.blueprint.strategies, failure, self._windows, now, rng)


def decide(
    strategies: Iterable[SupervisionStrategy],
    failure: Exception,
    windows: MutableMapping[SupervisionStrategy, RestartWindow],
    now: float,
    rng: Random,
) -> FailureDecision:
    """Ask strategies about a failure, the innermost first, until one does not escalate.

    Parameters:
        strategies: the strategies.
        failure: the failure.
        windows: the restart counters of the strategies.
        now: the time, in the clock of the counters.
        rng: the source of the jitter.

    Raises:
        UsageError: the decider of a strategy has returned no `Directive`.
    """
    for strategy in strategies:
        directive: object = strategy.decide(failure)
        if not isinstance(directive, Directive):
            raise UsageError(f"the decider of {type(strategy).__name__} returned {directive!r}, not a Directive")
        if directive is Directive.restart:
            delay = windows.setdefault(strategy, RestartWindow()).restart(strategy, now, rng)
            if delay is None:
                who = "its group" if strategy.shares_window else "it"
                reason = f"{who} failed more than {strategy.max_restarts} times in {strategy.within:g} s"
                return FailureDecision(Directive.stop, 0.0, reason)
            return FailureDecision(directive, delay)
        if directive is not Directive.escalate:
            return FailureDecision(directive)
    return FailureDecision(Directive.escalate)


def not_a_behavior(path: str, result: object) -> UsageError:
    """The error for a setup or handler that returned no behaviour."""
    if result is None or result is SAME:
        return UsageError(f"{path} began with {result!r}: begin with Behaviors.receive(...) or setup(...)")
    if result is DELETED or result is ERASED or type(result) is Persisted:
        what = "Behaviors.deleted()" if result is DELETED or result is ERASED else "Behaviors.persisted(...)"
        return UsageError(f"a handler of {path} returned {what}: only handlers of durable actors can")
    return UsageError(f"a handler of {path} returned {result!r}: return a Behavior, or None to keep the present one")


def _is_durable(value: object) -> bool:
    """Unlike `isinstance`, this does not narrow the type to a behaviour of unknown messages."""
    return isinstance(value, Durable)


async def run_hooks(hooks: Iterable[Callable[..., Awaitable[None] | None] | None], *arguments: object) -> None:
    """Call the given hooks one after the other, and await their results."""
    for hook in hooks:
        result = hook(*arguments) if hook is not None else None
        if inspect.isawaitable(result):
            await result


class HookedActor(Protocol):
    """The members of `BehaviorRunner` and `ActorCell` that the hooks of a start or restart need."""

    blueprint: Blueprint
    hooks_started: int

    @property
    def context(self) -> ActorContext[Any]: ...


async def run_start_hooks(actor: HookedActor) -> None:
    """Run the hooks of a start or restart: `post_restart` of the wrappers that have started, `pre_start` of the others."""
    actor.blueprint = restarted_blueprint(actor.blueprint)
    await run_new_hooks(actor, 0)


async def run_new_hooks(actor: HookedActor, known: int) -> None:
    """Run `post_restart` or, at the first start, `pre_start` of all wrappers but the first ``known``."""
    for number, each in enumerate(actor.blueprint.hooks[known:], known):
        if number < actor.hooks_started:
            await run_hooks([each.post_restart], actor.context)
        else:
            await run_hooks([each.pre_start], actor.context)
            actor.hooks_started += 1


async def run_pre_restart(actor: HookedActor, guard: Guard, failure: Exception) -> None:
    """Run `pre_restart` of the wrappers that have started. Its failures go to ``guard``."""
    started = actor.blueprint.hooks[: actor.hooks_started]
    await run_last_hooks((each.pre_restart for each in reversed(started)), guard, actor.context, failure)


async def run_last_hooks(
    hooks: Iterable[Callable[..., Awaitable[None] | None] | None], guard: Guard, *arguments: object
) -> None:
    """Run the hooks of an instance that ends in any case: all of them, also after a failure, which ``guard`` handles."""
    for hook in hooks:
        with guard():
            await run_hooks([hook], *arguments)
