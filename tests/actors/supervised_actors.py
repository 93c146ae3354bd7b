"""Actors for tests of supervision: they execute commands and log what happens to them."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import anyio

from casty_trio import ActorSystem, Behavior, Behaviors, Directive, OneForOneStrategy, SupervisionStrategy
from casty_trio.events import Event
from casty_trio.settings import ActorSettings
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Ref, assert_no_message_lost, assert_nothing_is_left, recorder
from tests.helpers.event_loops import running_tasks

Log = list[Any]


class Boom(Exception):  # noqa: N818 - a short name, because it is used so often
    """A failure that a test causes on purpose."""


@asynccontextmanager
async def checked_system(*, settings: ActorSettings | None = None) -> AsyncIterator[ActorSystem]:
    """A system that must leave no tasks behind when it closes, and whose message counts must add up (L3, L4)."""
    before = running_tasks()
    async with ActorSystem(settings=settings) as system:
        yield system
        await wait_all_tasks_blocked()
        assert_no_message_lost(system)
    assert_nothing_is_left(system)
    assert running_tasks() == before


def collect_events(system: ActorSystem, *events: type[Event]) -> list[Any]:
    """A list to which all events of these classes are appended."""
    received: list[Any] = []
    ref = system.spawn(recorder(received))
    for event in events:
        system.event_stream.subscribe(ref, event)
    return received


def scripted_actor(log: Log, on_start: Callable[[Ctx], object] | None = None, *, waits: bool = False) -> Behavior[Any]:
    """An actor that executes messages: it raises exceptions, calls functions with its context, and returns behaviours.

    It appends all other messages, and all signals, to the log. ``on_start`` runs in its setup, also after a restart.
    With ``waits``, its handler is a coroutine function with a checkpoint.
    """

    def execute(ctx: Ctx, message: Any) -> Any:
        if isinstance(message, Exception):
            raise message
        if isinstance(message, Behavior):
            return message
        if callable(message):
            return message(ctx)
        log.append(message)
        return None

    async def execute_async(ctx: Ctx, message: Any) -> Any:
        await anyio.lowlevel.checkpoint()
        return execute(ctx, message)

    def setup(ctx: Ctx) -> Behavior[Any]:
        if on_start is not None:
            on_start(ctx)
        return Behaviors.receive(execute_async if waits else execute, on_signal=lambda ctx, signal: log.append(signal))

    return Behaviors.setup(setup)


def supervised(
    log: Log,
    strategy: SupervisionStrategy | None = None,
    on_start: Callable[[Ctx], object] | None = None,
    *,
    waits: bool = False,
) -> Behavior[Any]:
    """`scripted_actor` under a strategy. The default strategy restarts it."""
    return Behaviors.supervise(scripted_actor(log, on_start, waits=waits), strategy or OneForOneStrategy())


def with_hooks(behavior: Behavior[Any], log: Log, name: str = "") -> Behavior[Any]:
    """Add all four lifecycle hooks. Each appends its name to the log."""

    def append_name(hook: str) -> Callable[..., None]:
        return lambda ctx, *failure: log.append(f"{name}{hook}")

    return Behaviors.with_lifecycle(
        behavior,
        pre_start=append_name("pre_start"),
        post_stop=append_name("post_stop"),
        pre_restart=append_name("pre_restart"),
        post_restart=append_name("post_restart"),
    )


def parent(children: dict[str, Behavior[Any]]) -> Behavior[Any]:
    """An actor that spawns children, and forwards a message `(name, message)` to the child of that name."""

    def setup(ctx: Ctx) -> Behavior[Any]:
        refs: dict[str, Ref] = {name: ctx.spawn(child, name) for name, child in children.items()}
        return Behaviors.receive(lambda ctx, message: refs[message[0]].tell(message[1]))

    return Behaviors.setup(setup)


def always(directive: Directive) -> SupervisionStrategy:
    """A strategy that takes the same decision for every failure."""
    return OneForOneStrategy(decider=lambda failure: directive)
