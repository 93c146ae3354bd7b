"""Life-cycle hooks: their order, time limits and failures during starts, restarts and stops (L3, L8, L10)."""

import asyncio
from typing import Any

import anyio
import pytest
import trio
from trio.testing import MockClock

from casty_trio import ActorStopped, ActorSystem, Backoff, Behavior, Behaviors, Directive, OneForOneStrategy
from casty_trio.errors import SystemClosedError
from casty_trio.events import ActorFailed, ActorRestarted, ActorStarted
from casty_trio.settings import ActorSettings
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, counter, recorder
from tests.actors.supervised_actors import Boom, Log, checked_system, collect_events, scripted_actor, supervised, with_hooks

pytestmark = pytest.mark.anyio


def delayed_hook(log: Log, entry: str, delay: float = 0) -> Any:
    """A hook that sleeps, then records that it ran."""

    async def hook(ctx: Ctx, *failure: Exception) -> None:
        await anyio.sleep(delay)
        log.append(entry)

    return hook


@pytest.mark.parametrize("waits", [False, True])
async def test_each_hook_runs_once_and_in_order(waits: bool) -> None:
    """L10: a restart stops the children between `pre_restart` and `post_restart`."""
    log: Log = []

    def setup(ctx: Ctx) -> None:
        log.append("setup")
        ctx.spawn(with_hooks(recorder([]), log, "child "))

    async with checked_system() as system:
        ref = system.spawn(with_hooks(supervised(log, None, setup, waits=waits), log))
        for message in ("a", Boom(), "b"):
            await wait_all_tasks_blocked()
            ref.tell(message)
        await wait_all_tasks_blocked()
        await system.stop(ref)
    assert log == [
        *["pre_start", "setup", "child pre_start", "a"],
        *["pre_restart", "child post_stop", "post_restart", "setup", "child pre_start", "b"],
        *["child post_stop", "post_stop"],
    ]


async def test_restart_waits_for_slow_hooks_of_children(autojump_clock: MockClock) -> None:
    """L10: `post_restart` and the next message come after the last hook of the child."""
    log: Log = []

    def setup(ctx: Ctx) -> None:
        log.append("setup")
        ctx.spawn(Behaviors.with_lifecycle(recorder([]), post_stop=delayed_hook(log, "child post_stop", 0.5)))

    async with checked_system() as system:
        ref = system.spawn(with_hooks(supervised(log, None, setup), log))
        await wait_all_tasks_blocked()
        for message in (Boom(), "b"):
            ref.tell(message)
        await anyio.sleep(10)
        assert log == ["pre_start", "setup", "pre_restart", "child post_stop", "post_restart", "setup", "b"]


async def test_messages_wait_for_async_hooks(autojump_clock: MockClock) -> None:
    """L10."""
    log: Log = []
    behavior = Behaviors.with_lifecycle(
        supervised(log),
        pre_start=delayed_hook(log, "pre_start", 1),
        post_stop=delayed_hook(log, "post_stop", 0.5),
        pre_restart=delayed_hook(log, "pre_restart", 1),
        post_restart=delayed_hook(log, "post_restart", 1),
    )
    async with checked_system() as system:
        ref = system.spawn(behavior)
        for message in ("a", Boom(), "b"):
            ref.tell(message)
        await anyio.sleep(10)
        await system.stop(ref)
    assert log == ["pre_start", "a", "pre_restart", "post_restart", "b", "post_stop"]


async def test_hooks_of_nested_wrappers_run_like_context_managers() -> None:
    """L10: the outer wrapper starts first and stops last; `pre_restart` receives the failure."""
    log: Log = []
    failure = Boom()
    behavior = with_hooks(with_hooks(supervised(log), log, "inner "), log, "outer ")
    behavior = Behaviors.with_lifecycle(behavior, pre_restart=lambda ctx, error: log.append(error))
    async with checked_system() as system:
        ref = system.spawn(behavior)
        ref.tell(failure)
        await wait_all_tasks_blocked()
        await system.stop(ref)
    assert log == [
        *["outer pre_start", "inner pre_start", "inner pre_restart", "outer pre_restart", failure],
        *["outer post_restart", "inner post_restart", "inner post_stop", "outer post_stop"],
    ]


@pytest.mark.parametrize(
    "reason", ["Behaviors.stopped", "failed", "system.stop", "end of the block", "cancelled", "escalated"]
)
async def test_post_stop_runs_once_after_the_children_have_stopped(reason: str, autojump_clock: MockClock) -> None:
    """L3, L10: whatever the reason for which the actor ends."""
    log: Log = []

    def setup(ctx: Ctx) -> None:
        ctx.spawn(with_hooks(recorder([]), log, "child "))

    strategy = OneForOneStrategy(decider=lambda failure: Directive.escalate if reason == "escalated" else Directive.stop)
    outer = Behaviors.supervise(
        Behaviors.setup(
            lambda ctx: forward_to(ctx.spawn(with_hooks(Behaviors.supervise(scripted_actor(log, setup), strategy), log)))
        ),
        OneForOneStrategy(decider=lambda failure: Directive.resume),
    )
    with anyio.CancelScope() as scope:
        async with checked_system() as system:
            ref = system.spawn(outer)
            await wait_all_tasks_blocked()
            match reason:
                case "Behaviors.stopped":
                    ref.tell(Behaviors.stopped())
                case "failed" | "escalated":
                    ref.tell(Boom())
                case "system.stop":
                    await system.stop(ref)
                case "cancelled":
                    scope.cancel()
                case _:
                    pass
            await wait_all_tasks_blocked()
    assert log == ["pre_start", "child pre_start", "child post_stop", "post_stop"]


def forward_to(ref: Any) -> Behavior[Any]:
    """Forwards every message."""
    return Behaviors.receive(lambda ctx, message: ref.tell(message))


async def test_hook_that_hangs_is_cancelled(autojump_clock: MockClock) -> None:
    """L3, L10: all hooks of an actor share `ActorSettings.hook_timeout`, also during a cancellation."""
    log: Log = []
    behavior = Behaviors.with_lifecycle(counter(), post_stop=delayed_hook(log, "outer"))
    behavior = Behaviors.with_lifecycle(behavior, post_stop=delayed_hook(log, "inner", 1_000))
    async with checked_system(settings=ActorSettings(hook_timeout=3)) as system:
        await system.stop(system.spawn(behavior))
        assert anyio.current_time() == 3
        with anyio.CancelScope() as scope:
            scope.cancel()
            await anyio.lowlevel.checkpoint()
    assert log == ["outer"]


async def test_outer_hook_runs_although_an_inner_one_hangs(autojump_clock: MockClock) -> None:
    """L10: the deadline of all hooks has passed, so it may do everything for which it does not have to wait."""
    log: Log = []

    async def release(ctx: Ctx) -> None:
        log.append("released")
        await anyio.sleep(1)
        log.append("waited")

    behavior = Behaviors.with_lifecycle(counter(), post_stop=delayed_hook(log, "inner", 1_000))
    async with checked_system(settings=ActorSettings(hook_timeout=3)) as system:
        await system.stop(system.spawn(Behaviors.with_lifecycle(behavior, post_stop=release)))
        assert anyio.current_time() == 3
    assert log == ["released"]


async def test_pre_restart_that_hangs_is_cancelled(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    """L10: after the grace, as a handler; for example, because it closes a dead connection."""
    async with checked_system(settings=ActorSettings(grace=3)) as system:
        ref = system.spawn(Behaviors.with_lifecycle(supervised([]), pre_restart=delayed_hook([], "", 1_000)))
        restarts = collect_events(system, ActorRestarted)
        ref.tell(Boom())
        await anyio.sleep(4)
        assert len(restarts) == 1
    assert "pre_restart of /$1 took more than 3 s, and was cancelled" in caplog.text


async def test_failure_of_post_stop_is_published() -> None:
    """L8, L10: it is the failure of an actor that had none before, and the other hooks still run."""
    log: Log = []

    def post_stop(ctx: Ctx) -> None:
        raise Boom("in post_stop")

    behavior = Behaviors.with_lifecycle(counter(), post_stop=post_stop)
    async with checked_system() as system:
        events = collect_events(system, ActorFailed, ActorStopped)
        ref = system.spawn(with_hooks(behavior, log))
        await wait_all_tasks_blocked()
        await system.stop(ref)
        await wait_all_tasks_blocked()
        assert [(type(event), str(event.failure)) for event in events] == [
            (ActorFailed, "in post_stop"),
            (ActorStopped, "in post_stop"),
        ]
    assert log == ["pre_start", "post_stop"]


async def test_first_failure_is_the_reason_of_the_stop() -> None:
    """L8: a later failure of `post_stop` is only published."""

    def post_stop(ctx: Ctx) -> None:
        raise Boom("second")

    async with checked_system() as system:
        stops, failures = collect_events(system, ActorStopped), collect_events(system, ActorFailed)
        ref = system.spawn(Behaviors.with_lifecycle(counter(), post_stop=post_stop))
        ref.tell(Fail(Boom("first")))
        await system.wait_stopped(ref)
        await wait_all_tasks_blocked()
        assert [str(event.failure) for event in stops] == ["first"]
        assert [str(event.failure) for event in failures] == ["first", "second"]


async def test_task_that_fails_when_its_hook_times_out_fails_the_actor(autojump_clock: MockClock) -> None:
    """L3, L8: an exception raised during the cancellation does not end the system."""

    async def fails_when_cancelled() -> None:
        try:
            await anyio.sleep_forever()
        finally:
            raise Boom

    async def post_stop(ctx: Ctx) -> None:
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(fails_when_cancelled)
            nursery.start_soon(anyio.sleep_forever)

    async with checked_system() as system:
        stops = collect_events(system, ActorStopped)
        await system.stop(system.spawn(Behaviors.with_lifecycle(counter(), post_stop=post_stop)))
        await wait_all_tasks_blocked()
        assert len(stops) == 1
        assert isinstance(stops[0].failure, ExceptionGroup)


@pytest.mark.parametrize("reason", ["Behaviors.stopped", "system.stop", "failed"])
@pytest.mark.parametrize("method", ["spawn", "start_soon"])
async def test_post_stop_cannot_start_actors_or_tasks(method: str, reason: str) -> None:
    """L3, L10: whatever the reason for which the actor ends."""
    refused: Log = []

    def post_stop(ctx: Ctx) -> None:
        with pytest.raises(SystemClosedError):
            ctx.spawn(counter()) if method == "spawn" else ctx.start_soon(anyio.sleep_forever)
        refused.append(method)

    async with checked_system() as system:
        ref = system.spawn(Behaviors.with_lifecycle(scripted_actor([]), post_stop=post_stop))
        await wait_all_tasks_blocked()
        match reason:
            case "Behaviors.stopped":
                ref.tell(Behaviors.stopped())
            case "failed":
                ref.tell(Boom())
            case _:
                pass
        if reason == "system.stop":
            await system.stop(ref)
        else:
            await system.wait_stopped(ref)
    assert refused == [method]


async def test_started_and_restarted_are_published_after_setup(autojump_clock: MockClock) -> None:
    """L8, L14: a restart whose setup fails publishes no `ActorRestarted`."""
    setup_errors = iter([None, Boom("again"), None])

    async def setup(ctx: Ctx) -> Behavior[Any]:
        await anyio.sleep(1)
        error = next(setup_errors)
        if error is not None:
            raise error
        return counter()

    async with checked_system() as system:
        events = collect_events(system, ActorStarted, ActorRestarted)
        events.clear()
        ref = system.spawn(Behaviors.supervise(Behaviors.setup(setup), OneForOneStrategy()))
        first, second = Boom("first"), "again"
        ref.tell(Fail(first))
        await anyio.sleep(0.5)
        assert ActorStarted(ref) not in events
        await anyio.sleep(10)
        restarts = [event for event in events if isinstance(event, ActorRestarted)]
        assert ActorStarted(ref) in events
        assert [str(event.failure) for event in restarts] == [second]


async def test_stop_during_a_restart_runs_each_hook_at_most_once(autojump_clock: MockClock) -> None:
    """L3, L10: at any step of the restart, the actor stops within its grace and hook timeout."""
    for step in range(1, 12):
        log: Log = []
        behavior = Behaviors.with_lifecycle(
            supervised(
                log,
                OneForOneStrategy(backoff=Backoff(2.0, 2.0, jitter=0.0)),
                lambda ctx: ctx.spawn(Behaviors.with_lifecycle(counter(), post_stop=delayed_hook([], "", 0.9))) and None,
            ),
            pre_restart=delayed_hook(log, "pre_restart", 2),
            post_restart=delayed_hook(log, "post_restart", 2),
            post_stop=delayed_hook(log, "post_stop"),
        )
        async with checked_system(settings=ActorSettings(grace=0.5)) as system:
            ref = system.spawn(behavior)
            ref.tell(Boom())
            await anyio.sleep(step * 0.75)
            start = anyio.current_time()
            await system.stop(ref)
            assert anyio.current_time() - start <= 2.0
        assert log.count("post_stop") == 1
        assert log.count("pre_restart") <= 1
        assert log.count("post_restart") <= 1


@pytest.mark.parametrize("later", [False, True])
async def test_restart_runs_a_failed_pre_start_again(later: bool) -> None:
    """L8, L10: also that of a wrapper that a setup returns later. The wrappers that have started get the other hooks."""
    log: Log = []
    failures = [Boom(), Boom()]

    def connect(ctx: Ctx) -> None:
        log.append("connect")
        if failures:
            raise failures.pop()

    inner = Behaviors.with_lifecycle(
        scripted_actor(log),
        pre_start=connect,
        pre_restart=lambda ctx, failure: log.append("disconnect"),
        post_restart=lambda ctx: log.append("reconnect"),
    )
    behavior = with_hooks(Behaviors.setup(lambda ctx: inner) if later else inner, log)
    async with checked_system() as system:
        ref = system.spawn(Behaviors.supervise(behavior, OneForOneStrategy()))
        for message in ("a", Boom(), "b"):
            ref.tell(message)
        await wait_all_tasks_blocked()
    assert log == [
        *["pre_start", "connect"],
        *["pre_restart", "post_restart", "connect"] * 2,
        *["a", "disconnect", "pre_restart", "post_restart", "reconnect", "b", "post_stop"],
    ]


async def test_hooks_returned_by_setup_run() -> None:
    """L8, L10: after a restart, the hooks of the new behaviour replace those of the previous one."""
    log: Log = []
    numbers = iter(range(10))

    def setup(ctx: Ctx) -> Behavior[Any]:
        return with_hooks(scripted_actor(log), log, f"{next(numbers)} ")

    async with checked_system() as system:
        ref = system.spawn(Behaviors.supervise(with_hooks(Behaviors.setup(setup), log), OneForOneStrategy()))
        for message in ("a", Boom(), "b", Boom(), "c"):
            ref.tell(message)
        await wait_all_tasks_blocked()
        await system.stop(ref)
    assert log == [
        *["pre_start", "0 pre_start", "a"],
        *["0 pre_restart", "pre_restart", "post_restart", "1 post_restart", "b"],
        *["1 pre_restart", "pre_restart", "post_restart", "2 post_restart", "c"],
        *["2 post_stop", "post_stop"],
    ]


async def test_wrappers_of_nested_setups_all_apply() -> None:
    """L8."""
    log: Log = []
    spy_events: Log = []
    async with checked_system() as system:
        observer = system.spawn(recorder(spy_events))

        def inner(ctx: Ctx) -> Behavior[Any]:
            return Behaviors.supervise(with_hooks(scripted_actor(log), log, "inner "), OneForOneStrategy())

        def outer(ctx: Ctx) -> Behavior[Any]:
            return Behaviors.spy(with_hooks(Behaviors.setup(inner), log, "outer "), observer)

        ref = system.spawn(Behaviors.setup(outer))
        for message in ("a", Boom(), "b"):
            ref.tell(message)
        await wait_all_tasks_blocked()
        assert len(spy_events) == 3
        await system.stop(ref)
    assert log == [
        *["outer pre_start", "inner pre_start", "a", "inner pre_restart", "outer pre_restart"],
        *["outer post_restart", "inner post_restart", "b", "inner post_stop", "outer post_stop"],
    ]


async def test_hooks_returned_by_handlers_do_not_accumulate() -> None:
    """L8, L10: a handler returns the same hook with each new behaviour, and it runs once."""
    log: Log = []

    def cleanup(ctx: Ctx) -> None:
        log.append("cleanup")

    def stateful(total: int) -> Behavior[Any]:
        def receive(ctx: Ctx, message: Any) -> Behavior[Any]:
            return stateful(total + 1)

        return Behaviors.with_lifecycle(Behaviors.receive(receive), post_stop=cleanup)

    async with checked_system() as system:
        ref = system.spawn(stateful(0))
        for _ in range(100):
            ref.tell(1)
        await wait_all_tasks_blocked()
        await system.stop(ref)
    assert log == ["cleanup"]


async def test_hooks_stay_when_a_handler_returns_another_wrapper() -> None:
    """L8: the hooks were returned by the setup, as those of an entity's factory."""
    log: Log = []

    def receive(ctx: Ctx, message: Any) -> Behavior[Any]:
        return Behaviors.supervise(Behaviors.receive(receive), OneForOneStrategy())

    async with checked_system() as system:
        ref = system.spawn(Behaviors.setup(lambda ctx: with_hooks(Behaviors.receive(receive), log)))
        ref.tell("a")
        await wait_all_tasks_blocked()
        await system.stop(ref)
    assert log == ["pre_start", "post_stop"]


async def test_parents_stop_after_their_children_during_cancellation(autojump_clock: MockClock) -> None:
    """L10: also if the hooks at every level use almost all of their time."""
    stopped: list[int] = []

    def level(depth: int) -> Behavior[Any]:
        async def slow(ctx: Ctx) -> None:
            await anyio.sleep(0.9)
            stopped.append(depth)

        def setup(ctx: Ctx) -> Behavior[Any]:
            if depth:
                ctx.spawn(level(depth - 1))
            return Behaviors.ignore()

        return Behaviors.with_lifecycle(Behaviors.setup(setup), post_stop=slow)

    with anyio.move_on_after(1):
        async with ActorSystem() as system:
            system.spawn(level(5))
            await anyio.sleep_forever()
    assert stopped == [0, 1, 2, 3, 4, 5]


async def test_failure_of_code_for_the_other_event_loop_names_that_loop(loop_name: str) -> None:
    async def pre_start(ctx: Ctx) -> None:
        sleep = asyncio.sleep if loop_name == "trio" else trio.sleep
        await sleep(1)

    async with ActorSystem() as system:
        failures = collect_events(system, ActorFailed)
        system.spawn(Behaviors.with_lifecycle(counter(), pre_start=pre_start))
        await wait_all_tasks_blocked()
    assert failures[0].failure.__notes__[0].startswith(f"This code needs {'asyncio' if loop_name == 'trio' else 'Trio'}")
