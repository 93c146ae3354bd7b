"""Supervision: directives, restart limits, back-off and nested strategies (L2, L8)."""

from itertools import pairwise, permutations
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import (
    ActorStopped,
    AllForOneStrategy,
    Backoff,
    Behavior,
    Behaviors,
    Directive,
    OneForOneStrategy,
    RestForOneStrategy,
    SupervisionStrategy,
)
from casty_trio.errors import ActorFailedError, ActorStoppedError
from casty_trio.events import ActorFailed, ActorRestarted
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, Get, ask_into, async_counter, counter, recorder
from tests.actors.supervised_actors import Boom, Log, always, checked_system, collect_events, supervised, with_hooks
from tests.helpers.internals import message_counts

pytestmark = pytest.mark.anyio

# --- One actor --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("make", [counter, async_counter])
async def test_restarted_actor_keeps_its_ref_and_mailbox(make: Any) -> None:
    """L2, L8, L30: its state is the initial one, and the message that failed is not handled again."""
    async with checked_system() as system:
        events = collect_events(system, ActorFailed, ActorRestarted, ActorStopped)
        ref = system.spawn(Behaviors.supervise(make(), OneForOneStrategy()), "worker")
        failure = Boom("once")
        for message in (1, 2, Fail(failure), 10, 20):
            ref.tell(message)
        total: int = await system.ask(ref, Get)
        assert total == 30
        assert system.actor_at("/worker") == ref
        await wait_all_tasks_blocked()
        assert events == [ActorFailed(ref, failure), ActorRestarted(ref, failure)]


@pytest.mark.parametrize("make", [counter, async_counter])
async def test_resumed_actor_keeps_the_state_before_the_failed_message(make: Any) -> None:
    """L2."""
    async with checked_system() as system:
        ref = system.spawn(Behaviors.supervise(make(), always(Directive.resume)))
        for message in (1, 2, Fail(Boom()), 10, Fail(Boom()), 20):
            ref.tell(message)
        total: int = await system.ask(ref, Get)
        assert total == 33


@pytest.mark.parametrize("make", [counter, async_counter])
async def test_directive_stop_stops_the_actor(make: Any) -> None:
    """L8."""
    async with checked_system() as system:
        events = collect_events(system, ActorStopped)
        ref = system.spawn(Behaviors.supervise(make(), always(Directive.stop)))
        ref.tell(Fail(failure := Boom()))
        ref.tell("message")
        await system.wait_stopped(ref)
        await wait_all_tasks_blocked()
        assert events == [ActorStopped(ref, failure)]


@pytest.mark.parametrize("directive", [Directive.restart, Directive.resume, Directive.stop])
async def test_ask_fails_immediately_if_its_message_fails(directive: Directive) -> None:
    """L5, L8: whatever the strategy decides."""
    async with checked_system() as system:
        ref = system.spawn(Behaviors.supervise(counter(), always(directive)))
        with pytest.raises(ActorFailedError) as caught:
            await system.ask(ref, lambda reply_to: Fail(Boom(), reply_to))
        assert isinstance(caught.value.__cause__, Boom)


async def test_queued_messages_and_asks_survive_a_restart(autojump_clock: MockClock) -> None:
    """L5, L8: also while the actor waits for its back-off."""
    async with checked_system() as system:
        strategy = OneForOneStrategy(backoff=Backoff(1.0, 1.0, jitter=0.0))
        ref = system.spawn(Behaviors.supervise(counter(), strategy))
        ref.tell(Fail(Boom()))
        ref.tell(5)
        total: int = await system.ask(ref, Get)
        assert total == 5
        assert anyio.current_time() == 1.0


async def test_too_many_restarts_stop_the_actor() -> None:
    """L8."""
    async with checked_system() as system:
        events = collect_events(system, ActorRestarted, ActorStopped)
        ref = system.spawn(Behaviors.supervise(counter(), OneForOneStrategy(max_restarts=2)))
        for _ in range(3):
            ref.tell(Fail(Boom()))
        await system.wait_stopped(ref)
        await wait_all_tasks_blocked()
        assert [type(event) for event in events] == [ActorRestarted, ActorRestarted, ActorStopped]


async def test_restart_limit_counts_only_restarts_within_the_window(autojump_clock: MockClock) -> None:
    """L8."""
    async with checked_system() as system:
        restarts = collect_events(system, ActorRestarted)
        ref = system.spawn(Behaviors.supervise(counter(), OneForOneStrategy(max_restarts=1, within=10.0)))
        for _ in range(5):
            ref.tell(Fail(Boom()))
            await anyio.sleep(10.0)
        assert len(restarts) == 5
        for _ in range(2):
            ref.tell(Fail(Boom()))
        await system.wait_stopped(ref)


async def test_max_restarts_of_zero_stops_the_actor() -> None:
    """L8."""
    async with checked_system() as system:
        ref = system.spawn(Behaviors.supervise(counter(), OneForOneStrategy(max_restarts=0)))
        ref.tell(Fail(Boom()))
        await system.wait_stopped(ref)


async def test_backoff_doubles_and_delays_messages(autojump_clock: MockClock) -> None:
    """L8: up to its maximum."""
    start_times: list[float] = []
    async with checked_system() as system:
        strategy = OneForOneStrategy(max_restarts=4, backoff=Backoff(1.0, 4.0, jitter=0.0))
        ref = system.spawn(supervised([], strategy, lambda ctx: start_times.append(anyio.current_time())))
        for _ in range(4):
            ref.tell(Boom())
        await wait_all_tasks_blocked()
        assert "waiting to restart, 3 queued" in system.tree()
        await anyio.sleep(20)
    assert start_times == [0.0, 1.0, 3.0, 7.0, 11.0]


async def test_backoff_reaches_a_maximum_that_is_longer_than_the_window(autojump_clock: MockClock) -> None:
    """L8."""
    starts: list[float] = []

    def setup(ctx: Ctx) -> Behavior[Any]:
        starts.append(anyio.current_time())
        raise Boom

    async with checked_system() as system:
        strategy = OneForOneStrategy(max_restarts=1_000, backoff=Backoff(1.0, 300.0, jitter=0.0))
        system.spawn(Behaviors.supervise(Behaviors.setup(setup), strategy))
        await anyio.sleep(1_200)
    assert [later - earlier for earlier, later in pairwise(starts)] == [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]


@pytest.mark.parametrize(("within", "maximum"), [(10.0, 100.0), (100.0, 10.0)])
async def test_backoff_starts_again_when_the_actor_has_run_as_long_as_the_shorter_limit(
    autojump_clock: MockClock, within: float, maximum: float
) -> None:
    """L8: the delay itself does not count."""
    starts: list[float] = []
    async with checked_system() as system:
        strategy = OneForOneStrategy(max_restarts=10, within=within, backoff=Backoff(4.0, maximum, 1.5, jitter=0.0))
        ref = system.spawn(supervised([], strategy, lambda ctx: starts.append(anyio.current_time())))
        for time in (0, 4 + 9, 13 + 6 + 9, 28 + 9 + 10):
            await anyio.sleep(time - anyio.current_time())
            ref.tell(Boom())
        await anyio.sleep(50)
    assert starts == [0, 0 + 4, 13 + 6, 28 + 9, 47 + 4]


async def test_failures_of_several_background_tasks_cause_one_restart(autojump_clock: MockClock) -> None:
    """L8: the second failure does not shorten the delay of the restart."""
    starts: list[float] = []

    async def fail() -> None:
        raise Boom

    def setup(ctx: Ctx) -> Behavior[Any]:
        starts.append(anyio.current_time())
        if len(starts) == 1:
            ctx.start_soon(fail)
            ctx.start_soon(fail)
        return counter()

    async with checked_system() as system:
        system.spawn(Behaviors.supervise(Behaviors.setup(setup), OneForOneStrategy(backoff=Backoff(8.0, 8.0, jitter=0.0))))
        await anyio.sleep(60)
    assert starts == [0.0, 8.0]


async def test_actor_that_resumes_is_idle() -> None:
    async def fail(ctx: Ctx, message: object) -> None:
        await anyio.lowlevel.checkpoint()
        raise Boom

    async with checked_system() as system:
        ref = system.spawn(Behaviors.supervise(Behaviors.receive(fail), always(Directive.resume)), "a")
        ref.tell(1)
        await wait_all_tasks_blocked()
        assert "a  running, 0 queued" in system.tree()


async def test_restarts_without_backoff_let_others_run() -> None:
    """L8: here the setup fails each time."""
    starts = 0

    def setup(ctx: Ctx) -> Behavior[Any]:
        nonlocal starts
        starts += 1
        raise Boom

    async with checked_system() as system:
        events = collect_events(system, ActorStopped)
        ref = system.spawn(Behaviors.supervise(Behaviors.setup(setup), OneForOneStrategy(max_restarts=500)))
        while starts < 5:
            await anyio.lowlevel.checkpoint()
        assert starts < 10
        await system.stop(ref)
        await wait_all_tasks_blocked()
        assert starts < 20
        assert events == [ActorStopped(ref, None)]


async def test_stop_ends_the_backoff(autojump_clock: MockClock) -> None:
    """L3, L10: the actor does not start again, but `post_stop` runs."""
    log: Log = []
    async with checked_system() as system:
        strategy = OneForOneStrategy(backoff=Backoff(1_000.0, 1_000.0))
        ref = system.spawn(with_hooks(supervised(log, strategy, lambda ctx: log.append("setup")), log))
        ref.tell(Boom())
        ref.tell("message")
        await anyio.sleep(1)
        await system.stop(ref)
        assert anyio.current_time() == 1
        assert message_counts(system).dead == 1
    assert log == ["pre_start", "setup", "pre_restart", "post_stop"]


async def test_end_of_the_block_ends_the_backoff(autojump_clock: MockClock) -> None:
    """L3."""
    async with checked_system() as system:
        strategy = OneForOneStrategy(backoff=Backoff(1_000.0, 1_000.0))
        system.spawn(supervised([], strategy)).tell(Boom())
        await anyio.sleep(1)
    assert anyio.current_time() == 1


async def test_decider_that_raises_stops_the_actor() -> None:
    """L8: the failure of the actor is the reason, not that of the decider."""

    def decide(failure: Exception) -> Directive:
        raise LookupError("in the decider")

    async with checked_system() as system:
        stops = collect_events(system, ActorStopped)
        ref = system.spawn(Behaviors.supervise(counter(), OneForOneStrategy(decider=decide)))
        ref.tell(Fail(failure := Boom()))
        await system.wait_stopped(ref)
        await wait_all_tasks_blocked()
        assert stops == [ActorStopped(ref, failure)]


@pytest.mark.parametrize("result", [None, "restart", True])
async def test_decider_that_returns_no_directive_stops_the_actor(result: Any) -> None:
    """L8: it never escalates."""
    async with checked_system() as system:
        stops = collect_events(system, ActorStopped)
        ref = system.spawn(Behaviors.supervise(counter(), OneForOneStrategy(decider=lambda failure: result)))
        ref.tell(Fail(failure := Boom()))
        await system.wait_stopped(ref)
        await wait_all_tasks_blocked()
        assert stops == [ActorStopped(ref, failure)]


@pytest.mark.parametrize("source", ["setup", "async setup", "pre_start", "post_restart", "pre_restart"])
async def test_failures_in_setup_and_hooks_reach_the_strategy(source: str) -> None:
    """L8: each failure is published once, and the next start succeeds."""
    remaining = {"failures": 2}

    def may_fail(*_: Any) -> None:
        if remaining["failures"]:
            remaining["failures"] -= 1
            raise Boom(source)

    async def async_setup(ctx: Ctx) -> Behavior[Any]:
        await anyio.lowlevel.checkpoint()
        may_fail()
        return counter()

    behavior = counter()
    if source == "setup":
        behavior = supervised([], None, may_fail)
    elif source == "async setup":
        behavior = Behaviors.setup(async_setup)
    else:
        behavior = Behaviors.with_lifecycle(counter(), **{source: may_fail})
    async with checked_system() as system:
        failures = collect_events(system, ActorFailed)
        ref = system.spawn(Behaviors.supervise(behavior, OneForOneStrategy(max_restarts=5)))
        if "restart" in source:
            ref.tell(Fail(Boom("first")))
        await wait_all_tasks_blocked()
        expected = [source] if source == "pre_restart" else [source, source]  # a restart continues after pre_restart
        assert [str(event.failure) for event in failures if str(event.failure) != "first"] == expected
        assert system.actor_at(ref.path) == ref


async def test_failing_pre_restart_does_not_shorten_the_backoff(autojump_clock: MockClock) -> None:
    """L8: for example, because it closes a connection that could not be opened."""
    hooks: Log = []

    def connect(ctx: Ctx) -> None:
        if anyio.current_time() < 5:
            raise Boom("no connection yet")

    def close(ctx: Ctx, failure: Exception) -> None:
        raise Boom("there is no connection")

    behavior = Behaviors.with_lifecycle(counter(3), post_restart=connect, pre_restart=close)
    behavior = Behaviors.with_lifecycle(behavior, pre_restart=lambda ctx, failure: hooks.append(str(failure)))
    async with checked_system() as system:
        ref = system.spawn(Behaviors.supervise(behavior, OneForOneStrategy(backoff=Backoff(1.0, 30.0))))
        ref.tell(Fail(Boom("no connection yet")))
        await anyio.sleep(20)
        total: int = await system.ask(ref, Get)
        assert total == 3
    assert hooks == ["no connection yet"] * 3


async def test_resume_after_a_failed_setup_stops_the_actor() -> None:
    """L8: there is no behaviour to resume."""

    def setup(ctx: Ctx) -> None:
        raise Boom

    async with checked_system() as system:
        ref = system.spawn(supervised([], always(Directive.resume), setup))
        await system.wait_stopped(ref)


async def test_failure_in_on_signal_reaches_the_strategy() -> None:
    """L6, L8: the signal is not delivered again."""
    signals: Log = []

    def on_signal(ctx: Ctx, signal: Any) -> None:
        signals.append(signal)
        raise Boom

    behavior = Behaviors.receive(lambda ctx, message: message(ctx), on_signal)
    async with checked_system() as system:
        restarts = collect_events(system, ActorRestarted)
        target = system.spawn(counter())
        ref = system.spawn(Behaviors.supervise(behavior, OneForOneStrategy()))
        ref.tell(lambda ctx: ctx.watch(target))
        await wait_all_tasks_blocked()
        await system.stop(target)
        await wait_all_tasks_blocked()
        assert len(signals) == len(restarts) == 1


async def test_failure_during_a_stop_causes_no_restart(autojump_clock: MockClock) -> None:
    """L3, L8."""
    log: Log = []

    async def receive(ctx: Ctx, message: Any) -> None:
        await anyio.sleep(1)
        raise Boom

    async with checked_system() as system:
        restarts = collect_events(system, ActorRestarted)
        ref = system.spawn(with_hooks(Behaviors.supervise(Behaviors.receive(receive), OneForOneStrategy()), log))
        ref.tell("go")
        await wait_all_tasks_blocked()
        await system.stop(ref)
        assert restarts == []
    assert log == ["pre_start", "post_stop"]


# --- Queued messages after a failure ----------------------------------------------------------------------------------


@pytest.mark.parametrize("directive", [Directive.restart, Directive.resume])
@pytest.mark.parametrize("waits", [False, True])
async def test_unstashed_messages_are_handled_after_a_failure(directive: Directive, waits: bool) -> None:
    """L4, L8: also if no other message arrives."""
    log: Log = []
    async with checked_system() as system:
        ref = system.spawn(supervised(log, always(directive), waits=waits))
        ref.tell(lambda ctx: [ctx.stash.add(message) for message in (Boom(), "a", Boom(), "b")] and None)
        ref.tell(lambda ctx: ctx.stash.unstash_all())
        await wait_all_tasks_blocked()
        assert log == ["a", "b"]


async def test_next_message_is_handled_after_a_group_restart() -> None:
    """L4, L8: the restart comes first, although the actor has already been woken for the message."""
    log: Log = []
    strategy = AllForOneStrategy()
    async with checked_system() as system:
        first = system.spawn(supervised([], strategy), "first")
        second = system.spawn(supervised(log, strategy), "second")
        await wait_all_tasks_blocked()
        second.tell("next")
        first.tell(Boom())
        await wait_all_tasks_blocked()
        assert log == ["next"]


# --- Nesting ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("order", list(permutations(["supervise", "lifecycle", "spy", "supervise outer"])))
async def test_order_of_wrappers_does_not_matter(order: tuple[str, ...]) -> None:
    """L8: also after changes of behaviour and restarts."""
    log: Log = []
    spy_events: Log = []
    async with checked_system() as system:
        observer = system.spawn(recorder(spy_events))
        behavior = counter()
        strategy = OneForOneStrategy(max_restarts=2)
        for wrapper in order:
            if wrapper == "lifecycle":
                behavior = with_hooks(behavior, log)
            elif wrapper == "spy":
                behavior = Behaviors.spy(behavior, observer)
            else:
                behavior = Behaviors.supervise(behavior, strategy)
        ref = system.spawn(behavior)
        for _ in range(2):
            for message in (1, 2, Fail(Boom()), 3):
                ref.tell(message)
            total: int = await system.ask(ref, Get)
            assert total == 3
        ref.tell(Fail(Boom()))
        await system.wait_stopped(ref)
        await wait_all_tasks_blocked()
        assert len(spy_events) == 11
    assert log == ["pre_start", *["pre_restart", "post_restart"] * 2, "post_stop"]


async def test_inner_strategy_decides_before_the_outer_one() -> None:
    """L8: the outer one decides only if the inner one escalates."""
    asked: Log = []

    def strategy(name: str, directive: Directive) -> SupervisionStrategy:
        return OneForOneStrategy(decider=lambda failure: asked.append(name) or directive)  # type: ignore[func-returns-value]

    inner, outer = strategy("inner", Directive.escalate), strategy("outer", Directive.resume)
    async with checked_system() as system:
        for behavior in (
            Behaviors.supervise(Behaviors.supervise(counter(7), inner), outer),
            Behaviors.supervise(Behaviors.setup(lambda ctx: Behaviors.supervise(counter(7), inner)), outer),
        ):
            asked.clear()
            ref = system.spawn(behavior)
            ref.tell(Fail(Boom()))
            total: int = await system.ask(ref, Get)
            assert (total, asked) == (7, ["inner", "outer"])


@pytest.mark.parametrize("kind", [OneForOneStrategy, AllForOneStrategy, RestForOneStrategy])
async def test_strategy_created_in_setup_keeps_its_restart_count(kind: type[SupervisionStrategy]) -> None:
    """L8: otherwise, its limit would never be reached."""
    starts: Log = []

    def setup(ctx: Ctx) -> Behavior[Any]:
        starts.append(1)
        ctx.self.tell(Fail(Boom()))
        return Behaviors.supervise(counter(), kind(max_restarts=3))

    async with checked_system() as system:
        ref = system.spawn(Behaviors.setup(setup))
        with anyio.fail_after(5):
            await system.wait_stopped(ref)
    assert len(starts) == 4


async def test_strategy_returned_with_each_behaviour_keeps_its_restart_count() -> None:
    """L8: and strategies do not accumulate."""

    def stateful(total: int) -> Behavior[Any]:
        def receive(ctx: Ctx, message: Any) -> Behavior[Any]:
            if message == "fail":
                raise Boom
            return stateful(total + 1)

        return Behaviors.supervise(Behaviors.receive(receive), OneForOneStrategy(max_restarts=2))

    async with checked_system() as system:
        ref: Any = system.spawn(stateful(0))
        for _ in range(3):
            for message in ["more"] * 50 + ["fail"]:
                ref.tell(message)
        await system.wait_stopped(ref)
        assert len(ref.cell.behavior.blueprint.strategies) <= 2


@pytest.mark.parametrize("asks_before_the_failure", [True, False])
async def test_restart_does_not_wait_for_a_child_that_asks_its_parent(
    asks_before_the_failure: bool, autojump_clock: MockClock
) -> None:
    """L5, L10: the ask fails immediately, because the parent starts again when its children have ended."""
    fails, restarts, replies = anyio.Event(), anyio.Event(), list[Any]()

    async def ask_parent(ctx: Ctx, message: Any) -> None:
        if not asks_before_the_failure:
            await restarts.wait()
        await ask_into(replies, system, parent, timeout=50)

    async def receive(ctx: Ctx, message: Any) -> None:
        if isinstance(message, Get):
            message.reply_to.tell("restarted")
        else:
            ctx.spawn(Behaviors.receive(ask_parent)).tell("ask")
            await fails.wait()
            raise Boom

    async with checked_system() as system:
        parent = system.spawn(Behaviors.supervise(Behaviors.receive(receive), OneForOneStrategy()), "parent")
        parent.tell("fail")
        await wait_all_tasks_blocked()
        fails.set()
        await wait_all_tasks_blocked()
        restarts.set()
        reply: str = await system.ask(parent, Get)
        assert reply == "restarted"
        assert anyio.current_time() == 0
    assert isinstance(replies[0], ActorStoppedError)
