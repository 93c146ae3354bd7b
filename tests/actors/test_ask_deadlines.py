"""Asks that end at their time-out, or because their caller is cancelled (L5)."""

import asyncio
import math
from typing import Any

import anyio
import pytest
from hypothesis import given, strategies as st
from trio.testing import MockClock

from casty_trio import ActorSystem, Behaviors
from casty_trio.errors import AskTimeoutError, UsageError
from casty_trio.events import DeadLetter
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Gated, Get, Ref, ask_into, assert_no_message_lost, counter, recorder, silent
from tests.helpers.event_loops import only_on_asyncio, run
from tests.helpers.internals import message_counts

pytestmark = pytest.mark.anyio


@given(st.lists(st.integers(0, 800).map(lambda eighths: eighths / 8), min_size=1, max_size=30))
def test_each_ask_ends_exactly_at_its_own_timeout(loop_name: str, timeouts: list[float]) -> None:
    """L5: in virtual time, and in any order."""

    async def program() -> None:
        async def ask_and_time_out(timeout: float) -> None:
            start = anyio.current_time()
            with pytest.raises(AskTimeoutError) as caught:
                await system.ask(ref, Get, timeout=timeout)
            assert isinstance(caught.value, TimeoutError)
            assert anyio.current_time() == start + timeout

        async with ActorSystem() as system:
            ref = system.spawn(silent())
            async with anyio.create_task_group() as nursery:
                for timeout in timeouts:
                    nursery.start_soon(ask_and_time_out, timeout)
            assert system.report().open_asks == 0

    run(program, loop_name)


async def test_thousands_of_asks_can_time_out_at_the_same_moment(autojump_clock: MockClock) -> None:
    """L5."""
    results: list[Any] = []
    async with ActorSystem() as system:
        ref = system.spawn(silent())
        async with anyio.create_task_group() as nursery:
            for _ in range(5_000):
                nursery.start_soon(ask_into, results, system, ref, 7.0)
        assert anyio.current_time() == 7
        assert {type(each) for each in results} == {AskTimeoutError}
        assert len(results) == 5_000
        assert system.report().open_asks == 0


@pytest.mark.parametrize("timeout", [math.nan, -1.0, -math.inf])
async def test_ask_with_an_invalid_timeout_sends_nothing(timeout: float) -> None:
    """L5: and does not disturb the deadlines of other asks."""
    async with ActorSystem() as system:
        ref = system.spawn(counter())
        with pytest.raises(UsageError, match="timeout"):
            await system.ask(ref, Get, timeout=timeout)
        assert message_counts(system).sent == 0
        with pytest.raises(AskTimeoutError):
            await system.ask(system.spawn(silent()), Get, timeout=0)


async def test_queued_message_of_a_cancelled_ask_is_skipped(autojump_clock: MockClock) -> None:
    """L5, L4: it becomes a dead letter. If the message is already being handled, its reply becomes one."""
    gated, letters = Gated(), list[DeadLetter]()
    async with ActorSystem() as system:
        system.event_stream.subscribe(system.spawn(recorder(letters)), DeadLetter)
        ref = system.spawn(gated.behavior)
        with anyio.move_on_after(1) as scope:
            async with anyio.create_task_group() as nursery:
                nursery.start_soon(ask_into, [], system, ref, 5.0, "first")
                await gated.started.wait()
                nursery.start_soon(ask_into, [], system, ref, 5.0, "queued")
        assert scope.cancelled_caught
        assert anyio.current_time() == 1
        assert system.report().open_asks == 0
        gated.gate.set()
        await wait_all_tasks_blocked()
        assert [message.tag for message in gated.handled] == ["first"]
        late_reply, skipped = letters
        assert late_reply.message == "first"
        assert "late" in late_reply.reason
        assert isinstance(skipped.message, Get)
        assert skipped.recipient == ref
        assert "nobody waits" in skipped.reason
        assert_no_message_lost(system)


async def test_late_and_second_replies_are_dead_letters(autojump_clock: MockClock) -> None:
    """L5: the reply ref is the recipient of these dead letters."""
    letters: list[DeadLetter] = []
    refs: list[Ref] = []

    def receive(ctx: Ctx, message: Get) -> None:
        refs.append(message.reply_to)
        if message.tag == "twice":
            message.reply_to.tell(1)
            message.reply_to.tell(2)

    async with ActorSystem() as system:
        system.event_stream.subscribe(system.spawn(recorder(letters)), DeadLetter)
        ref = system.spawn(Behaviors.receive(receive))
        first: int = await system.ask(ref, lambda reply_to: Get(reply_to, "twice"))
        assert first == 1
        with pytest.raises(AskTimeoutError):
            await system.ask(ref, Get, timeout=1)
        await refs[1].send(3)
        await wait_all_tasks_blocked()
        assert [(letter.message, letter.recipient) for letter in letters] == [(2, refs[0]), (3, refs[1])]
        assert system.report().dead_letters == 2
        assert_no_message_lost(system)


async def test_ask_with_infinite_timeout_waits_for_its_reply(autojump_clock: MockClock) -> None:
    """L5: it counts as open meanwhile, and does not delay the time-outs of other asks."""
    gated, results = Gated(), list[Any]()
    async with ActorSystem() as system, anyio.create_task_group() as nursery:
        ref = system.spawn(gated.behavior)
        nursery.start_soon(ask_into, results, system, ref, math.inf, "reply")
        nursery.start_soon(ask_into, results, system, system.spawn(silent()), 50.0)
        await wait_all_tasks_blocked()
        assert system.report().open_asks == 2
        await anyio.sleep(80_000)
        assert [type(each) for each in results] == [AskTimeoutError]
        gated.gate.set()
        await wait_all_tasks_blocked()
        assert results[1:] == ["reply"]


async def test_shielded_asks_time_out_in_a_cancelled_system(autojump_clock: MockClock) -> None:
    """L5, L3."""
    results: list[Any] = []

    async def receive(ctx: Ctx, target: Ref) -> None:
        try:
            await anyio.sleep_forever()
        finally:
            with anyio.CancelScope(shield=True):
                await ask_into(results, system, target, 0.5)

    with anyio.move_on_after(1):
        async with ActorSystem() as system:
            system.spawn(Behaviors.receive(receive)).tell(system.dead_letters)
            other = system.spawn(Behaviors.receive(receive))
            other.tell(system.spawn(silent()))
            await anyio.sleep_forever()
    assert len(results) == 2
    assert anyio.current_time() <= 1.5


@only_on_asyncio
@pytest.mark.usefixtures("autojump_clock")
async def test_deadline_includes_cancel_scopes_but_no_timeouts_of_asyncio() -> None:
    """L5."""

    def seconds_left(ctx: Ctx, message: Any) -> None:
        message.reply_to.tell(ctx.deadline - anyio.current_time())

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(seconds_left))
        async with asyncio.timeout(2):
            with anyio.fail_after(3):
                assert await system.ask(ref, Get) == 3
            assert await system.ask(ref, Get) == 5
