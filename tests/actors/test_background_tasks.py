"""Background tasks, `pipe_to_self` and message adapters: lifetime and failures (L8, L13)."""

from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorStopped, ActorSystem, Backoff, Behaviors, Directive, Mailbox, OneForOneStrategy
from casty_trio.errors import ActorFailedError, SystemClosedError
from casty_trio.events import ActorFailed, ActorRestarted, DeadLetter
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Get, assert_no_message_lost, counter, recorder
from tests.actors.supervised_actors import Boom, Log, checked_system, collect_events, scripted_actor, supervised
from tests.helpers.event_loops import running_tasks
from tests.helpers.internals import message_counts

pytestmark = pytest.mark.anyio


async def wait_and_log(log: Log, gate: anyio.Event | None = None) -> str:
    """Wait for the gate, or until cancelled, and log how the wait ended."""
    try:
        await (anyio.Event() if gate is None else gate).wait()
    except anyio.get_cancelled_exc_class():
        log.append("cancelled")
        raise
    log.append("done")
    return "result"


async def raise_error(error: Exception) -> None:
    await anyio.lowlevel.checkpoint()
    raise error


@pytest.mark.parametrize("with_child", [False, True])
async def test_actor_handles_messages_while_its_task_runs(with_child: bool) -> None:
    """L13: with and without children, because the first child or task opens the nursery of the actor."""
    log: Log = []
    gate = anyio.Event()
    async with checked_system() as system:
        ref = system.spawn(scripted_actor(log, (lambda ctx: ctx.spawn(counter()) and None) if with_child else None))
        ref.tell(lambda ctx: ctx.start_soon(wait_and_log, log, gate))
        ref.tell("message")
        await wait_all_tasks_blocked()
        assert log == ["message"]
        assert any(f"{ref.path} (wait_and_log)" in str(task.name) for task in running_tasks())
        gate.set()
        await wait_all_tasks_blocked()
        assert log == ["message", "done"]


@pytest.mark.parametrize("how", ["stop", "own stop", "failure", "restart", "shutdown"])
@pytest.mark.parametrize("pipe", [False, True])
async def test_stop_and_restart_cancel_tasks_before_the_hooks_run(how: str, pipe: bool, autojump_clock: MockClock) -> None:
    """L13: the actor never receives the result of a cancelled pipe."""
    log: Log = []

    def on_start(ctx: Ctx) -> None:
        if pipe:
            ctx.pipe_to_self(wait_and_log(log))
        else:
            ctx.start_soon(wait_and_log, log)

    behavior = supervised(log, OneForOneStrategy(max_restarts=0 if how == "failure" else 3), on_start)
    behavior = Behaviors.with_lifecycle(
        behavior, post_stop=lambda ctx: log.append("post_stop"), post_restart=lambda ctx: log.append("post_restart")
    )
    async with checked_system() as system:
        ref = system.spawn(behavior)
        await wait_all_tasks_blocked()
        match how:
            case "stop":
                await system.stop(ref)
            case "own stop":
                ref.tell(Behaviors.stopped())
            case "failure" | "restart":
                ref.tell(Boom())
            case _:
                pass
        await wait_all_tasks_blocked()
    restarted = ["cancelled", "post_restart"] if how == "restart" else []
    assert log == [*restarted, "cancelled", "post_stop"]


@pytest.mark.parametrize("restart", [False, True])
async def test_stop_and_restart_cancel_tasks_immediately(restart: bool, autojump_clock: MockClock) -> None:
    """L13."""
    log: Log = []
    with anyio.fail_after(1):  # outside of the system, because a running task would keep the system open
        async with checked_system() as system:
            ref = system.spawn(supervised(log))
            ref.tell(lambda ctx: ctx.start_soon(wait_and_log, log))
            await wait_all_tasks_blocked()
            if restart:
                ref.tell(Boom())
            else:
                await system.stop(ref)
            await wait_all_tasks_blocked()
            assert log == ["cancelled"]


@pytest.mark.parametrize("directive", list(Directive))
async def test_failure_of_a_task_is_supervised_as_failure_of_its_actor(directive: Directive) -> None:
    """L8, L11."""
    failure = Boom()
    async with checked_system() as system:
        events = collect_events(system, ActorFailed, ActorRestarted, ActorStopped)
        strategy = OneForOneStrategy(decider=lambda error: directive)
        top = Behaviors.setup(lambda ctx: recorder([ctx.spawn(supervised([], strategy), "child")]))
        top = Behaviors.supervise(top, OneForOneStrategy(decider=lambda error: Directive.resume))
        system.spawn(top, "top")
        await wait_all_tasks_blocked()
        child = system.actor_at("/top/child")
        assert child is not None
        child.tell(lambda ctx: ctx.start_soon(raise_error, failure))
        await wait_all_tasks_blocked()
        expected = {
            Directive.restart: [ActorFailed(child, failure), ActorRestarted(child, failure)],
            Directive.resume: [ActorFailed(child, failure)],
            Directive.stop: [ActorFailed(child, failure), ActorStopped(child, failure)],
        }
        child_events = [event for event in events if event.ref == child]
        assert child_events == expected.get(directive, [ActorFailed(child, failure), ActorStopped(child, failure)])


@pytest.mark.parametrize("where", ["handler", "setup"])
async def test_failure_of_a_task_ends_a_handler_that_waits_for_ever(where: str, autojump_clock: MockClock) -> None:
    """L8: after the grace period."""
    failure = Boom()

    async def start_and_wait(ctx: Ctx, message: Any = None) -> Any:
        ctx.start_soon(raise_error, failure)
        await anyio.sleep_forever()

    async with checked_system() as system:
        failures, letters = collect_events(system, ActorFailed), collect_events(system, DeadLetter)
        ref = system.spawn(Behaviors.setup(start_and_wait) if where == "setup" else Behaviors.receive(start_and_wait))
        ref.tell("message")
        await anyio.sleep(10)
        assert failures == [ActorFailed(ref, failure)]
        assert [letter.message for letter in letters] == ["message"]
        assert system.actor_at(ref.path) is None


async def test_handler_continues_if_the_strategy_resumes_after_the_failure_of_a_task(autojump_clock: MockClock) -> None:
    """L8: the failure is handled after the message."""
    log: Log = []

    async def start_and_wait(ctx: Ctx) -> None:
        ctx.start_soon(raise_error, Boom())
        await anyio.sleep(60)
        log.append("done")

    async with checked_system() as system:
        failures = collect_events(system, ActorFailed)
        ref = system.spawn(supervised(log, OneForOneStrategy(decider=lambda failure: Directive.resume)))
        ref.tell(start_and_wait)
        ref.tell("next")
        await anyio.sleep(61)
        assert log == ["done", "next"]
        assert len(failures) == 1


async def test_second_failure_of_a_task_does_not_end_the_restart_after_the_first(autojump_clock: MockClock) -> None:
    """L8: although the restart takes longer than the grace period."""
    log: Log = []

    def start_two(ctx: Ctx) -> None:
        ctx.start_soon(raise_error, Boom("first"))
        ctx.start_soon(raise_error, Boom("second"))

    async def close(ctx: Ctx, failure: Exception) -> None:
        await anyio.sleep(4)
        log.append("closed")

    async with checked_system() as system:
        failures, restarts = collect_events(system, ActorFailed), collect_events(system, ActorRestarted)
        strategy = OneForOneStrategy(backoff=Backoff(10.0, 10.0, jitter=0.0))
        ref = system.spawn(Behaviors.with_lifecycle(supervised(log, strategy), pre_restart=close))
        ref.tell(start_two)
        await anyio.sleep(30)
        assert log == ["closed"]
        assert (len(failures), len(restarts)) == (2, 1)


async def test_task_that_fails_during_its_cancellation_causes_no_restart(autojump_clock: MockClock) -> None:
    """L13, L8: the failure is published as an event, but the task belongs to an incarnation that has ended."""

    async def fails_when_cancelled() -> None:
        try:
            await anyio.sleep_forever()
        finally:
            raise Boom("late")

    async def fails_in_a_nursery() -> None:
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(fails_when_cancelled)
            nursery.start_soon(anyio.sleep_forever)

    for run in (fails_when_cancelled, fails_in_a_nursery):
        async with checked_system() as system:
            failures, restarts = collect_events(system, ActorFailed), collect_events(system, ActorRestarted)
            starts: Log = []

            def on_start(ctx: Ctx, run: Any = run, starts: Log = starts) -> None:
                starts.append(1)
                if len(starts) == 1:
                    ctx.start_soon(run)

            ref = system.spawn(supervised([], None, on_start))
            ref.tell(Boom("first"))
            await anyio.sleep(1)
            assert (len(restarts), len(failures), len(starts)) == (1, 2, 2)
            ref.tell(lambda ctx, run=run: ctx.start_soon(run))
            await wait_all_tasks_blocked()
            await system.stop(ref)
            await wait_all_tasks_blocked()
            assert len(failures) == 3


async def test_task_that_fails_in_a_cancelled_system_keeps_the_cancellation(autojump_clock: MockClock) -> None:
    """L3, L12: the failure does not leave the system."""

    async def fails_when_cancelled() -> None:
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(wait_and_fail)
            nursery.start_soon(anyio.sleep_forever)

    async def wait_and_fail() -> None:
        try:
            await anyio.sleep_forever()
        finally:
            raise Boom

    before = running_tasks()
    with anyio.move_on_after(1) as scope:
        async with ActorSystem() as system:
            system.spawn(scripted_actor([])).tell(lambda ctx: ctx.start_soon(fails_when_cancelled))
            await anyio.sleep_forever()
    assert scope.cancelled_caught
    assert running_tasks() == before


async def test_stopping_actor_cannot_start_tasks_or_pipes() -> None:
    """L13: the runtime closes the coroutine, so that Python does not warn that it was never awaited."""
    errors: Log = []

    async def wait_and_start_tasks(ctx: Ctx) -> None:
        await gate.wait()
        with pytest.raises(SystemClosedError):
            ctx.start_soon(anyio.sleep_forever)
        with pytest.raises(SystemClosedError):
            ctx.pipe_to_self(return_or_raise(1))
        errors.append("both")

    gate = anyio.Event()
    async with checked_system() as system, anyio.create_task_group() as nursery:
        ref = system.spawn(scripted_actor([]))
        ref.tell(wait_and_start_tasks)
        await wait_all_tasks_blocked()
        nursery.start_soon(system.stop, ref)
        await wait_all_tasks_blocked()
        gate.set()
    assert errors == ["both"]


# --- Pipes ------------------------------------------------------------------------------------------------------------


async def return_or_raise(value: Any) -> Any:
    await anyio.lowlevel.checkpoint()
    if isinstance(value, Exception):
        raise value
    return value


async def test_pipe_delivers_results_and_failures_as_messages() -> None:
    """L8, L4: `on_failure` also gets the failures of the mapper."""
    log: Log = []
    failure, mapper_failure = Boom(), LookupError("mapper")

    def fail(result: Any) -> Any:
        raise mapper_failure

    async with checked_system() as system:
        ref = system.spawn(scripted_actor(log))
        for pipe in (
            lambda ctx: ctx.pipe_to_self(return_or_raise(1)),
            lambda ctx: ctx.pipe_to_self(return_or_raise(2), mapper=str),
            lambda ctx: ctx.pipe_to_self(return_or_raise(failure), on_failure=lambda error: ("failed", error)),
            lambda ctx: ctx.pipe_to_self(return_or_raise(3), mapper=fail, on_failure=lambda error: ("failed", error)),
        ):
            ref.tell(pipe)
            await wait_all_tasks_blocked()
        assert log == [1, "2", ("failed", failure), ("failed", mapper_failure)]
        now = message_counts(system)
        assert (now.sent, now.handled, now.dead) == (8, 8, 0)


@pytest.mark.parametrize("source", ["awaitable", "mapper", "on_failure"])
async def test_failure_of_a_pipe_without_on_failure_fails_the_actor(source: str) -> None:
    """L8: and so does a failure in `on_failure`."""

    def fails(_: object) -> Any:
        raise Boom(source)

    pipes = {
        "awaitable": lambda ctx: ctx.pipe_to_self(return_or_raise(Boom(source))),
        "mapper": lambda ctx: ctx.pipe_to_self(return_or_raise(1), mapper=fails),
        "on_failure": lambda ctx: ctx.pipe_to_self(return_or_raise(LookupError()), on_failure=fails),
    }
    async with checked_system() as system:
        restarts = collect_events(system, ActorRestarted)
        system.spawn(supervised([])).tell(pipes[source])
        await wait_all_tasks_blocked()
        assert [str(event.failure) for event in restarts] == [source]


async def test_ask_can_be_piped_to_its_actor() -> None:
    """L5: the actor can handle other messages until the reply arrives."""
    log: Log = []
    async with checked_system() as system:
        other = system.spawn(counter(5))
        ref = system.spawn(scripted_actor(log))
        ref.tell(lambda ctx: ctx.pipe_to_self(ctx.ask(other, Get), mapper=lambda total: f"total {total}"))
        await wait_all_tasks_blocked()
        assert log == ["total 5"]


# --- Adapters ---------------------------------------------------------------------------------------------------------


async def test_adapted_messages_keep_their_order_and_are_adapted_in_the_actor() -> None:
    """L1, L4: with `tell` and `send`, and in bounded and unbounded mailboxes."""
    for mailbox in (None, Mailbox(10)):
        log: Log = []
        tasks: Log = []
        adapters: list[Any] = []

        def adapt(number: int, tasks: Log = tasks) -> str:
            tasks.append(anyio.get_current_task().name)
            return f"adapted {number}"

        async with checked_system() as system:
            ref = system.spawn(scripted_actor(log), "worker", mailbox=mailbox)
            ref.tell(lambda ctx, adapters=adapters, adapt=adapt: adapters.append(ctx.adapter(adapt)))
            await wait_all_tasks_blocked()
            (adapter,) = adapters
            ref.tell("before")
            adapter.tell(1)
            await adapter.send(2)
            ref.tell("after")
            await wait_all_tasks_blocked()
            assert log == ["before", "adapted 1", "adapted 2", "after"]
            assert tasks == ["/worker"] * 2
            assert adapter.address != ref.address
            assert adapter.address.path.startswith("/worker/")


async def test_failing_adapter_fails_its_actor() -> None:
    """L8, L4: its message counts as handled, although the handler did not receive it."""
    log: Log = []
    async with checked_system() as system:
        adapters: list[Any] = []
        ref = system.spawn(supervised(log))
        ref.tell(lambda ctx: adapters.append(ctx.adapter(int)))
        await wait_all_tasks_blocked()
        adapters[0].tell("no number")
        adapters[0].tell("7")  # an adapter still works after a restart
        await wait_all_tasks_blocked()
        assert log == [7]
        assert_no_message_lost(system)
        assert message_counts(system).queued == 0


async def test_ask_through_an_adapter_gets_replies_and_failures() -> None:
    """L5: and a message to the adapter of a stopped actor is a dead letter."""
    async with checked_system() as system:
        adapters: list[Any] = []

        def receive(ctx: Ctx, message: Any) -> Any:
            if message == "adapter":
                adapters.append(ctx.adapter(lambda wrapped: wrapped["inner"]))
            elif isinstance(message, Get):
                message.reply_to.tell("reply")
            else:
                raise Boom
            return None

        letters = collect_events(system, DeadLetter)
        ref = system.spawn(Behaviors.supervise(Behaviors.receive(receive), OneForOneStrategy()))
        ref.tell("adapter")
        await wait_all_tasks_blocked()
        (adapter,) = adapters
        reply: str = await system.ask(adapter, lambda reply_to: {"inner": Get(reply_to)})
        assert reply == "reply"
        with pytest.raises(ActorFailedError):
            await system.ask(adapter, lambda reply_to: {"inner": "fails"})
        with pytest.raises(ActorFailedError):
            await system.ask(adapter, lambda reply_to: {"wrong": "fails"})
        assert_no_message_lost(system)
        await system.stop(ref)
        adapter.tell({"inner": "too late"})
        await wait_all_tasks_blocked()
        assert [letter.message for letter in letters] == [{"inner": "too late"}]
