"""L17: actors that are a function with a channel, from `Behaviors.task`."""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import anyio
import pytest
from anyio.lowlevel import checkpoint

from casty_trio import (
    ActorContext,
    ActorSystem,
    Behavior,
    Behaviors,
    Directive,
    Mailbox,
    MailboxReceiveChannel,
    OneForOneStrategy,
    Terminated,
)
from casty_trio._actors.behaviors.behavior import behavior_message_types
from casty_trio._base.errors import SelfAskError
from casty_trio.errors import ActorFailedError, CircularAskError, DeathPactError
from casty_trio.events import ActorFailed, ActorStarted, ActorStopped, DeadLetter
from casty_trio.settings import ActorSettings
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, Get, Ref, ask_into, recorder, silent
from tests.actors.supervised_actors import checked_system, collect_events
from tests.helpers.event_loops import only_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

Channel = MailboxReceiveChannel[Any]
Log = list[Any]
RESUME = OneForOneStrategy(decider=lambda _: Directive.resume)


@pytest.fixture
def log() -> Log:
    return []


def scripted(log: Log, on_terminated: Callable[[Terminated], Any] | None = None) -> Behavior[Any]:
    """Raises the error of `Fail`, replies to `Get`, sleeps for floats, calls functions, and logs all other messages."""

    async def run(ctx: Ctx, mailbox: Channel) -> None:
        log.append("start")
        async for message in mailbox:
            if isinstance(message, Fail):
                raise message.error
            if isinstance(message, Get):
                message.reply_to.tell(message.tag)
            elif isinstance(message, float):
                await anyio.sleep(message)
            elif callable(message):
                message(ctx)
            else:
                log.append(message)
        log.append("end")

    return Behaviors.task(run, on_terminated=on_terminated)


def tell_all(ref: Ref, *messages: object) -> None:
    for message in messages:
        ref.tell(message)


async def fail() -> None:
    raise ValueError("in the background")


# --- Start and stop ---------------------------------------------------------------------------------------------------


async def test_function_receives_in_order_until_the_actor_is_asked_to_stop(log: Log) -> None:
    """L17."""
    async with checked_system() as system:
        ref = system.spawn(scripted(log))
        tell_all(ref, 1, 2)
        assert await system.ask(ref, lambda reply_to: Get(reply_to, "busy")) == "busy"
        await wait_all_tasks_blocked()
        assert await system.ask(ref, lambda reply_to: Get(reply_to, "idle")) == "idle"
    assert log == ["start", 1, 2, "end"]


async def test_actor_stops_when_the_function_returns() -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> None:
        await mailbox.receive()

    async with checked_system() as system:
        events = collect_events(system, ActorStopped, DeadLetter)
        tell_all(system.spawn(Behaviors.task(run)), 1, 2)
        await wait_all_tasks_blocked()
        assert (events[0].message, events[1].failure) == (2, None)


@pytest.mark.parametrize(
    ("result", "is_failure"), [(Behaviors.same(), True), (silent(), True), (Behaviors.stopped(), False)]
)
async def test_function_that_returns_a_next_behavior_fails(result: Behavior[Any], is_failure: bool) -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> Behavior[Any]:
        return result

    async with checked_system() as system:
        events = collect_events(system, ActorStopped)
        system.spawn(Behaviors.task(run))
        await wait_all_tasks_blocked()
        assert ("continue its loop" in str(events[0].failure)) == is_failure


@pytest.mark.parametrize(("seconds", "expected"), [(4.0, ["flushed"]), (math.inf, [])])
async def test_function_has_the_grace_time_after_the_end_of_the_channel(seconds: float, expected: Log, log: Log) -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> None:
        async for _ in mailbox:
            pass
        await anyio.sleep(seconds)
        log.append("flushed")

    async with checked_system() as system:
        system.spawn(Behaviors.task(run))
        await anyio.sleep(100)
    assert (log, anyio.current_time()) == (expected, 100 + min(seconds, 5.0))


async def test_end_of_the_channel_that_is_not_caught_is_no_failure() -> None:
    async def work(mailbox: Channel) -> None:
        while True:
            await mailbox.receive()

    async def run(ctx: Ctx, mailbox: Channel) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(work, mailbox)
            await work(mailbox)

    async with checked_system() as system:
        events = collect_events(system, ActorFailed)
        ref = system.spawn(Behaviors.task(run))
        await wait_all_tasks_blocked()
        await system.stop(ref)
        await wait_all_tasks_blocked()
        assert events == []


async def test_actor_has_started_when_the_function_first_receives() -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> None:
        await anyio.sleep(10)
        await mailbox.receive()

    async with checked_system() as system:
        events = collect_events(system, ActorStarted)
        ref = system.spawn(Behaviors.task(run))
        await anyio.sleep(9)
        assert ref not in [event.ref for event in events]
        await anyio.sleep(2)
        assert [event.ref for event in events].count(ref) == 1


async def test_setup_and_handler_may_return_a_task(log: Log) -> None:
    async with checked_system() as system:
        tell_all(system.spawn(Behaviors.setup(lambda _: scripted(log))), 1)
        await wait_all_tasks_blocked()
        tell_all(system.spawn(Behaviors.receive(lambda ctx, _: scripted(log))), "switch", 2)
        await wait_all_tasks_blocked()
        assert log == ["start", 1, "start", 2]


async def test_hooks_run_around_the_function_and_observers_see_its_messages(log: Log) -> None:
    seen: Log = []
    behavior = Behaviors.with_lifecycle(
        scripted(log), pre_start=lambda _: log.append("pre_start"), post_stop=lambda _: log.append("post_stop")
    )
    async with checked_system() as system:
        system.spawn(Behaviors.spy(behavior, system.spawn(recorder(seen)))).tell(1)
    assert log == ["pre_start", "start", 1, "end", "post_stop"]
    assert [event.event for event in seen] == [1]


# --- Failures ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("strategy", [OneForOneStrategy(), RESUME], ids=["restart", "resume"])
async def test_function_is_called_again_with_the_rest_of_the_mailbox(strategy: OneForOneStrategy, log: Log) -> None:
    """L17."""
    async with checked_system() as system:
        tell_all(system.spawn(Behaviors.supervise(scripted(log), strategy)), 1, Fail(ValueError()), 2)
        await anyio.sleep(10)
        assert log == ["start", 1, "start", 2]


async def test_closed_channel_does_not_affect_the_next_call(log: Log) -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> None:
        async with mailbox:
            log.append(await mailbox.receive())
        with pytest.raises(anyio.ClosedResourceError):
            await mailbox.receive()
        raise ValueError

    async with checked_system() as system:
        tell_all(system.spawn(Behaviors.supervise(Behaviors.task(run), RESUME)), 1, 2)
    assert log == [1, 2]


@pytest.mark.parametrize("good_calls", [0, 1])
async def test_function_that_fails_before_it_receives_is_not_resumed(good_calls: int, log: Log) -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> None:
        log.append("call")
        if len(log) <= good_calls:
            await mailbox.receive()
        raise ValueError

    async with checked_system() as system:
        ref = system.spawn(Behaviors.supervise(Behaviors.task(run), RESUME))
        ref.tell(1)
        await system.wait_stopped(ref)
    assert len(log) == good_calls + 1


@pytest.mark.parametrize(
    ("strategy", "expected"), [(OneForOneStrategy(), ["start", "end", "start", 1]), (RESUME, ["start", 1])]
)
async def test_failed_background_task_ends_the_channel_unless_the_actor_resumes(
    strategy: OneForOneStrategy, expected: Log, log: Log
) -> None:
    async with checked_system() as system:
        failures = collect_events(system, ActorFailed)
        ref = system.spawn(Behaviors.supervise(scripted(log), strategy))
        ref.tell(lambda ctx: ctx.start_soon(fail))
        await anyio.sleep(10)
        ref.tell(1)
        await wait_all_tasks_blocked()
        assert (log, len(failures)) == (expected, 1)


async def test_function_that_ignores_the_end_before_a_restart_is_cancelled(log: Log) -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> None:
        log.append(anyio.current_time())
        async for _ in mailbox:
            ctx.start_soon(fail)
        await anyio.sleep_forever()

    async with checked_system() as system:
        system.spawn(Behaviors.supervise(Behaviors.task(run), OneForOneStrategy())).tell(1)
        await anyio.sleep(20)
    assert log == [0, pytest.approx(5, abs=1)]


# --- Asks -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("waits_for_more", [False, True])
async def test_ask_of_the_last_message_fails_if_the_function_raises(waits_for_more: bool) -> None:
    """L17."""

    async def run(ctx: Ctx, mailbox: Channel) -> None:
        await mailbox.receive()
        if waits_for_more:
            with anyio.move_on_after(1):
                await mailbox.receive()
        raise ValueError("no database")

    async with checked_system() as system:
        with pytest.raises(ActorFailedError, match="no database"):
            await system.ask(system.spawn(Behaviors.task(run)), Get)


async def test_deadline_is_that_of_the_last_message(log: Log) -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> None:
        async for _ in mailbox:
            log.append(ctx.deadline)

    async with checked_system() as system:
        ref = system.spawn(Behaviors.task(run))
        await ask_into([], system, ref, timeout=3.0)
        ref.tell(1)
    assert log == [3.0, math.inf]


async def test_ask_for_which_nobody_waits_is_skipped(log: Log) -> None:
    async with checked_system() as system:
        dead = collect_events(system, DeadLetter)
        ref = system.spawn(scripted(log))
        ref.tell(10.0)
        await ask_into([], system, ref, timeout=1.0)
        await anyio.sleep(10)
        assert [letter.reason for letter in dead] == ["nobody waits for its reply any more"]


async def test_ask_of_a_function_that_waits_for_the_asker_is_circular(log: Log) -> None:
    async def ask_back(ctx: Ctx, message: Get) -> None:
        with pytest.raises(CircularAskError):
            await ctx.ask(ref, Get)
        message.reply_to.tell("refused")

    async def run(ctx: Ctx, mailbox: Channel) -> None:
        await mailbox.receive()
        with pytest.raises(SelfAskError):
            await ctx.ask(ctx.self, Get)
        log.append(await ctx.ask(ctx.spawn(Behaviors.receive(ask_back)), Get))

    async with checked_system() as system:
        ref = system.spawn(Behaviors.task(run))
        ref.tell(1)
    assert log == ["refused"]


@pytest.mark.parametrize("is_direct", [True, False])
async def test_ask_is_not_circular_while_a_task_of_the_function_receives(is_direct: bool, log: Log) -> None:
    async def ask_back(ctx: Ctx, message: Get) -> None:
        message.reply_to.tell(await ctx.ask(ref, Get))

    async def ask(ctx: Ctx) -> None:
        await anyio.sleep(1)
        ctx.self.tell(Get(ctx.system.dead_letters))  # so that the ask finds the mailbox in use
        log.append(await ctx.ask(ctx.self if is_direct else ctx.spawn(Behaviors.receive(ask_back)), Get))

    async def run(ctx: Ctx, mailbox: Channel) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(ask, ctx)
            async for message in mailbox:
                message.reply_to.tell("replied")

    async with checked_system() as system:
        ref = system.spawn(Behaviors.task(run))
        await anyio.sleep(2)
    assert log == ["replied"]


# --- The context ------------------------------------------------------------------------------------------------------


async def test_timers_adapters_and_piped_results_are_messages(log: Log) -> None:
    async def result() -> str:
        await anyio.sleep(1)
        return "piped"

    def start(ctx: Ctx) -> None:
        ctx.timers.once("timer", 2.0, "timer")
        ctx.pipe_to_self(result())
        ctx.adapter(str.upper).tell("adapted")

    async with checked_system() as system:
        system.spawn(scripted(log)).tell(start)
        await anyio.sleep(3)
        assert log == ["start", "ADAPTED", "piped", "timer"]


async def test_stashed_ask_is_received_again() -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> None:
        ctx.timers.once("ready", 1.0, "ready")
        while (message := await mailbox.receive()) != "ready":
            ctx.stash.add(message)
        ctx.stash.unstash_all()
        (await mailbox.receive()).reply_to.tell(ctx.deadline)

    async with checked_system() as system:
        assert await system.ask(system.spawn(Behaviors.task(run)), Get, timeout=3.0) == 3.0


@pytest.mark.parametrize("has_reply", [False, True])
async def test_earlier_messages_in_the_stash_do_not_end_with_the_last_ask(has_reply: bool, log: Log) -> None:
    """L17."""

    async def run(ctx: Ctx, mailbox: Channel) -> None:
        *earlier, last = [await mailbox.receive() for _ in range(3)]
        for message in earlier:
            ctx.stash.add(message)
        if has_reply:
            last.reply_to.tell("reply")
        await anyio.sleep(2)
        ctx.stash.unstash_all()
        log.extend([message async for message in mailbox])

    async with checked_system() as system:
        ref = system.spawn(Behaviors.task(run))
        tell_all(ref, 1, 2)
        with suppress(TimeoutError):
            await system.ask(ref, Get, timeout=1.0)
        await anyio.sleep(3)
    assert log == [1, 2]


async def test_end_of_a_watched_actor_becomes_a_message(log: Log) -> None:
    async with checked_system() as system:
        watched = system.spawn(silent())
        system.spawn(scripted(log, lambda signal: ("ended", signal.ref))).tell(lambda ctx: ctx.watch(watched))
        await system.stop(watched)
    assert log == ["start", ("ended", watched), "end"]


async def test_end_of_a_watched_actor_is_a_failure_without_on_terminated(log: Log) -> None:
    async with checked_system() as system:
        failures, watched = collect_events(system, ActorFailed), system.spawn(silent())
        system.spawn(scripted(log)).tell(lambda ctx: ctx.watch(watched))
        await system.stop(watched)
    assert [type(event.failure) for event in failures] == [DeathPactError]


async def test_only_the_time_between_two_receives_is_logged_as_slow(caplog: pytest.LogCaptureFixture, log: Log) -> None:
    async with checked_system(settings=ActorSettings(slow_after=10.0)) as system:
        ref = system.spawn(scripted(log))
        tell_all(ref, 6.0, 6.0, 6.0)
        await anyio.sleep(100)
        assert "has been handling" not in caplog.text
        ref.tell(15.0)
        await anyio.sleep(100)
        assert caplog.text.count("has been handling one message") == 1


# --- The channel ------------------------------------------------------------------------------------------------------


async def test_cancelled_receive_loses_no_message(log: Log) -> None:
    """L17."""

    async def run(ctx: Ctx, mailbox: Channel) -> None:
        while True:
            with anyio.CancelScope() as scope:
                scope.cancel()
                await mailbox.receive()
            with anyio.move_on_after(1):
                log.append(await mailbox.receive())

    async with checked_system() as system:
        ref = system.spawn(Behaviors.task(run))
        for number in range(20):
            await anyio.sleep(number % 3)  # often at the very time of the cancellation
            ref.tell(number)
    assert log == list(range(20))


@only_on_asyncio
async def test_receive_that_asyncio_cancels_after_a_message_has_come_loses_no_message(log: Log) -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> None:
        receiver = asyncio.create_task(mailbox.receive())
        await anyio.sleep(1)
        ctx.self.tell(1)
        receiver.cancel()
        log.append(await mailbox.receive())

    async with checked_system() as system:
        await system.wait_stopped(system.spawn(Behaviors.task(run)))
    assert log == [1]


async def test_receive_nowait_takes_the_messages_that_wait(log: Log) -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> None:
        await anyio.sleep(1)
        log.extend([mailbox.statistics().current_buffer_used, mailbox.receive_nowait(), mailbox.receive_nowait()])
        with pytest.raises(anyio.WouldBlock):
            mailbox.receive_nowait()
        log.append("empty")

    async with checked_system() as system:
        tell_all(system.spawn(Behaviors.task(run)), "a", "b")
        await anyio.sleep(2)
    assert log == [2, "a", "b", "empty"]


async def test_tasks_of_the_function_share_the_messages(log: Log) -> None:
    async def work(mailbox: Channel) -> None:
        with mailbox:
            async for message in mailbox:
                await anyio.sleep(1)
                log.append((anyio.current_time(), message))
        log.append("end")

    async def run(ctx: Ctx, mailbox: Channel) -> None:
        async with anyio.create_task_group() as tasks:
            for _ in range(3):
                tasks.start_soon(work, mailbox.clone())

    async with checked_system() as system:
        ref = system.spawn(Behaviors.task(run))
        await wait_all_tasks_blocked()
        tell_all(ref, *range(6))
        await anyio.sleep(3)
        assert sorted(log) == [(1, 0), (1, 1), (1, 2), (2, 3), (2, 4), (2, 5)]
    assert (log[6:], anyio.current_time()) == (["end"] * 3, 3)


async def test_sender_waits_until_the_function_receives(log: Log) -> None:
    async with checked_system() as system:
        ref = system.spawn(scripted(log), mailbox=Mailbox(1))
        for _ in range(4):
            await ref.send(1.0)
        assert anyio.current_time() == 2


async def test_other_tasks_run_between_two_messages(log: Log) -> None:
    async with checked_system() as system:
        tell_all(system.spawn(scripted(log)), *range(100))
        for _ in range(10):
            await checkpoint()
        assert 0 < len(log) < 20


async def test_channel_that_outlives_its_function_gets_no_message(log: Log) -> None:
    async def run(ctx: Ctx, mailbox: Channel) -> None:
        log.append(mailbox)
        await mailbox.receive()
        raise ValueError

    async with checked_system() as system:
        ref = system.spawn(Behaviors.supervise(Behaviors.task(run), RESUME))
        ref.tell(1)
        await wait_all_tasks_blocked()
        with pytest.raises(anyio.EndOfStream):
            await log[0].receive()


def test_message_types_are_read_from_the_annotation_of_the_channel() -> None:
    async def run(ctx: Ctx, mailbox: MailboxReceiveChannel[Get | Fail]) -> None: ...

    assert behavior_message_types(Behaviors.task(run)) == (Get, Fail)


async def test_function_that_is_not_async_fails_with_the_remedy() -> None:
    def run(ctx: Ctx, mailbox: Channel) -> Any:
        return None

    async with checked_system() as system:
        with pytest.raises(ActorFailedError, match="use async def"):
            await system.ask(system.spawn(Behaviors.task(run)), lambda reply_to: reply_to)


async def test_end_of_the_channel_that_the_function_does_not_catch_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """L17: the function may have been collecting a batch."""

    async def run(ctx: Ctx, mailbox: Channel) -> None:
        await mailbox.receive()

    async with ActorSystem() as system:
        system.spawn(Behaviors.task(run), "batcher")
        await wait_all_tasks_blocked()
    assert "the task of /batcher has ended by the EndOfChannel" in caplog.text


async def test_task_that_has_raised_restarts_although_its_strategy_resumes() -> None:
    """L17: its state has ended with its function, so the hooks run, and the limit applies."""
    restarts: list[int] = []

    async def add(ctx: ActorContext[str], mailbox: MailboxReceiveChannel[str]) -> None:
        async for text in mailbox:
            int(text)

    strategy = OneForOneStrategy(max_restarts=2, decider=lambda _: Directive.resume)
    behavior = Behaviors.with_lifecycle(Behaviors.task(add), post_restart=lambda ctx: restarts.append(1))
    async with ActorSystem() as system:
        adder = system.spawn(Behaviors.supervise(behavior, strategy))
        for text in "xxxxx":
            adder.tell(text)
        await system.wait_stopped(adder)
    assert len(restarts) == 2
