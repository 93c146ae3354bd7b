"""End of a system's `async with` block: no task remains (L3), and exceptions leave it unchanged (L12)."""

import gc
import logging
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorRef, ActorStopped, ActorSystem, Behavior, Behaviors, Directive, OneForOneStrategy
from casty_trio.errors import SystemClosedError
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import (
    Ctx,
    Get,
    Ref,
    assert_no_message_lost,
    assert_nothing_is_left,
    counter,
    hung,
    recorder,
    silent,
)
from tests.helpers.event_loops import only_on_asyncio, only_on_trio, running_tasks
from tests.helpers.internals import message_counts, runtime_of

pytestmark = pytest.mark.anyio


class BodyError(Exception):
    """Raised by the body of the block."""


def tree(depth: int, width: int, leaf: Callable[[], Behavior[Any]] = silent) -> Behavior[Any]:
    """A tree of actors, each of which forwards its messages to its children."""

    def setup(ctx: Ctx) -> Behavior[Any]:
        if not depth:
            return leaf()
        children = [ctx.spawn(tree(depth - 1, width, leaf)) for _ in range(width)]

        def receive(ctx: Ctx, message: Any) -> None:
            for child in children:
                child.tell(message)

        return Behaviors.receive(receive)

    return Behaviors.setup(setup)


TREES = {"deep": (20, 1), "wide": (1, 1_000), "bushy": (3, 6)}


@pytest.mark.parametrize("size", TREES)
@pytest.mark.parametrize("leaf", [silent, hung, counter])
@pytest.mark.parametrize("ending", ["normal", "raise", "group", "cancel", "timeout", "before actors start"])
async def test_no_task_remains_after_the_block(size: str, leaf: Any, ending: str, autojump_clock: MockClock) -> None:
    """L3, L12: whatever the size of the tree, the state of its leaves, and the way in which the block ends."""
    depth, width = TREES[size]
    before = running_tasks()
    error_in_body = ExceptionGroup("two", [BodyError(1), BodyError(2)]) if ending == "group" else BodyError()
    caught: BaseException | None = None
    system = ActorSystem()
    with anyio.CancelScope() as outer:
        try:
            async with system:
                top = system.spawn(tree(depth, width, leaf), "top")
                if ending != "before actors start":
                    await wait_all_tasks_blocked()
                    assert system.report().actors >= depth * width
                    top.tell("not a number")
                    await wait_all_tasks_blocked()
                match ending:
                    case "raise" | "group":
                        raise error_in_body
                    case "cancel":
                        outer.cancel()
                        await anyio.lowlevel.checkpoint()
                    case "timeout":
                        outer.deadline = anyio.current_time() + 1
                    case _:
                        pass
        except Exception as error:  # noqa: BLE001 - compared below
            caught = error
    assert running_tasks() == before
    assert caught is (error_in_body if ending in ("raise", "group") else None)
    assert getattr(caught, "__notes__", []) == []
    assert outer.cancelled_caught == (ending == "cancel" or (ending == "timeout" and leaf is hung))
    limit = {"cancel": 0.0, "timeout": 1.0}.get(ending, 5.0) if leaf is hung and ending != "before actors start" else 0.0
    assert anyio.current_time() == limit
    assert_nothing_is_left(system)


async def test_cancelled_parent_turns_queued_messages_into_dead_letters(autojump_clock: MockClock) -> None:
    """L3, L4: and `wait_stopped` returns for tasks outside the cancelled scope."""
    stopped: list[str] = []

    async def wait(system: ActorSystem, ref: Ref) -> None:
        await system.wait_stopped(ref)
        stopped.append(ref.path)

    def parent() -> Behavior[Any]:
        async def receive(ctx: Ctx, message: Any) -> None:
            ctx.spawn(hung(), message).tell("hang")
            await anyio.sleep_forever()

        return Behaviors.receive(receive)

    async with anyio.create_task_group() as nursery:
        with anyio.move_on_after(1):
            async with ActorSystem() as system:
                ref = system.spawn(parent(), "parent")
                for name in ("child", "queued", "queued too"):
                    ref.tell(name)
                nursery.start_soon(wait, system, ref)
                await anyio.sleep_forever()
        nursery.cancel_scope.deadline = anyio.current_time() + 1
    assert stopped == ["/parent"]
    assert (system.report().actors, message_counts(system).dead) == (0, 2)
    assert_no_message_lost(system)


async def test_children_of_an_actor_that_ends_get_the_default_grace(autojump_clock: MockClock) -> None:
    """L3: a parent that failed or stopped itself does not wait forever for a child that hangs."""

    def parent(finish: Callable[[], Any]) -> Behavior[Any]:
        def receive(ctx: Ctx, message: Any) -> Any:
            if message == "end":
                return finish()
            ctx.spawn(hung()).tell("hang")
            return None

        return Behaviors.receive(receive)

    async with ActorSystem() as system:
        for finish in (Behaviors.stopped, lambda: 1 / 0):
            ref = system.spawn(parent(finish), "parent")
            ref.tell("spawn")
            await wait_all_tasks_blocked()
            start = anyio.current_time()
            ref.tell("end")
            await system.wait_stopped(ref)
            assert anyio.current_time() == start + 5


async def test_later_stop_shortens_the_grace_of_all_descendants(autojump_clock: MockClock) -> None:
    """L3: a stop with a shorter grace, or the end of the block, replaces an unlimited grace at every depth."""
    start = 0.0
    async with ActorSystem() as system:
        for grace in (1.0, None):
            top = system.spawn(tree(4, 2, hung), "top")
            await wait_all_tasks_blocked()
            top.tell("hang")
            await wait_all_tasks_blocked()
            with anyio.move_on_after(100):
                await system.stop(top, grace=float("inf"))
            assert system.actor_at("/top") == top
            start = anyio.current_time()
            if grace is not None:
                await system.stop(top, grace=grace)
                assert anyio.current_time() == start + grace
    assert anyio.current_time() == start + 5


async def test_children_end_before_their_parent(autojump_clock: MockClock) -> None:
    """L3."""
    stops: list[str] = []

    def slow() -> Behavior[Any]:
        async def receive(ctx: Ctx, message: Any) -> None:
            await anyio.sleep(2)

        return Behaviors.receive(receive)

    async with ActorSystem() as system, system.events(ActorStopped) as events:
        top = system.spawn(tree(3, 2, slow), "top")
        await wait_all_tasks_blocked()
        top.tell("work")
        await wait_all_tasks_blocked()
        await system.stop(top)
        async for event in events:
            assert isinstance(event, ActorStopped)
            stops.append(event.ref.path)
            if event.ref == top:
                break
    assert len(stops) == 15
    for index, path in enumerate(stops):
        assert not any(later.startswith(path + "/") for later in stops[index:])


@only_on_asyncio
async def test_actors_of_a_cancelled_system_run_until_the_body_has_ended(autojump_clock: MockClock) -> None:
    """L3: on asyncio, they are not inside the cancel scope. Then they are cancelled without a grace period."""
    with anyio.move_on_after(1):
        async with ActorSystem() as system:
            system.spawn(hung()).tell("go")
            try:
                await anyio.sleep_forever()
            finally:
                with anyio.CancelScope(shield=True):
                    await anyio.sleep(1)
                    assert await system.ask(system.spawn(counter()), Get) == 0
    assert (anyio.current_time(), system.report().actors) == (2, 0)


@only_on_trio
async def test_cancelled_system_spawns_no_actors(autojump_clock: MockClock) -> None:
    """L3: clean-up code of the body gets an error instead of an actor that would never run.

    Only on Trio does the cancellation reach the actors before the body has ended.
    """
    with anyio.move_on_after(1):
        async with ActorSystem() as system:
            ref = system.spawn(counter())
            try:
                await anyio.sleep_forever()
            finally:
                with anyio.CancelScope(shield=True):
                    await anyio.sleep(1)
                    assert system.report().actors == 0
                    with pytest.raises(SystemClosedError):
                        system.spawn(counter())
                    ref.tell("late")
    assert message_counts(system).dead == 1


async def test_spawn_raises_no_other_error_while_a_cancelled_system_ends() -> None:
    """L3: also in the moment between the end of the actors and that of their nursery."""

    async def spawn(system: ActorSystem) -> None:
        with suppress(SystemClosedError):  # the actors may not have ended yet
            system.spawn(counter())

    for _ in range(20):  # Trio runs tasks in random order
        async with anyio.create_task_group() as nursery:
            with anyio.CancelScope() as scope:
                async with ActorSystem() as system:
                    system.spawn(counter())
                    await wait_all_tasks_blocked()
                    scope.cancel()
                    nursery.start_soon(spawn, system)
                    await anyio.sleep_forever()


async def test_cancelled_actor_spawns_no_children(autojump_clock: MockClock) -> None:
    """L3: a shielded handler gets an error instead of a child that would never run."""
    errors: list[Exception] = []

    async def receive(ctx: Ctx, message: Any) -> None:
        ctx.spawn(silent())
        with anyio.CancelScope(shield=True):
            await anyio.sleep(2)
            try:
                ctx.spawn(silent()).tell("never handled")
            except SystemClosedError as error:
                errors.append(error)

    with anyio.move_on_after(1):
        async with ActorSystem() as system:
            system.spawn(Behaviors.receive(receive)).tell("go")
            await anyio.sleep_forever()
    assert len(errors) == 1
    assert system.report().actors == 0


async def test_exit_of_an_actor_leaves_the_block_although_the_body_was_asking_it() -> None:
    """L12."""

    async def leave(ctx: Ctx, reply_to: ActorRef[str]) -> None:
        sys.exit(3)

    with pytest.raises(SystemExit) as caught:
        async with ActorSystem() as system:
            await system.ask(system.spawn(Behaviors.receive(leave)), lambda reply_to: reply_to)
    assert caught.value.code == 3


async def test_other_failures_become_notes_on_the_exception_of_the_body() -> None:
    """L12: here a service of the system fails as well."""
    boom, before = BodyError(), running_tasks()
    with pytest.raises(BodyError) as caught:  # noqa: PT012 - the block raises when it ends
        async with ActorSystem() as system:
            runtime_of(system).start_service(fail, "broken")
            try:
                await anyio.sleep_forever()
            finally:
                raise boom
    assert caught.value is boom
    assert boom.__notes__ == ["beside it, the block failed with RuntimeError('broken')"]
    assert running_tasks() == before


async def test_single_error_of_the_system_is_raised_without_a_group() -> None:
    """L12."""
    with pytest.raises(RuntimeError, match="broken"):  # noqa: PT012 - the block raises when it ends
        async with ActorSystem() as system:
            runtime_of(system).start_service(fail, "broken")
            await anyio.sleep_forever()


async def test_several_errors_of_the_system_are_raised_in_a_group() -> None:
    """L12."""
    with pytest.raises(ExceptionGroup) as caught:  # noqa: PT012 - the block raises when it ends
        async with ActorSystem() as system:
            runtime_of(system).start_service(fail, "broken")
            runtime_of(system).start_service(fail, "broken too")
            await anyio.sleep_forever()
    assert len(caught.value.exceptions) == 2


async def fail() -> None:
    raise RuntimeError("broken")


async def test_cancelled_scope_in_the_body_does_not_affect_the_system(autojump_clock: MockClock) -> None:
    """L12."""
    async with ActorSystem() as system:
        with anyio.move_on_after(1) as scope:
            await anyio.sleep_forever()
        assert scope.cancelled_caught
        total: int = await system.ask(system.spawn(counter(1)), Get)
        assert total == 1


async def test_exception_raised_during_cancellation_leaves_in_its_group(loop_name: str, autojump_clock: MockClock) -> None:
    """L12: the outer scope catches its cancellation, and the exception continues without it."""
    with pytest.raises(ExceptionGroup) as caught, anyio.CancelScope() as outer:  # noqa: PT012 - the block raises when it ends
        async with ActorSystem() as system:
            system.spawn(counter())
            async with anyio.create_task_group() as nursery:
                nursery.start_soon(raise_when_cancelled)
                await anyio.lowlevel.checkpoint()
                outer.cancel()
                await anyio.sleep_forever()
    assert outer.cancelled_caught or loop_name == "asyncio"  # there, the task group of anyio drops the cancellation
    assert caught.group_contains(BodyError)
    assert caught.value.split(BodyError)[1] is None


async def raise_when_cancelled() -> None:
    try:
        await anyio.sleep_forever()
    finally:
        raise BodyError


async def test_cancellation_during_stop_keeps_the_exception_of_the_body(autojump_clock: MockClock) -> None:
    """L3, L12: the cancellation ends the grace of the handlers early."""
    before, boom = running_tasks(), BodyError()
    with pytest.raises(BodyError) as caught, anyio.move_on_after(2):  # noqa: PT012 - the block raises when it ends
        async with ActorSystem() as system:
            system.spawn(hung()).tell("hang")
            await wait_all_tasks_blocked()
            raise boom
    assert caught.value is boom
    assert anyio.current_time() == 2
    assert running_tasks() == before


async def test_block_waits_for_shielded_handlers(autojump_clock: MockClock) -> None:
    """L3: even after the grace period."""
    before = running_tasks()

    async def receive(ctx: Ctx, message: Any) -> None:
        with anyio.CancelScope(shield=True):
            await anyio.sleep(20)

    async with ActorSystem() as system:
        system.spawn(tree(2, 2, lambda: Behaviors.receive(receive))).tell("go")
        await wait_all_tasks_blocked()
    assert anyio.current_time() == 20
    assert running_tasks() == before


async def test_nested_systems_are_independent() -> None:
    """L3: one system runs within another, and one within an actor."""
    before = running_tasks()

    async def receive(ctx: Ctx, message: Get) -> None:
        async with ActorSystem("inner") as inner:
            total: int = await inner.ask(inner.spawn(counter(4)), Get)
        message.reply_to.tell(total)

    async with ActorSystem("outer") as outer, ActorSystem("second") as second:
        total: int = await second.ask(outer.spawn(Behaviors.receive(receive)), Get)
        assert total == 4
    assert running_tasks() == before


async def test_stopped_actors_are_garbage_collected(caplog: pytest.LogCaptureFixture) -> None:
    """L3: even after children, messages, failures and asks."""
    caplog.set_level(logging.CRITICAL, "casty_trio.actors")  # captured log records would keep the exceptions alive
    refs: list[weakref.ref[ActorRef[Any]]] = []
    async with ActorSystem() as system:
        await spawn_and_stop(system, refs)
        await wait_all_tasks_blocked()
        gc.collect()
        assert sum(ref() is not None for ref in refs) == 0
        assert len(refs) == 1_000
        assert system.report().actors == 0


async def spawn_and_stop(system: ActorSystem, refs: list[weakref.ref[ActorRef[Any]]]) -> None:
    for number in range(500):
        ref = system.spawn(Behaviors.setup(lambda ctx: counter_with_child(ctx, refs)))
        refs.append(weakref.ref(ref))
        _: int = await system.ask(ref, Get)
        if number % 2:
            ref.tell("not a number")
            await system.wait_stopped(ref)
        else:
            await system.stop(ref)


def counter_with_child(ctx: Ctx, refs: list[weakref.ref[ActorRef[Any]]]) -> Behavior[Any]:
    child = ctx.spawn(counter())
    child.tell(1)
    refs.append(weakref.ref(child))
    return counter()


async def test_ref_of_a_stopped_actor_keeps_no_object_of_the_program() -> None:
    """L3: programs, and nodes for other nodes, keep refs for longer than their actors run."""

    class Connection:
        def receive(self, ctx: Ctx, message: Any) -> None: ...

        def close(self, ctx: Ctx) -> None: ...

        def decide(self, failure: Exception) -> Directive:
            return Directive.stop

    def session(connection: Connection) -> Behavior[Any]:
        behavior = Behaviors.with_lifecycle(Behaviors.receive(connection.receive), post_stop=connection.close)
        return Behaviors.supervise(behavior, OneForOneStrategy(decider=connection.decide))

    async with ActorSystem() as system:
        connection = Connection()
        ref, connection_ref = system.spawn(session(connection)), weakref.ref(connection)
        del connection
        await system.stop(ref)
        gc.collect()
        assert connection_ref() is None


async def test_exception_of_a_failed_actor_is_in_no_reference_cycle(caplog: pytest.LogCaptureFixture) -> None:
    """L3: it is freed without the garbage collector."""
    caplog.set_level(logging.CRITICAL, "casty_trio.actors")  # captured log records would keep the exception alive

    class FreedError(Exception):
        pass

    def receive(ctx: Ctx, message: Any) -> None:
        raise FreedError

    async with ActorSystem() as system:
        gc.collect()
        gc.disable()
        try:
            ref = system.spawn(Behaviors.receive(receive))
            ref.tell("go")
            await system.wait_stopped(ref)
            await wait_all_tasks_blocked()
            assert [each for each in gc.get_objects() if type(each) is FreedError] == []
        finally:
            gc.enable()


async def test_message_sent_after_the_block_is_a_dead_letter() -> None:
    """L3."""
    received: list[Any] = []
    async with ActorSystem() as system:
        ref = system.spawn(recorder(received))
        ref.tell("in time")
        await wait_all_tasks_blocked()
    ref.tell("late")
    assert received == ["in time"]
    assert system.report().dead_letters == 1
