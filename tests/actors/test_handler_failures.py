"""Failures of handlers: supervision of one actor, and cancel scopes and nurseries within a handler (L2)."""

import logging
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorStopped, ActorSystem, Behavior, Behaviors
from casty_trio._base.failures import leaf_errors
from casty_trio.errors import ActorFailedError
from casty_trio.events import ActorFailed
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Fail, Get, Panic, async_counter, counter, kept_cancellation, recorder
from tests.helpers.cancelled_nursery import fail_when_cancelled
from tests.helpers.event_loops import running_tasks
from tests.helpers.internals import message_counts, runtime_of

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("make", [counter, async_counter])
@pytest.mark.parametrize("boom", [ValueError("boom"), ExceptionGroup("two", [ValueError("a"), KeyError("b")])])
async def test_failed_actor_is_logged_published_and_stopped(
    make: Any, boom: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    """L2, L5: without a strategy, a failed actor stops, its asker gets the error, and siblings continue."""
    events: list[Any] = []
    async with ActorSystem() as system:
        watcher = system.spawn(recorder(events))
        system.event_stream.subscribe(watcher, ActorFailed)
        system.event_stream.subscribe(watcher, ActorStopped)
        sibling, bad = system.spawn(make(), "sibling"), system.spawn(make(), "bad")
        sibling.tell(1)
        bad.tell(1)
        with pytest.raises(ActorFailedError, match="/bad failed") as caught:
            await system.ask(bad, lambda reply_to: Fail(boom, reply_to))
        assert caught.value.__cause__ is boom
        await system.wait_stopped(bad)
        await wait_all_tasks_blocked()
        assert events == [ActorFailed(bad, boom), ActorStopped(bad, boom)]
        total: int = await system.ask(sibling, Get)
        assert total == 1
    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert record.exc_info
    assert record.exc_info[1] is boom
    assert "/bad" in record.getMessage()


async def test_exception_whose_str_raises_stops_only_its_actor() -> None:
    """L2, L5: the asker gets this exception as the cause, like any other."""

    class Unprintable(Exception):  # noqa: N818 - the name describes it better than an Error suffix
        def __str__(self) -> str:
            raise RuntimeError("no text")

    async with ActorSystem() as system:
        boom = Unprintable()
        with pytest.raises(ActorFailedError) as caught:
            await system.ask(system.spawn(counter()), lambda reply_to: Fail(boom, reply_to))
        assert caught.value.__cause__ is boom


def counter_with_scopes(total: int = 0) -> Behavior[Any]:
    """Opens cancel scopes and a nursery for each message; the message says which of them ends early."""

    async def receive(ctx: Ctx, message: Any) -> Behavior[Any]:
        if isinstance(message, Get):
            message.reply_to.tell(total)
            return Behaviors.same()
        with anyio.move_on_after(1) as timeout_scope, anyio.CancelScope() as cancel_scope:
            async with anyio.create_task_group() as nursery:
                nursery.start_soon(anyio.sleep, 0.1)
                if message == "cancel":
                    cancel_scope.cancel()
                if message == "failing task":
                    nursery.start_soon(raise_error, ValueError("in a task"))
                await anyio.sleep(5 if message == "timeout" else 0.2)
        assert timeout_scope.cancelled_caught == (message == "timeout")
        assert cancel_scope.cancelled_caught == (message == "cancel")
        return counter_with_scopes(total + 1)

    return Behaviors.receive(receive)


async def raise_error(error: BaseException) -> None:
    await anyio.lowlevel.checkpoint()
    raise error


async def test_handler_scopes_do_not_affect_the_actor(autojump_clock: MockClock) -> None:
    """L2: a timeout or a cancellation within a handler ends only its own block."""
    async with ActorSystem() as system:
        ref = system.spawn(counter_with_scopes())
        for message in ["timeout", "cancel", "none"] * 30:
            ref.tell(message)
        total: int = await system.ask(ref, Get, timeout=1_000)
        assert total == 90
        with pytest.raises(ActorFailedError) as caught:
            await system.ask(ref, lambda reply_to: "failing task")
        assert isinstance(caught.value.__cause__, ExceptionGroup)


async def test_actor_alternates_between_plain_and_async_handlers(autojump_clock: MockClock) -> None:
    """L2: the cancel scope that the first async handler needs stays valid while plain handlers spawn children."""

    def plain(remaining: int) -> Behavior[Any]:
        def receive(ctx: Ctx, message: Any) -> Behavior[Any]:
            ctx.spawn(async_counter()).tell(1)
            return waiting(remaining)

        return Behaviors.receive(receive)

    def waiting(remaining: int) -> Behavior[Any]:
        async def receive(ctx: Ctx, message: Any) -> Behavior[Any]:
            with anyio.move_on_after(0.5):
                await anyio.sleep_forever()
            if not remaining:
                message.reply_to.tell("done")
            return plain(remaining - 1)

        return Behaviors.receive(receive)

    before = running_tasks()
    async with ActorSystem() as system:
        ref = system.spawn(plain(20))
        for _ in range(41):
            ref.tell("next")
        reply: str = await system.ask(ref, Get, timeout=100)
        assert reply == "done"
    assert running_tasks() == before


async def test_task_that_fails_during_stop_fails_only_its_actor(autojump_clock: MockClock) -> None:
    """L2, L3: the handler is cancelled when the grace period ends, and one of its tasks raises during the cancellation."""
    failures: list[Any] = []

    async def fails_when_cancelled() -> None:
        try:
            await anyio.sleep_forever()
        finally:
            raise KeyError("while cancelled")

    async def receive(ctx: Ctx, message: Any) -> None:
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(fails_when_cancelled)
            nursery.start_soon(anyio.sleep_forever)

    before = running_tasks()
    async with ActorSystem() as system:
        system.event_stream.subscribe(system.spawn(recorder(failures)), ActorFailed)
        ref = system.spawn(Behaviors.receive(receive))
        ref.tell("go")
        await wait_all_tasks_blocked()
        await system.stop(ref, grace=1)
        await wait_all_tasks_blocked()
    assert running_tasks() == before
    (event,) = failures
    assert isinstance(event.failure, ExceptionGroup)
    assert event.failure.split(KeyError)[1] is None


async def test_task_that_fails_during_outer_cancellation_fails_only_its_actor(autojump_clock: MockClock) -> None:
    """L2, L3: the cancellation of the scope around the system continues."""
    stopped: list[Exception | None] = []

    async def fails_when_cancelled() -> None:
        try:
            await anyio.sleep_forever()
        finally:
            raise KeyError("while cancelled")

    async def receive(ctx: Ctx, message: Any) -> None:
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(fails_when_cancelled)
            nursery.start_soon(anyio.sleep_forever)

    system = ActorSystem()
    publish = runtime_of(system).publish

    def record_stops(event_type: Any, *fields: Any) -> None:
        if event_type is ActorStopped:
            stopped.append(fields[1])
        publish(event_type, *fields)

    runtime_of(system).publish = record_stops  # type: ignore[method-assign] # all actors are cancelled, so none could subscribe
    with anyio.move_on_after(1) as scope:
        async with system:
            system.spawn(Behaviors.receive(receive)).tell("go")
            await anyio.sleep_forever()
    assert scope.cancelled_caught
    (failure,) = stopped
    assert isinstance(failure, ExceptionGroup)


@pytest.mark.parametrize("make", [counter, async_counter])
@pytest.mark.parametrize("boom", [KeyboardInterrupt(), SystemExit(3)])
async def test_keyboard_interrupt_in_a_handler_ends_the_system(make: Any, boom: BaseException) -> None:
    """L3, L12: `KeyboardInterrupt` and `SystemExit` leave the block unchanged, not in a group."""
    before = running_tasks()
    with pytest.raises(type(boom)) as caught:  # noqa: PT012 - the block raises when it ends
        async with ActorSystem() as system:
            parent = system.spawn(Behaviors.setup(lambda ctx: parent_of(ctx, make)))
            parent.tell(Fail(boom))
            await anyio.sleep_forever()
    assert caught.value is boom
    assert running_tasks() == before


def parent_of(ctx: Ctx, make: Any) -> Behavior[Any]:
    child = ctx.spawn(make())
    for _ in range(3):
        ctx.spawn(make())
    return Behaviors.receive(lambda ctx, message: child.tell(message))


async def test_actor_that_catches_cancelled_still_stops(autojump_clock: MockClock) -> None:
    """L7: the actor stops when its handler returns, and does not handle the next message."""
    handled: list[Any] = []

    async def receive(ctx: Ctx, message: Any) -> None:
        try:
            await anyio.sleep_forever()
        except anyio.get_cancelled_exc_class():
            handled.append(message)

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(receive))
        ref.tell(1)
        ref.tell(2)
        await wait_all_tasks_blocked()
        await system.stop(ref, grace=2)
        assert anyio.current_time() == 2
        assert handled == [1]
        assert message_counts(system).dead == 1


@pytest.mark.parametrize("kind", ["cancellation", "panic", "panic in a nursery"])
@pytest.mark.parametrize("where", ["handler", "async handler", "task", "pipe", "post_stop"])
async def test_foreign_cancellation_or_panic_fails_only_the_actor_that_raises_it(
    kind: str, where: str, autojump_clock: MockClock
) -> None:
    """L2, L8: it would otherwise end the siblings silently, or the whole system."""
    error: BaseException = await kept_cancellation() if kind == "cancellation" else Panic("no value")
    if "nursery" in kind:
        error = BaseExceptionGroup("nursery", [error])

    def receive(ctx: Ctx, message: Any) -> Any:
        match where:
            case "handler":
                raise error
            case "async handler":
                return raise_error(error)
            case "task":
                ctx.start_soon(raise_error, error)
            case "pipe":
                ctx.pipe_to_self(raise_error(error))
        return Behaviors.stopped() if where == "post_stop" else None

    bad_behavior = Behaviors.receive(receive)
    if where == "post_stop":
        bad_behavior = Behaviors.with_lifecycle(bad_behavior, post_stop=lambda ctx: raise_error(error))
    events: list[Any] = []
    async with ActorSystem() as system:
        system.event_stream.subscribe(system.spawn(recorder(events)), ActorFailed)
        sibling, bad = system.spawn(counter(3)), system.spawn(bad_behavior)
        bad.tell("go")
        await wait_all_tasks_blocked()
        total: int = await system.ask(sibling, Get)
        assert total == 3
        (event,) = events
        assert event.ref == bad
        assert event.failure.__cause__ is error
        assert system.actor_at(bad.path) is None


@pytest.mark.parametrize("where", ["hook", "nursery"])
async def test_panic_while_a_hook_is_cancelled_fails_only_its_actor(where: str, autojump_clock: MockClock) -> None:
    """L2, L8: for example, in the clean-up of a `post_stop` that takes too long."""

    async def close(ctx: Ctx) -> None:
        if where == "nursery":
            await fail_when_cancelled(Panic("no value"))
        try:
            await anyio.sleep_forever()
        finally:
            raise Panic("no value")

    events: list[Any] = []
    async with ActorSystem() as system:
        system.event_stream.subscribe(system.spawn(recorder(events)), ActorFailed)
        sibling, bad = system.spawn(counter(3)), system.spawn(Behaviors.with_lifecycle(counter(), post_stop=close))
        await system.stop(bad)
        total: int = await system.ask(sibling, Get)
        assert total == 3
        await wait_all_tasks_blocked()
        (event,) = events
        (cause,) = leaf_errors(event.failure.__cause__)
        assert isinstance(cause, Panic)


async def test_panic_while_the_system_is_cancelled_does_not_leave_its_block(autojump_clock: MockClock) -> None:
    """L2, L8: a nursery in a handler raises it together with the cancellation."""
    behavior: Behavior[str] = Behaviors.receive(lambda ctx, message: fail_when_cancelled(Panic("no value")))
    with anyio.move_on_after(1) as scope:
        async with ActorSystem() as system:
            system.spawn(behavior).tell("go")
            await anyio.sleep_forever()
    assert scope.cancelled_caught
