"""Timers of durable actors: each handler finds them as the earlier ones have left them, also before the commit."""

from collections.abc import Callable
from typing import Any, TypeAlias

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors, Directive, OneForOneStrategy
from casty_trio.stores import MemoryStore
from casty_trio.testing import wait_all_tasks_blocked
from tests.durable.engine.accounts import FaultyStore

pytestmark = pytest.mark.anyio

Act: TypeAlias = Callable[[ActorContext[Any]], object]


def set_timer(ctx: ActorContext[Any]) -> None:
    ctx.timers.once("timer", 60, "tick")


def set_periodic(ctx: ActorContext[Any]) -> None:
    ctx.timers.periodic("timer", 1, "tick")


def cancel(ctx: ActorContext[Any]) -> bool:
    return ctx.timers.cancel("timer")


def is_active(ctx: ActorContext[Any]) -> bool:
    return ctx.timers.is_active("timer")


def fail_after(act: Act) -> Act:
    def fail(ctx: ActorContext[Any]) -> None:
        act(ctx)
        raise ValueError

    return fail


def scripted(results: list[object], on_timer: Act = lambda ctx: "tick") -> Behavior[Any]:
    """A durable actor whose messages are functions. It calls them with its context, and adds their results to a list.

    It calls ``on_timer`` for the message of a timer.
    """

    def on_command(ctx: ActorContext[Any], count: int, message: Any) -> int:
        results.append(on_timer(ctx) if isinstance(message, str) else message(ctx))
        return count + 1

    return Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="scripted")


async def results_before_the_commit(*acts: Act) -> list[object]:
    """The results of several handlers, while the store is still busy with the first change."""
    store, results = FaultyStore(), list[object]()
    async with ActorSystem(store=store) as system:
        strategy = OneForOneStrategy(decider=lambda failure: Directive.resume)
        ref: ActorRef[Any] = system.spawn(Behaviors.supervise(scripted(results), strategy))
        await wait_all_tasks_blocked()
        store.open_gate = anyio.Event()
        for act in acts:
            ref.tell(act)
        await wait_all_tasks_blocked()
        found = results.copy()
        store.open_gate.set()
    return found


@pytest.mark.parametrize("start", [set_timer, set_periodic])
async def test_timer_is_active_before_it_is_stored(start: Act) -> None:
    assert await results_before_the_commit(start, is_active) == [None, True]


@pytest.mark.parametrize("start", [set_timer, set_periodic])
async def test_timer_can_be_cancelled_once_before_it_is_stored(start: Act) -> None:
    assert await results_before_the_commit(start, cancel, is_active, cancel) == [None, True, False, False]


async def test_handler_sees_its_own_changes_of_a_timer() -> None:
    def change(ctx: ActorContext[Any]) -> list[object]:
        set_timer(ctx)
        return [is_active(ctx), cancel(ctx), is_active(ctx), cancel(ctx)]

    assert await results_before_the_commit(change) == [[True, True, False, False]]


async def test_timer_of_a_failed_handler_is_not_active() -> None:
    assert await results_before_the_commit(fail_after(set_timer), is_active) == [False]


async def test_timer_that_a_failed_handler_has_cancelled_is_active() -> None:
    assert await results_before_the_commit(set_timer, fail_after(cancel), is_active) == [None, True]


async def test_timer_stays_cancelled_after_the_commit_that_has_set_it() -> None:
    store, results = FaultyStore(), list[object]()
    async with ActorSystem(store=store) as system:
        ref: ActorRef[Any] = system.spawn(scripted(results))
        await wait_all_tasks_blocked()
        store.open_gate = anyio.Event()
        ref.tell(set_timer)
        await wait_all_tasks_blocked()
        ref.tell(cancel)
        await wait_all_tasks_blocked()
        first, store.open_gate = store.open_gate, anyio.Event()
        first.set()
        await wait_all_tasks_blocked()
        assert store.commits == 1
        ref.tell(is_active)
        await wait_all_tasks_blocked()
        assert results == [None, True, False]
        store.open_gate.set()


async def test_periodic_timer_waits_for_the_commit(autojump_clock: MockClock) -> None:
    store, results = FaultyStore(), list[object]()
    async with ActorSystem(store=store) as system:
        ref: ActorRef[Any] = system.spawn(scripted(results))
        await wait_all_tasks_blocked()
        store.open_gate = anyio.Event()
        ref.tell(set_periodic)
        await anyio.sleep(5)
        assert results == [None]
        store.open_gate.set()
        await anyio.sleep(2.5)
        assert results == [None, "tick", "tick"]


async def test_cancelled_periodic_timer_sends_nothing_before_the_commit(autojump_clock: MockClock) -> None:
    store, results = FaultyStore(), list[object]()
    async with ActorSystem(store=store) as system:
        ref: ActorRef[Any] = system.spawn(scripted(results))
        ref.tell(set_periodic)
        await anyio.sleep(0.5)
        store.open_gate = anyio.Event()
        ref.tell(cancel)
        await anyio.sleep(5)
        assert results == [None, True]
        store.open_gate.set()


async def test_stored_timer_is_active_directly_after_a_restart() -> None:
    """It does not wait until the actor has read its stored messages again."""
    results = list[object]()
    async with ActorSystem(store=MemoryStore()) as system:
        ref: ActorRef[Any] = system.spawn(Behaviors.supervise(scripted(results), OneForOneStrategy()))
        for act in (set_timer, fail_after(is_active), is_active):
            ref.tell(act)
        await wait_all_tasks_blocked()
    assert results == [None, True]


async def test_timer_is_not_active_in_the_handler_of_its_message(autojump_clock: MockClock) -> None:
    """Also if it is due together with another one."""

    def set_both(ctx: ActorContext[Any]) -> None:
        for name in ("one", "two"):
            ctx.timers.once(name, 60, "tick")

    def count_active(ctx: ActorContext[Any]) -> int:
        return sum(map(ctx.timers.is_active, ("one", "two")))

    results = list[object]()
    async with ActorSystem(store=MemoryStore()) as system:
        system.spawn(scripted(results, on_timer=count_active)).tell(set_both)
        await anyio.sleep(100)
    assert results == [None, 1, 0]


async def test_timer_whose_message_waits_can_be_cancelled_after_a_restart_of_the_system(autojump_clock: MockClock) -> None:
    def set_both(ctx: ActorContext[Any]) -> None:
        for name in ("one", "two"):
            ctx.timers.once(name, 60, "tick")

    def cancel_both(ctx: ActorContext[Any]) -> int:
        return sum(map(ctx.timers.cancel, ("one", "two")))

    results, store = list[object](), MemoryStore()
    for _ in range(2):
        async with ActorSystem(store=store) as system:
            ref: ActorRef[Any] = system.spawn(scripted(results, on_timer=cancel_both))
            if not results:
                ref.tell(set_both)
            await anyio.sleep(1)
        await anyio.sleep(100)
    assert results == [None, 1]
