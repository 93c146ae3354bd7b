"""Spies: an observer gets each message of an actor before the actor handles it (L4, L8)."""

from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import Behavior, Behaviors, Mailbox, OneForOneStrategy, Terminated
from casty_trio.errors import ActorFailedError
from casty_trio.events import ActorFailed, SpyEvent
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, Get, async_counter, counter, recorder
from tests.actors.supervised_actors import Boom, Log, checked_system, collect_events, scripted_actor
from tests.helpers.internals import message_counts

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("make", [counter, async_counter])
async def test_observer_gets_each_message_before_it_is_handled(make: Any, autojump_clock: MockClock) -> None:
    """L8: also messages that fail, asks, and messages after a restart."""
    spy_events: list[Any] = []
    async with checked_system() as system:
        observer = system.spawn(recorder(spy_events))
        behavior = Behaviors.supervise(Behaviors.spy(make(), observer), OneForOneStrategy())
        ref = system.spawn(behavior, "worker")
        await anyio.sleep(3)
        failing = Fail(Boom())
        ref.tell(1)
        with pytest.raises(ActorFailedError):
            await system.ask(ref, lambda reply_to: failing)
        total: int = await system.ask(ref, Get)
        await wait_all_tasks_blocked()
        assert total == 0
        assert spy_events[:2] == [SpyEvent("/worker", 1, 3.0), SpyEvent("/worker", failing, 3.0)]
        assert isinstance(spy_events[2].event, Get)


async def test_observer_gets_signals_timers_and_adapted_messages(autojump_clock: MockClock) -> None:
    """L8."""
    spy_events: list[Any] = []
    async with checked_system() as system:
        target = system.spawn(counter())
        ref = system.spawn(Behaviors.spy(scripted_actor([]), system.spawn(recorder(spy_events))))
        ref.tell(lambda ctx: ctx.watch(target))
        ref.tell(lambda ctx: ctx.timers.once("t", 1, "tick"))
        ref.tell(lambda ctx: ctx.adapter(str).tell(7))
        await anyio.sleep(2)
        await system.stop(target)
        await wait_all_tasks_blocked()
        assert [event.event for event in spy_events[3:]] == ["7", "tick", Terminated(target)]


def chain_of_actors(depth: int) -> Behavior[Any]:
    """An actor with one child, which has one child, and so on. Each forwards its messages to its child."""

    def setup(ctx: Ctx) -> Behavior[Any]:
        child = ctx.spawn(chain_of_actors(depth - 1), "child") if depth else ctx.system.dead_letters
        return Behaviors.receive(lambda ctx, message: child.tell(message))

    return Behaviors.setup(setup)


@pytest.mark.parametrize("spy_children", [False, True])
@pytest.mark.parametrize("second_wrapper", ["none", "inside", "outside"])
async def test_spy_children_includes_all_descendants(spy_children: bool, second_wrapper: str) -> None:
    """L8: a second wrapper with the same observer changes nothing, inside or outside the first."""
    spy_events: list[Any] = []
    async with checked_system() as system:
        observer = system.spawn(recorder(spy_events))
        behavior = Behaviors.spy(chain_of_actors(2), observer) if second_wrapper == "inside" else chain_of_actors(2)
        behavior = Behaviors.spy(behavior, observer, spy_children=spy_children)
        behavior = Behaviors.spy(behavior, observer) if second_wrapper == "outside" else behavior
        system.spawn(behavior, "top").tell("x")
        await wait_all_tasks_blocked()
        paths = ["/top", "/top/child", "/top/child/child"]
        assert [event.actor_path for event in spy_events] == (paths if spy_children else paths[:1])


@pytest.mark.parametrize("overflow", ["drop_new", "drop_oldest", "reject"])
async def test_full_or_stopped_observer_does_not_affect_the_actor(overflow: Any) -> None:
    """L4, L8: the events that it misses are dead letters."""
    async with checked_system() as system:
        failures = collect_events(system, ActorFailed)
        observer = system.spawn(recorder([]), mailbox=Mailbox(1, overflow))
        ref = system.spawn(Behaviors.spy(counter(), observer))
        for _ in range(10):
            ref.tell(1)
        total: int = await system.ask(ref, Get)
        assert total == 10
        await system.stop(observer)
        ref.tell(1)
        total = await system.ask(ref, Get)
        assert (total, failures) == (11, [])
        assert message_counts(system).dead >= 2


async def test_actor_cannot_be_its_own_observer() -> None:
    """L3: each event would cause another one."""
    received: Log = []

    def setup(ctx: Ctx) -> Behavior[Any]:
        return Behaviors.spy(scripted_actor(received), ctx.self)

    async with checked_system() as system:
        system.spawn(Behaviors.setup(setup)).tell("x")
        await wait_all_tasks_blocked()
        assert received == ["x"]
