"""L27: streams in one process: their items and errors, the block of the reader, and mistakes."""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing
from typing import Any

import anyio
import pytest

from casty_trio import Actor, ActorRef, ActorSystem, ApplicationError, Behaviors, Call, reentrant, resource
from casty_trio.errors import (
    ActorFailedError,
    ActorStoppedError,
    AskTimeoutError,
    CircularAskError,
    ReplyNotSentError,
    UsageError,
)
from tests.actors.objects.desks import Desk, about, later, logged, open_desk, outcomes, read, steps
from tests.helpers.event_loops import only_on_asyncio, only_on_trio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


@pytest.mark.parametrize(("error", "expected"), [("refusal", ApplicationError), ("bug", ActorFailedError)])
async def test_error_comes_after_the_items(error: str, expected: type[Exception]) -> None:
    """L27: the end of the block does not raise it again."""
    async with open_desk() as (system, desk), system.stream(desk.count, 3, 0, error) as items:
        assert [await anext(items) for _ in range(3)] == [0, 1, 2]
        with pytest.raises(expected):
            await anext(items)


async def test_end_of_the_block_raises_an_error_that_the_reader_has_not_seen() -> None:
    """L27: the holder of a lock learns that it has lost it."""
    async with open_desk() as (system, desk), AsyncExitStack() as block:
        await anext(await block.enter_async_context(system.stream(desk.count, 1)))
        system.tell(desk.ordinary, 0, 0, "bug")
        await anyio.sleep(1)
        with pytest.raises(ActorFailedError, match="failed elsewhere"):
            await block.aclose()


async def test_generator_waits_at_its_yield_until_the_reader_wants_the_next_item() -> None:
    """L27."""
    async with open_desk() as (system, desk), system.stream(desk.count, 3) as items:
        async for number in items:
            await anyio.sleep(60)
            assert logged("continued") == list(range(number))


@pytest.mark.parametrize("pause", [0, 99], ids=["at its yield", "at an await"])
async def test_end_of_the_block_cancels_the_generator(pause: float, caplog: pytest.LogCaptureFixture) -> None:
    """L27."""
    async with open_desk() as (system, desk):
        async with system.stream(desk.count, 3, pause) as items:
            with anyio.move_on_after(1):
                await anext(items)
        await anyio.sleep(0.1)
        assert (steps(), caplog.messages) == (["cleaned up"], [])


async def test_call_in_the_block_does_not_overtake_the_stream() -> None:
    """L27."""
    async with open_desk() as (system, desk):
        for _ in range(10):
            async with system.stream(desk.listen):
                await desk.ordinary()
        assert steps() == ["listening", "started", "ended"] * 10


async def test_cancelled_anext_loses_no_item() -> None:
    """L27: each second timeout coincides with an item."""
    numbers: list[int] = []
    async with open_desk() as (system, desk), system.stream(desk.count, 30, 1) as items:
        while len(numbers) < 30:
            with anyio.move_on_after(0.5):
                numbers.append(await anext(items))
    assert numbers == list(range(30))


async def test_call_timeout_limits_only_the_wait_until_the_generator_starts() -> None:
    """L27: the third stream waits at the limit."""
    async with open_desk() as (system, desk):
        assert await outcomes(*[read(system, desk.count, 2, 50) for _ in range(3)]) == [[0, 1], [0, 1], AskTimeoutError]


async def test_stop_ends_a_stream_with_an_error_after_the_grace_period() -> None:
    """L28."""
    async with open_desk() as (system, desk):
        running = read(system, desk.count, 3, 1), read(system, desk.count, 9, 1)
        results = await outcomes(*running, system.stop(desk), read(system, desk.count, 1))
    assert results == [[0, 1, 2], ActorStoppedError, None, ActorStoppedError]


async def test_stream_stays_with_one_worker_of_a_pool() -> None:
    async with ActorSystem() as system:
        pool = system.proxy(Desk, system.spawn(Behaviors.pool(Behaviors.of(Desk), 2)))
        assert await outcomes(*[read(system, pool.count, 2, 1) for _ in range(4)]) == [[0, 1]] * 4
        assert anyio.current_time() == about(4)


async def test_actor_reads_the_stream_of_another() -> None:
    async with open_desk() as (system, desk):
        assert await desk.read_from((await system.start(Desk)).ref) == [0, 1]


# --- The block and its task -------------------------------------------------------------------------------------------


async def events(system: ActorSystem, desk: Desk) -> AsyncGenerator[int]:
    """A generator around the block, as in a streaming response."""
    async with system.stream(desk.count, 3) as items:
        async for item in items:
            yield item


async def test_ctrl_c_in_the_block_is_not_wrapped_in_a_group() -> None:
    async with open_desk() as (system, desk):
        with pytest.raises(KeyboardInterrupt):
            async with system.stream(desk.count, 3):
                raise KeyboardInterrupt


@pytest.mark.filterwarnings("ignore:Async generator .* was garbage collected:ResourceWarning")
async def test_stream_ends_with_a_dropped_generator_around_its_block(caplog: pytest.LogCaptureFixture) -> None:
    """A cancel scope in the block would crash Trio."""
    async with open_desk() as (system, desk):
        async for _ in events(system, desk):
            break
        await anyio.sleep(1)
        assert (steps(), caplog.messages) == (["cleaned up"], [])


async def test_stream_ends_with_the_cancelled_task_that_has_opened_it() -> None:
    """L27: a web framework leaves the generator of its response open at a disconnect."""

    async def respond() -> None:
        async for _ in body:
            await anyio.sleep_forever()

    async with open_desk() as (system, desk), aclosing(events(system, desk)) as body:
        with anyio.move_on_after(1):
            async with anyio.create_task_group() as group:
                group.start_soon(respond)
        await anyio.sleep(1)
        assert steps() == ["cleaned up"]


@only_on_trio
async def test_stream_ends_with_a_task_that_returns_on_trio() -> None:
    """L27."""
    async with open_desk() as (system, desk), aclosing(events(system, desk)) as body:
        assert await outcomes(anext(body)) == [0]
        await anyio.sleep(1)
        assert steps() == ["cleaned up"]
        with pytest.raises(UsageError, match="has ended with the task that opened it"):
            await anext(body)


@only_on_asyncio
async def test_stream_outlasts_the_tasks_of_wait_for_on_asyncio() -> None:
    """L27."""
    async with open_desk() as (system, desk), aclosing(events(system, desk)) as body:
        assert [await asyncio.wait_for(anext(body, None), 1) for _ in range(4)] == [0, 1, 2, None]


# --- Mistakes ---------------------------------------------------------------------------------------------------------


async def test_generator_is_only_read_with_stream() -> None:
    async with open_desk() as (system, desk):
        generator: Any = desk.listen
        for mistake in (generator, lambda: system.tell(generator)):
            with pytest.raises(UsageError, match=r"async with system\.stream\(proxy\.listen"):
                mistake()


async def test_stream_needs_a_generator() -> None:
    async with open_desk() as (system, desk):
        with pytest.raises(UsageError, match="await it"):
            system.stream(desk.wait)  # type: ignore[arg-type]


async def test_items_are_only_read_inside_the_block() -> None:
    async with open_desk() as (system, desk):
        stream: Any = system.stream(desk.count, 3)
        with pytest.raises(UsageError, match="is not open: read it inside"):
            await anext(stream)
        async with stream as items:
            pass
        with pytest.raises(UsageError, match="has ended with its block: read it inside"):
            await anext(items)


async def test_block_is_entered_only_once() -> None:
    async with open_desk() as (system, desk), (stream := system.stream(desk.listen)):
        with pytest.raises(UsageError, match="call stream again"):
            await stream.__aenter__()


async def test_second_task_cannot_read_concurrently() -> None:
    async with open_desk() as (system, desk), system.stream(desk.count, 1, 2) as items, anyio.create_task_group() as group:
        group.start_soon(outcomes, anext(items))
        with pytest.raises(UsageError, match="give each task its own stream"):
            await later(1, anext(items))


async def test_ordinary_method_that_reads_its_own_actor_is_a_circle() -> None:
    async with open_desk() as (_, desk):
        with pytest.raises(ApplicationError, match=r"SelfAskError.*@reentrant"):
            await desk.read_from(desk.ref)


@pytest.mark.parametrize(
    ("timeout", "expected"), [(anyio.move_on_after, ReplyNotSentError), (anyio.fail_after, ActorFailedError)]
)
async def test_timeout_around_a_yield_ends_the_stream_with_an_error(timeout: Any, expected: type[Exception]) -> None:
    """L27."""

    class Impatient(Actor):
        @reentrant
        async def count(self) -> AsyncIterator[int]:
            with timeout(1):
                yield 0
            yield 1

    async with ActorSystem() as system, system.stream((await system.start(Impatient)).count) as items:
        assert await outcomes(anext(items), later(2, anext(items))) == [0, expected]


async def test_generator_with_a_shield_around_its_yield_ends_with_the_block() -> None:
    class Shielded(Actor):
        @reentrant(limit=1)
        async def lend(self) -> AsyncIterator[int]:
            with anyio.CancelScope(shield=True):
                yield 7

    async with ActorSystem() as system:
        shielded = await system.start(Shielded)
        for _ in range(2):
            async with system.stream(shielded.lend) as items:
                assert await anext(items) == 7


async def test_call_that_a_router_has_forwarded_ends_with_an_error() -> None:
    """L27: nothing would cancel its generator."""
    async with open_desk() as (system, desk):
        router: ActorRef[Call[Desk]] = system.spawn(Behaviors.receive(lambda ctx, call: desk.ref.tell(call)))
        with pytest.raises(ReplyNotSentError, match="do not forward the call"):
            await read(system, system.proxy(Desk, router).listen)
        assert steps() == []


async def test_open_stream_is_no_wait_of_its_actor_while_nobody_reads() -> None:
    """L25: so the generator may call that actor."""

    class Source(Actor):
        @reentrant
        async def call_back(self, desk: ActorRef[Call[Desk]]) -> AsyncIterator[int]:
            yield await later(1, self.ctx.proxy(Desk, desk).work(0, 7))

    class Follower(Desk):
        @resource
        async def items(self) -> AsyncIterator[AsyncIterator[int]]:
            async with self.ctx.stream(source.call_back, self.ref) as items:
                yield items

        @reentrant
        async def first(self) -> int:
            return await anext(self.items)

    async with ActorSystem() as system:
        source = await system.start(Source)
        follower = await system.start(Follower)
        await follower.ordinary(2)
        assert await follower.first() == 7


async def test_read_that_closes_a_circle_raises() -> None:
    """L25: the generator already waits for the ordinary method that reads it."""

    class Partner(Desk):
        @reentrant
        async def call_back(self, desk: ActorRef[Call[Desk]]) -> AsyncIterator[int]:
            yield await self.ctx.proxy(Desk, desk).work()

        async def read_late(self) -> None:
            async with self.ctx.stream(source.call_back, self.ref) as items:
                with pytest.raises(CircularAskError, match=r"-2 -> \S+-1 \(Partner.call_back\) -> \S+-2: .*@reentrant"):
                    await later(1, anext(items))

    async with ActorSystem() as system:
        source = await system.start(Partner)
        await (await system.start(Partner)).read_late()


async def test_read_of_a_queued_stream_that_closes_a_circle_raises() -> None:
    """L25: the stream waits behind an ordinary method, which already waits for the reader."""

    class Partner(Desk):
        async def read_late(self) -> None:
            self.ctx.tell(source.read_from, self.ref)
            async with self.ctx.stream(source.count, 1) as items:
                with pytest.raises(CircularAskError, match="/reader -> /desk -> /reader"):
                    await later(1, anext(items))

    async with open_desk() as (system, source):
        await (await system.start(Partner, name="reader")).read_late()


async def test_slow_shutdown_points_to_the_generator_that_it_waits_for(caplog: pytest.LogCaptureFixture) -> None:
    """asyncio cannot see the line, because Python does not say which generator a task awaits."""
    async with anyio.create_task_group() as readers, open_desk() as (system, desk):
        readers.start_soon(outcomes, read(system, desk.listen))
        await anyio.sleep(1)
    assert re.search(r"\(Desk\.listen\) at desks\.py", caplog.text)
