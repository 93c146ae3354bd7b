"""Order of messages: an actor handles one at a time, with any kind of handler (L1)."""

import functools
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from typing import Any

import anyio
import pytest
from hypothesis import given, strategies as st

from casty_trio import ActorSystem, Behavior, Behaviors
from casty_trio.errors import ActorFailedError, UsageError
from casty_trio.events import ActorFailed, ActorStarted
from casty_trio.settings import ActorSettings
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Get, Ref, async_counter, counter, recorder
from tests.helpers.event_loops import run, running_tasks
from tests.helpers.internals import message_counts

pytestmark = pytest.mark.anyio

BATCH = ActorSettings().batch


@pytest.mark.parametrize("make", [counter, async_counter])
async def test_state_in_closures_is_kept_across_batches(make: Callable[[], Behavior[Any]]) -> None:
    """L1: each message is handled once."""
    async with ActorSystem() as system:
        ref = system.spawn(make())
        for _ in range(10 * BATCH + 1):
            ref.tell(1)
        total: int = await system.ask(ref, Get)
        assert total == 10 * BATCH + 1


async def test_messages_of_each_sender_are_handled_in_order() -> None:
    """L1: also if it mixes `tell` and `send`."""
    received: list[tuple[int, int]] = []

    async def sender(sender_id: int, ref: Ref) -> None:
        for number in range(200):
            if (number + sender_id) % 3:
                ref.tell((sender_id, number))
            else:
                await ref.send((sender_id, number))

    async with ActorSystem() as system:
        ref = system.spawn(recorder(received))
        async with anyio.create_task_group() as nursery:
            for sender_id in range(7):
                nursery.start_soon(sender, sender_id, ref)
        await wait_all_tasks_blocked()
    for sender_id in range(7):
        assert [number for each_id, number in received if each_id == sender_id] == list(range(200))


async def test_actor_handles_one_message_at_a_time() -> None:
    """L1: an async handler that waits does not delay other actors."""
    running = max_running = 0
    received_by_other: list[Any] = []

    async def receive(ctx: Ctx, message: Any) -> None:
        nonlocal running, max_running
        running += 1
        max_running = max(max_running, running)
        for _ in range(message):
            await anyio.lowlevel.checkpoint()
        running -= 1

    async with ActorSystem() as system:
        busy, other = system.spawn(Behaviors.receive(receive)), system.spawn(recorder(received_by_other))
        for steps in (5, 0, 3, 9, 1):
            busy.tell(steps)
            other.tell(steps)
        await wait_all_tasks_blocked()
        assert max_running == 1
        assert received_by_other == [5, 0, 3, 9, 1]


async def test_actor_that_always_has_messages_lets_others_run() -> None:
    """L1."""
    handled, limit = 0, 10_000

    def repeat(ctx: Ctx, number: Any) -> None:
        nonlocal handled
        handled = number
        if number < limit:
            ctx.self.tell(number + 1)

    async with ActorSystem() as system:
        system.spawn(Behaviors.receive(repeat)).tell(1)
        for _ in range(20):
            await anyio.lowlevel.checkpoint()
        assert 0 < handled < limit


class CustomAwaitable:
    """An awaitable that is not a coroutine."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __await__(self) -> Generator[Any, Any, Any]:
        yield from anyio.lowlevel.checkpoint().__await__()
        return self._value


class CallableHandler:
    """A callable object that returns an awaitable."""

    def __init__(self, received: list[Any]) -> None:
        self._received = received

    def __call__(self, ctx: Ctx, message: Any) -> Awaitable[None]:
        self._received.append(message)
        return CustomAwaitable(None)


async def handle_with_tag(tag: str, received: list[Any], ctx: Ctx, message: Any) -> None:
    await anyio.lowlevel.checkpoint()
    received.append(message)


class Methods:
    """A class whose method is a handler."""

    def __init__(self, received: list[Any]) -> None:
        self._received = received

    async def receive(self, ctx: Ctx, message: Any) -> None:
        self._received.append(message)


HANDLERS: dict[str, Callable[[list[Any]], Any]] = {
    "callable object that returns an awaitable": CallableHandler,
    "partial of a coroutine function": lambda received: functools.partial(handle_with_tag, "x", received),
    "lambda that returns a coroutine": lambda received: lambda ctx, message: handle_with_tag("x", received, ctx, message),
    "bound method": lambda received: Methods(received).receive,
    "lambda that returns None": lambda received: lambda ctx, message: received.append(message),
}


@pytest.mark.parametrize("kind", HANDLERS)
async def test_any_callable_can_be_a_handler(kind: str) -> None:
    """L1: only the type of its result matters."""
    received: list[Any] = []
    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(HANDLERS[kind](received)))
        for number in range(3 * BATCH):
            ref.tell(number)
        await wait_all_tasks_blocked()
        assert received == list(range(3 * BATCH))


@given(st.lists(st.sampled_from(["plain", "async", "waits", "setup", "async setup"]), max_size=200))
def test_kind_of_behaviour_can_change_with_every_message(loop_name: str, kinds: list[str]) -> None:
    """L1: order is kept when plain handlers, async handlers and setups follow each other."""

    async def program() -> list[int]:
        received: list[int] = []

        def become(number: int) -> Behavior[Any]:
            kind = kinds[number] if number < len(kinds) else "plain"

            def plain(ctx: Ctx, message: int) -> Behavior[Any]:
                received.append(message)
                return become(number + 1)

            async def waits(ctx: Ctx, message: int) -> Behavior[Any]:
                if kind == "waits":
                    await anyio.sleep(1)
                return plain(ctx, message)

            async def async_setup(ctx: Ctx) -> Behavior[Any]:
                await anyio.lowlevel.checkpoint()
                return Behaviors.receive(waits)

            match kind:
                case "plain":
                    return Behaviors.receive(plain)
                case "setup" | "async setup":
                    return Behaviors.setup(async_setup if kind == "async setup" else lambda ctx: Behaviors.receive(plain))
                case _:
                    return Behaviors.receive(waits)

        async with ActorSystem() as system:
            ref = system.spawn(become(0))
            for number in range(len(kinds)):
                ref.tell(number)
            await anyio.sleep(len(kinds) + 1)
        return received

    assert run(program, loop_name) == list(range(len(kinds)))


async def test_setup_runs_in_the_actor_before_the_first_message() -> None:
    """L1: also nested setups; messages wait for them."""
    log: list[Any] = []

    async def outer(ctx: Ctx) -> Behavior[Any]:
        log.append(("outer", ctx.self.path))
        await anyio.lowlevel.checkpoint()
        return Behaviors.setup(inner)

    def inner(ctx: Ctx) -> Behavior[Any]:
        log.append(("inner", ctx.self.path))
        return recorder(log)

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.setup(outer), "nested")
        ref.tell("message")
        assert log == []  # setup runs in the task of the actor
        await wait_all_tasks_blocked()
        assert log == [("outer", "/nested"), ("inner", "/nested"), "message"]


@pytest.mark.parametrize("kind", ["plain", "async"])
async def test_started_is_published_after_setup(kind: str) -> None:
    gate, received = anyio.Event(), list[Any]()

    async def async_setup(ctx: Ctx) -> Behavior[Any]:
        await gate.wait()
        received.append("set up")
        return recorder([])

    def plain_setup(ctx: Ctx) -> Behavior[Any]:
        received.append("set up")
        return recorder([])

    async with ActorSystem() as system:
        system.event_stream.subscribe(system.spawn(recorder(received), "watcher"), ActorStarted)
        await wait_all_tasks_blocked()
        system.spawn(Behaviors.setup(async_setup if kind == "async" else plain_setup), "actor")
        await wait_all_tasks_blocked()
        gate.set()
        await wait_all_tasks_blocked()
        log = [event if event == "set up" else event.ref.path for event in received]
        assert log == ["/watcher", "set up", "/actor"]


@pytest.mark.parametrize("kind", ["plain", "async", "nested"])
async def test_failure_in_setup_stops_the_actor(kind: str) -> None:
    """L5, L9: asks end with the failure as the cause, and the name can be used again."""
    boom, events = ValueError("boom"), list[Any]()

    async def async_setup(ctx: Ctx) -> Behavior[Any]:
        await anyio.lowlevel.checkpoint()
        raise boom

    def plain_setup(ctx: Ctx) -> Behavior[Any]:
        raise boom

    factory: Any = {"plain": plain_setup, "async": async_setup, "nested": lambda ctx: Behaviors.setup(async_setup)}[kind]
    async with ActorSystem() as system:
        for event in (ActorStarted, ActorFailed):
            system.event_stream.subscribe(system.spawn(recorder(events)), event)
        await wait_all_tasks_blocked()
        events.clear()
        ref = system.spawn(Behaviors.setup(factory), "bad")
        ref.tell("message")
        await system.wait_stopped(ref)
        await wait_all_tasks_blocked()
        assert events == [ActorFailed(ref, boom)]
        assert message_counts(system).dead == 1
        total: int = await system.ask(system.spawn(counter(), "bad"), Get)
        assert total == 0


async def async_generator(ctx: Ctx, message: Any) -> AsyncGenerator[int]:
    yield 1


BAD_RESULTS: dict[str, Any] = {
    "a number": lambda ctx, message: 42,
    "a function": lambda ctx, message: counter,
    "an async generator": lambda ctx, message: async_generator(ctx, message),
}


@pytest.mark.parametrize("kind", BAD_RESULTS)
async def test_invalid_result_of_a_handler_fails_the_actor(kind: str) -> None:
    """L5: the asker gets the failure."""
    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(BAD_RESULTS[kind]))
        with pytest.raises(ActorFailedError) as caught:
            await system.ask(ref, Get)
        assert isinstance(caught.value.__cause__, UsageError)
        assert "return a Behavior" in str(caught.value)


@pytest.mark.parametrize("first", [counter, 42, None, Behaviors.sharded(lambda entity_id: counter())])
async def test_spawn_refuses_values_that_are_no_initial_behaviour(first: Any) -> None:
    """The caller of `spawn` gets the error, and no actor starts."""
    errors: list[UsageError] = []

    def parent(ctx: Ctx) -> Behavior[Any]:
        with pytest.raises(UsageError) as caught:
            ctx.spawn(first, "child")
        errors.append(caught.value)
        return counter()

    async with ActorSystem() as system:
        before = len(running_tasks())
        with pytest.raises(UsageError):
            system.spawn(first, "bad")
        assert system.report().actors == 0
        total: int = await system.ask(system.spawn(Behaviors.setup(parent), "bad"), Get)
        assert total == 0
        assert len(errors) == 1
        assert system.actor_at("/bad/child") is None
        assert len(running_tasks()) <= before + 3  # the actor, and the supervisor of its children


async def test_setup_can_return_stopped() -> None:
    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.setup(lambda ctx: Behaviors.stopped()))
        ref.tell("message")
        await system.wait_stopped(ref)
        assert (system.report().actors, message_counts(system).dead) == (0, 1)


async def test_stop_iteration_in_a_handler_is_a_failure() -> None:
    """L2: Python treats `StopIteration` in generators and coroutines specially."""

    def receive(ctx: Ctx, message: Any) -> None:
        raise StopIteration

    async with ActorSystem() as system:
        with pytest.raises(ActorFailedError):
            await system.ask(system.spawn(Behaviors.receive(receive)), Get)
