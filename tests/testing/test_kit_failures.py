"""`BehaviorTestKit`: waiting in a handler is an error, and failures are supervised as in a system."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from casty_trio import (
    ActorContext,
    Backoff,
    Behavior,
    Behaviors,
    Directive,
    OneForOneStrategy,
    SupervisionStrategy,
    Terminated,
    UsageError,
)
from casty_trio.events import SpyEvent
from casty_trio.testing import BehaviorTestKit, LivelockError, WouldWaitError, effects
from tests.testing.kit_behaviors import Act, Get, caller, counter, idle

# --- Waiting -------------------------------------------------------------------------------------------------------------


async def sleep(ctx: ActorContext[Any]) -> None:
    await trio.sleep(1)


async def wait_and_catch(ctx: ActorContext[Any]) -> None:
    try:
        await trio.sleep(1)
    except Exception:  # noqa: BLE001 - the kit raises its error anyway
        return


async def wait_repeatedly(ctx: ActorContext[Any]) -> None:
    for _ in range(3):
        try:
            await Pause()
        except WouldWaitError:
            continue


class Pause:
    def __await__(self) -> Any:
        yield self


def waiting_calls() -> list[Act]:
    return [
        sleep,
        lambda ctx: trio.current_time(),
        lambda ctx: Pause(),
        lambda ctx: ctx.ask(ctx.system.dead_letters, Get),
        lambda ctx: ctx.system.stop(ctx.system.dead_letters),
        lambda ctx: ctx.system.wait_stopped(ctx.system.dead_letters),
    ]


@pytest.mark.parametrize("act", waiting_calls())
def test_waiting_handler_is_an_error(act: Act) -> None:
    kit = BehaviorTestKit(Behaviors.supervise(caller(), OneForOneStrategy()))
    with pytest.raises(WouldWaitError, match="/kit waits for "):
        kit.run(act)
    assert kit.stopped


def test_handler_that_reads_the_clock_needs_an_async_test() -> None:
    with pytest.raises(WouldWaitError, match="if it only reads the clock or sets a deadline, write an async test"):
        BehaviorTestKit(caller()).run(lambda ctx: trio.current_time())


def test_handler_cannot_ignore_the_error_and_wait_again() -> None:
    with pytest.raises((WouldWaitError, RuntimeError)):
        BehaviorTestKit(caller()).run(wait_repeatedly)


async def test_waiting_handler_is_an_error_in_an_async_test() -> None:
    for act in (sleep, wait_and_catch):
        with pytest.raises(WouldWaitError) as caught:
            BehaviorTestKit(caller()).run(act)
        assert act.__name__ in [entry.name for entry in caught.traceback]
    kit = BehaviorTestKit(caller())
    kit.run(lambda ctx: ctx.self.tell(trio.current_time()))
    await trio.lowlevel.checkpoint()


# --- Failures ------------------------------------------------------------------------------------------------------------


def fail(ctx: ActorContext[Any]) -> Any:
    raise ValueError("no")


def test_run_raises_the_failure_of_an_unsupervised_behaviour() -> None:
    kit = BehaviorTestKit(caller())
    with pytest.raises(ValueError, match="no"):
        kit.run(fail)
    assert kit.stopped
    assert isinstance(kit.failure, ValueError)


def supervised(directive: Directive, calls: list[Any]) -> BehaviorTestKit[Any]:
    strategy = OneForOneStrategy(max_restarts=2, backoff=Backoff(1.0, 10.0), decider=lambda failure: directive)

    def setup(ctx: ActorContext[Any]) -> Behavior[Any]:
        ctx.spawn(idle(), "child")
        ctx.timers.once("timer", 1.0, fail)
        calls.append("setup")
        return caller()

    behavior = Behaviors.with_lifecycle(
        Behaviors.supervise(Behaviors.setup(setup), strategy),
        post_stop=lambda ctx: calls.append("post_stop"),
        pre_restart=lambda ctx, failure: calls.append(failure),
        post_restart=lambda ctx: calls.append("post_restart"),
    )
    return BehaviorTestKit(behavior)


def test_failure_of_pre_restart_is_raised_after_the_restart() -> None:
    def close(ctx: ActorContext[Any], failure: Exception) -> None:
        raise LookupError("nothing to close")

    kit = BehaviorTestKit(Behaviors.supervise(Behaviors.with_lifecycle(caller(), pre_restart=close), OneForOneStrategy()))
    with pytest.raises(LookupError):
        kit.run(fail)
    assert type(kit.expect_effect(effects.Restarted).failure) is ValueError
    kit.expect_no_effects()
    assert not kit.stopped


@pytest.mark.parametrize("act", waiting_calls())
def test_waiting_pre_restart_is_an_error(act: Act) -> None:
    behavior = Behaviors.with_lifecycle(caller(), pre_restart=lambda ctx, failure: act(ctx))
    kit = BehaviorTestKit(Behaviors.supervise(behavior, OneForOneStrategy()))
    with pytest.raises(WouldWaitError, match="/kit waits for "):
        kit.run(fail)
    assert kit.stopped


def test_restart_runs_setup_again_and_unstashes_messages() -> None:
    calls: list[Any] = []
    kit = supervised(Directive.restart, calls)
    kit.run(lambda ctx: ctx.stash.add(lambda ctx: calls.append("stashed")))
    kit.effects()
    kit.run(fail)
    restarted = kit.expect_effect(effects.Restarted)
    assert (type(restarted.failure), restarted.delay) == (ValueError, 1.0)
    assert calls == ["setup", restarted.failure, "post_restart", "setup", "stashed"]
    kit.fire("timer")
    assert kit.expect_effect(effects.Restarted).delay == 2.0
    kit.run(fail)  # exceeds max_restarts
    assert kit.stopped
    assert kit.failure is not None
    assert calls[-1] == "post_stop"


def test_handler_that_always_unstashes_its_message_is_an_error() -> None:
    def stash(ctx: ActorContext[str], message: str) -> None:
        ctx.stash.add(message)
        ctx.stash.unstash_all()

    kit = BehaviorTestKit(Behaviors.receive(stash))
    with pytest.raises(LivelockError, match="/kit has not come to rest after 10000 steps"):
        kit.run("hello")
    assert kit.stopped


def test_behaviour_that_fails_at_each_start_is_an_error() -> None:
    strategy = OneForOneStrategy(max_restarts=1_000_000)
    with pytest.raises(LivelockError):
        BehaviorTestKit(Behaviors.supervise(Behaviors.setup(fail), strategy))


def test_behaviour_that_always_sends_itself_a_message_is_an_error() -> None:
    kit: BehaviorTestKit[str] = BehaviorTestKit(Behaviors.receive(lambda ctx, message: ctx.self.tell(message)))
    kit.run("hello")
    with pytest.raises(LivelockError):
        kit.run_waiting()


def test_actor_can_handle_any_number_of_messages_that_wait() -> None:
    kit: BehaviorTestKit[int] = BehaviorTestKit(Behaviors.receive(lambda ctx, message: None))
    for number in range(20_000):
        kit.self_ref.tell(number)
    assert kit.run_waiting() == 20_000


def test_decider_can_resume_stop_and_escalate() -> None:
    kit = supervised(Directive.resume, [])
    kit.run(fail)
    assert str(kit.expect_effect(effects.Resumed).failure) == "no"
    assert not kit.stopped

    kit = supervised(Directive.stop, [])
    kit.run(fail)
    assert kit.stopped
    assert str(kit.failure) == "no"

    with pytest.raises(ValueError, match="no"):
        supervised(Directive.escalate, []).run(fail)


@pytest.mark.parametrize("directive", [Directive.stop, Directive.resume])
def test_failure_during_setup_stops_the_behaviour(directive: Directive) -> None:
    behavior: Behavior[Any] = Behaviors.setup(fail)
    kit = BehaviorTestKit(Behaviors.supervise(behavior, OneForOneStrategy(decider=lambda _: directive)))
    assert kit.stopped
    with pytest.raises(ValueError, match="no"):
        BehaviorTestKit(behavior)


def test_restart_ends_only_the_watches_of_children() -> None:
    kit = BehaviorTestKit(Behaviors.supervise(caller(lambda ctx, signal: None), OneForOneStrategy()))
    ref = kit.ref()
    kit.run(lambda ctx: [ctx.watch(ref), ctx.watch(ctx.spawn(idle(), "child"))])
    child = kit.child("child")
    kit.run(fail)
    kit.signal(Terminated(ref))
    with pytest.raises(UsageError, match="does not watch"):
        kit.signal(Terminated(child))


def test_restart_keeps_actors_that_belong_to_the_system() -> None:
    kit = BehaviorTestKit(Behaviors.supervise(caller(), OneForOneStrategy()))
    kit.run(lambda ctx: ctx.system.spawn(idle(), "log"))
    kit.run(fail)
    found: list[Any] = []
    kit.run(lambda ctx: found.append(ctx.system.lookup("log")))
    assert found == [kit.expect_effect(effects.Spawned).ref]


def test_child_that_was_stopped_before_a_failure_can_be_spawned_again_by_setup() -> None:
    def stop_and_fail(ctx: ActorContext[Any]) -> None:
        ctx.stop(kit.child("child"))
        raise ValueError("no")

    kit = supervised(Directive.restart, [])
    kit.run(stop_and_fail)
    assert kit.child("child").path == "/kit/child"


@pytest.mark.parametrize("later", [False, True])
def test_restart_runs_a_failed_pre_start_again(later: bool) -> None:
    calls: list[str] = []

    def connect(ctx: ActorContext[Any]) -> None:
        calls.append("connect")
        if len(calls) == 1:
            fail(ctx)

    behavior = Behaviors.with_lifecycle(caller(), pre_start=connect, post_restart=lambda ctx: calls.append("reconnect"))
    kit = BehaviorTestKit(
        Behaviors.supervise(Behaviors.setup(lambda ctx: behavior) if later else behavior, OneForOneStrategy())
    )
    kit.run(fail)
    assert calls == ["connect", "connect", "reconnect"]


def test_setup_may_return_a_supervised_behaviour_with_hooks() -> None:
    calls: list[str] = []

    def setup(ctx: ActorContext[Any]) -> Behavior[Any]:
        return Behaviors.with_lifecycle(
            Behaviors.supervise(caller(), OneForOneStrategy()),
            pre_start=lambda ctx: calls.append("pre_start"),
            post_restart=lambda ctx: calls.append("post_restart"),
        )

    kit = BehaviorTestKit(Behaviors.setup(setup))
    assert calls == ["pre_start"]
    kit.run(fail)
    kit.expect_effect(effects.Restarted)
    assert not kit.stopped


def test_handler_may_return_a_behaviour_with_another_strategy() -> None:
    strategy: SupervisionStrategy = OneForOneStrategy(decider=lambda _: Directive.resume)
    kit = BehaviorTestKit(caller())
    kit.run(lambda ctx: Behaviors.supervise(caller(), strategy))
    kit.run(fail)
    kit.expect_effect(effects.Resumed)


def test_all_post_stop_hooks_run_even_if_one_fails() -> None:
    calls: list[str] = []
    behavior = Behaviors.with_lifecycle(
        Behaviors.with_lifecycle(Behaviors.supervise(caller(), OneForOneStrategy()), post_stop=fail),
        post_stop=lambda ctx: calls.append("outer"),
    )
    kit = BehaviorTestKit(behavior)
    with pytest.raises(ValueError, match="no"):
        kit.stop()
    assert calls == ["outer"]
    assert isinstance(kit.failure, ValueError)


def test_spy_events_are_not_effects() -> None:
    outer = BehaviorTestKit(idle())
    observer = outer.ref("observer")
    kit = BehaviorTestKit(Behaviors.spy(counter(), observer), "spied")
    kit.run(1)
    assert observer.received == (SpyEvent("/spied", 1, 0.0),)
    assert kit.effects() == ()
    watching = BehaviorTestKit(Behaviors.spy(caller(lambda ctx, signal: None), outer.self_ref), "spied")
    watch: Act = lambda ctx: ctx.watch(observer)  # noqa: E731 - a message
    watching.run(watch)
    watching.signal(Terminated(observer))
    events = [event for event in outer.waiting if isinstance(event, SpyEvent)]
    assert [event.event for event in events] == [watch, Terminated(observer)]


def test_decider_with_an_invalid_result_is_an_error() -> None:
    def fail(ctx: ActorContext[str], message: str) -> None:
        raise ValueError(message)

    wrong: Any = lambda failure: "restart"  # noqa: E731
    kit = BehaviorTestKit(Behaviors.supervise(Behaviors.receive(fail), OneForOneStrategy(decider=wrong)))
    with pytest.raises(UsageError, match="the decider of OneForOneStrategy returned 'restart'"):
        kit.run("go")
    assert kit.stopped


def test_stop_iteration_of_a_handler_is_raised_unchanged() -> None:
    kit = BehaviorTestKit[Any](Behaviors.receive(lambda ctx, message: next(iter(message))))
    with pytest.raises(StopIteration):
        kit.run([])
    assert isinstance(kit.failure, StopIteration)
