"""L29: generators that run ahead of their readers. `test_buffered_streams` has those with a faulty network."""

from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import anyio
import pytest
from anyio.lowlevel import checkpoint
from trio.testing import MockClock

from casty_trio import (
    Actor,
    ActorContext,
    ActorSystem,
    ApplicationError,
    Behavior,
    Behaviors,
    Call,
    ClusterClient,
    ClusteredActorSystem,
    reentrant,
)
from casty_trio.errors import ActorFailedError, ActorStoppedError, ReplyNotSentError, SettingsError
from casty_trio.testing import TestSystem
from tests.actors.objects.desks import RESTART, Caller, later, outcomes, raise_if_requested, read

pytestmark = pytest.mark.anyio

in_both_places = pytest.mark.parametrize("is_remote", [False, True], ids=["local", "client"])
on_virtual_time = pytest.mark.usefixtures("autojump_clock")


class Rows(Actor):
    def __init__(self) -> None:
        self.made = 0
        self.ended = anyio.Event()

    @reentrant(buffer=20)
    async def count(self, end: int, error: str = "", size: int = 0) -> AsyncIterator[tuple[int, bytes]]:
        try:
            for number in range(end):
                self.made += 1
                yield number, bytes(size)
            raise_if_requested(error)
        finally:
            self.ended.set()

    @reentrant(buffer=1_000_000)
    async def flood(self) -> AsyncIterator[None]:
        while True:
            self.made += 1
            yield

    @reentrant(buffer=20)
    async def reuse(self, last: Any) -> AsyncIterator[list[int]]:
        row = [0]
        for number in (0, 1, last):
            row[0] = number
            yield row
        await anyio.sleep_forever()

    @reentrant(buffer=20, limit=1)
    async def export(self, *, is_last: bool = False) -> AsyncIterator[int]:
        for number in range(5):
            yield number
        if is_last:
            self.ctx.stop(self)

    @reentrant
    async def wait_for_end(self) -> None:
        await self.ended.wait()

    async def progress(self) -> int:
        return self.made

    async def crash(self) -> None:
        raise KeyError


@asynccontextmanager
async def open_rows(is_remote: bool, behavior: Any = None) -> AsyncIterator[tuple[Caller, Rows]]:
    """A reader, and its proxy. A client reads through a real socket."""
    behavior = behavior or Behaviors.of(Rows)
    if not is_remote:
        async with ActorSystem() as system:
            yield system, system.proxy(Rows, system.spawn(behavior))
        return
    async with ClusteredActorSystem("shop", "127.0.0.1") as node:
        node.spawn(Behaviors.of(Rows))  # registers the calls of the class, also for a forged behaviour
        node.client_receptionist().register_service(node.spawn(behavior, "rows"))
        async with ClusterClient([node.address], "shop") as client:
            yield client, client.proxy(Rows, client.service_ref("/rows"))


async def take(items: AsyncIterator[tuple[int, bytes]], count: int) -> list[int]:
    return [(await anext(items))[0] for _ in range(count)]


@in_both_places
@pytest.mark.parametrize("end", [0, 1, 10, 21, 205])
async def test_stream_is_complete_and_in_order(is_remote: bool, end: int) -> None:
    """L29."""
    async with open_rows(is_remote) as (caller, rows):
        assert await read(caller, rows.count, end) == [(number, b"") for number in range(end)]


@in_both_places
@pytest.mark.parametrize(("error", "expected"), [("refusal", ApplicationError), ("bug", ActorFailedError)])
async def test_error_comes_after_the_items(is_remote: bool, error: str, expected: type[Exception]) -> None:
    """L29."""
    async with open_rows(is_remote) as (caller, rows), caller.stream(rows.count, 205, error) as items:
        assert await take(items, 205) == list(range(205))
        with pytest.raises(expected):
            await anext(items)


@in_both_places
async def test_reader_that_leaves_gets_no_refusal_that_it_has_not_reached(is_remote: bool) -> None:
    async with open_rows(is_remote) as (caller, rows), caller.stream(rows.count, 3, "refusal") as items:
        await rows.wait_for_end()
        assert await take(items, 1) == [0]


@in_both_places
async def test_reader_that_leaves_cancels_the_generator(is_remote: bool) -> None:
    async with open_rows(is_remote) as (caller, rows):
        async with caller.stream(rows.count, 1000) as items:
            await anext(items)
        await rows.wait_for_end()
        assert await rows.progress() <= 21


@pytest.mark.parametrize(
    ("is_remote", "size", "expected"), [(False, 0, 21), (True, 0, 21), (True, 25_000, 3), (True, 400_000, 1)]
)
async def test_generator_runs_ahead_by_its_buffer_or_by_64_kib(is_remote: bool, size: int, expected: int) -> None:
    """L29: the last of these items waits at its ``yield``."""
    async with open_rows(is_remote) as (caller, rows), caller.stream(rows.count, 30, "", size) as items:
        while await rows.progress() < expected:
            pass
        assert [await rows.progress() for _ in range(10)] == 10 * [expected]
        assert await take(items, 30) == list(range(30))


@on_virtual_time
async def test_huge_buffer_holds_4096_items() -> None:
    async with open_rows(False) as (caller, rows), caller.stream(rows.flood):
        assert await later(5, rows.progress()) == 4097


@on_virtual_time
async def test_slow_reader_keeps_the_generator_within_its_buffer() -> None:
    """L29."""
    async with open_rows(False) as (caller, rows), caller.stream(rows.count, 100) as items:
        ahead = [await later(1, rows.progress()) - number async for number, _ in items]
    assert max(ahead) == 21


async def test_busy_generators_share_one_turn(autojump_clock: MockClock) -> None:
    """Ten items fill a turn. With a turn for each of the ten generators, other tasks would wait for a hundred items."""

    class Busy(Actor):
        @reentrant(buffer=4000)
        async def items(self) -> AsyncIterator[None]:
            await may_start.wait()
            while True:
                made[-1] += 1
                autojump_clock.jump(0.0001)
                yield

    may_start = anyio.Event()
    made = [0]  # for each round of the event loop
    async with ActorSystem() as system, AsyncExitStack() as stack:
        busy = await system.start(Busy)
        for _ in range(10):
            await stack.enter_async_context(system.stream(busy.items))
        await anyio.sleep(1)
        may_start.set()
        for _ in range(5):
            await checkpoint()
            made.append(0)
    assert 10 <= max(made) < 40


async def test_item_is_encoded_at_its_yield_and_waits_for_no_other() -> None:
    async with open_rows(True) as (client, rows), client.stream(rows.reuse, 2) as items:
        assert [await anext(items) for _ in range(3)] == [[0], [1], [2]]


async def test_refused_last_item_of_an_idle_generator_ends_the_stream() -> None:
    """L29: no later item shows the gap."""
    async with open_rows(True) as (client, rows), client.stream(rows.reuse, "no number") as items:
        assert [await anext(items) for _ in range(2)] == [[0], [1]]
        with anyio.fail_after(10), pytest.raises(ReplyNotSentError, match="item 3 was lost or refused"):
            await anext(items)


async def test_item_that_is_too_large_ends_only_its_stream() -> None:
    async with open_rows(True) as (client, rows):
        with pytest.raises(ReplyNotSentError, match="an item was not delivered"):
            await read(client, rows.count, 3, "", 20_000_000)
        assert await rows.progress() == 1


@in_both_places
async def test_finished_generator_does_not_hold_its_limit(is_remote: bool) -> None:
    """L29."""
    async with open_rows(is_remote) as (caller, rows), caller.stream(rows.export) as unread:
        with anyio.fail_after(10):
            assert await read(caller, rows.export) == [number async for number in unread] == [0, 1, 2, 3, 4]


@on_virtual_time
async def test_stop_after_the_last_item_does_not_fail_a_slow_reader() -> None:
    """L29."""
    async with open_rows(False) as (caller, rows), caller.stream(rows.export, is_last=True) as items:
        await anyio.sleep(60)
        assert [number async for number in items] == [0, 1, 2, 3, 4]


@in_both_places
async def test_restart_ends_the_stream_after_the_items_that_have_arrived(is_remote: bool) -> None:
    """L29."""
    supervised = Behaviors.supervise(Behaviors.of(Rows), RESTART)
    async with open_rows(is_remote, supervised) as (caller, rows), caller.stream(rows.count, 1000) as items:
        while await rows.progress() < 21:
            pass
        await outcomes(rows.crash(), rows.progress())
        assert await take(items, 21) == list(range(21))
        with pytest.raises(ActorFailedError, match="failed elsewhere"):
            await anext(items)


@on_virtual_time
async def test_stop_ends_an_unfinished_stream_with_an_error() -> None:
    async with ActorSystem() as system:
        rows = await system.start(Rows)
        async with system.stream(rows.count, 1000) as items:
            await later(1, system.stop(rows))
            assert await take(items, 21) == list(range(21))
            with pytest.raises(ActorStoppedError):
                await anext(items)


@on_virtual_time
async def test_cancelled_read_loses_no_item() -> None:
    async with open_rows(False) as (caller, rows), caller.stream(rows.count, 50) as items:
        await anyio.sleep(1)
        for number in range(15):
            with anyio.CancelScope() as scope:
                scope.cancel()
                await anext(items)
            assert (scope.cancelled_caught, await take(items, 1)) == (True, [number])


@on_virtual_time
async def test_handler_timeout_does_not_include_the_wait_for_the_reader(entity_system: TestSystem) -> None:
    def rows_of(name: str) -> Behavior[Call[Rows]]:
        return Behaviors.of(Rows)

    entity_system.spawn(Behaviors.sharded(rows_of, handler_timeout=1), "rows")
    rows = entity_system.proxy(Rows, entity_system.entity_ref("rows", "ann"))
    async with entity_system.stream(rows.count, 30, "refusal") as items:
        assert [await later(2, take(items, 1)) for _ in range(30)] == [[number] for number in range(30)]
        with pytest.raises(ApplicationError):
            await anext(items)


@on_virtual_time
async def test_generator_with_a_shield_around_its_yield_ends_after_its_reader() -> None:
    class Stubborn(Rows):
        @reentrant(buffer=4)
        async def items(self) -> AsyncIterator[None]:
            try:
                with anyio.CancelScope(shield=True):
                    while True:
                        yield
            finally:
                self.ended.set()

    async with ActorSystem() as system:
        rows = await system.start(Stubborn)
        async with system.stream(rows.items) as items:
            await anext(items)
        await rows.wait_for_end()


async def test_generator_may_call_a_reader_that_has_its_item() -> None:
    """L25: the reader leaves after two items, so there is no circle."""

    class Partner(Rows):
        @reentrant(buffer=20)
        async def call_back(self) -> AsyncIterator[int]:
            yield 0
            yield 0
            yield await reader.progress()

        async def read_two(self) -> list[int]:
            async with self.ctx.stream(source.call_back) as items:
                return [await anext(items), await anext(items)]

    async with ActorSystem() as system:
        source, reader = await system.start(Partner), await system.start(Partner)
        assert await reader.read_two() == [0, 0]


@pytest.mark.parametrize(("method", "buffer", "problem"), [(Rows.progress, 1, "a generator"), (Rows.count, -1, "0 or more")])
def test_wrong_buffer_is_refused(method: Any, buffer: int, problem: str) -> None:
    with pytest.raises(SettingsError, match=problem):
        reentrant(buffer=buffer)(method)


# --- Forged senders ---------------------------------------------------------------------------------------------------


@asynccontextmanager
async def open_forged(is_remote: bool, numbers: Iterable[int], size: int = 0) -> AsyncIterator[AsyncIterator[Any]]:
    """A stream whose sender has told items with these numbers without ever waiting, and has then reported a normal end."""

    def forge(ctx: ActorContext[Call[Rows]], call: Any) -> None:
        if call.item_class is None:
            call.reply_to.tell(call.result_class(0))
            return
        for number in numbers:
            call.reader.tell(call.item_class((number, bytes(size)), number))
        call.reply_to.tell(call.result_class(None))

    async with open_rows(is_remote, Behaviors.receive(forge)) as (caller, rows), caller.stream(rows.count, 0) as items:
        await rows.progress()  # its reply comes after all items
        yield items


@in_both_places
@pytest.mark.parametrize("third", [4, 2, 0, -1], ids=["gap", "repeated", "no number", "negative"])
async def test_item_with_a_wrong_number_ends_the_stream(is_remote: bool, third: int) -> None:
    """L29."""
    async with open_forged(is_remote, [1, 2, third, 3]) as items:
        assert await take(items, 2) == [1, 2]
        with pytest.raises(ReplyNotSentError, match="item 3 was lost"):
            await anext(items)


@pytest.mark.parametrize(("is_remote", "count", "size", "kept"), [(False, 9000, 0, 8193), (True, 20, 50_000, 3)])
async def test_reader_refuses_a_sender_that_ignores_the_window(is_remote: bool, count: int, size: int, kept: int) -> None:
    """L29."""
    async with open_forged(is_remote, range(1, count), size) as items:
        await take(items, kept)
        with pytest.raises(ReplyNotSentError, match="more items than a buffer can hold"):
            await anext(items)
