"""Methods that read a generator with a task group within `aclosing`. Closing it raises a `GeneratorExit` in a group."""

from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing

import anyio
import pytest

from casty_trio import Actor, ActorContext, ActorSystem, Behaviors, reentrant
from casty_trio.errors import ActorFailedError, ActorStoppedError, AskTimeoutError, ReplyNotSentError
from casty_trio.testing import ActorFailures
from tests.actors.objects.desks import RESTART, later, outcomes

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

CLOSED: list[bool] = []
"""One entry for each generator of `search` that has ended."""


@pytest.fixture(autouse=True)
def no_failure(actor_failures: ActorFailures) -> Iterator[None]:
    CLOSED.clear()
    yield
    assert CLOSED == [True]


async def search() -> AsyncGenerator[int]:
    try:
        async with anyio.create_task_group() as group:
            group.start_soon(anyio.sleep_forever)
            yield 0
            yield 1
    finally:
        CLOSED.append(True)


async def hang_in_search() -> None:
    async with aclosing(search()) as hits:
        async for _ in hits:
            await anyio.sleep_forever()


class Index(Actor):
    def __init__(self) -> None:
        self.calls = 0

    async def count(self) -> int:
        self.calls += 1
        return self.calls

    async def crash(self) -> None:
        raise KeyError

    @reentrant
    async def hits(self, *, is_sendable: bool = True) -> AsyncIterator[object]:
        async with aclosing(search()) as hits:
            async for hit in hits:
                yield hit if is_sendable else self

    async def hang(self) -> None:
        await hang_in_search()

    @reentrant
    async def hang_concurrently(self) -> None:
        await hang_in_search()

    async def hang_in_task(self) -> None:
        self.ctx.start_soon(hang_in_search)

    async def first(self) -> int:
        async with aclosing(search()) as hits:
            return await anext(hits)

    @reentrant
    async def first_concurrently(self) -> int:
        return await self.first()


async def test_reader_that_leaves_ends_only_its_stream() -> None:
    """L27."""
    async with ActorSystem() as system:
        index = await system.start(Index)
        await index.count()
        async with system.stream(index.hits) as hits:
            await anext(hits)
        assert await later(1, index.count()) == 2


async def test_timeout_of_a_caller_only_cancels_its_call() -> None:
    async with ActorSystem() as system:
        index = await system.start(Index, call_timeout=1)
        assert await outcomes(index.count(), index.hang_concurrently(), later(2, index.count())) == [1, AskTimeoutError, 2]


async def test_item_that_cannot_be_sent_ends_only_its_stream() -> None:
    async with ActorSystem() as system:
        index = await system.start(Index)
        with pytest.raises(ReplyNotSentError, match="an item was not delivered"):
            async with system.stream(index.hits, is_sendable=False) as hits:
                await anext(hits)


@pytest.mark.parametrize("method", ["hang", "hang_concurrently", "hang_in_task"])
async def test_stop_cancels_without_a_failure(method: str) -> None:
    async with ActorSystem() as system:
        index = await system.start(Index)
        outcome, _ = await outcomes(getattr(index, method)(), later(1, system.stop(index)))
    assert outcome is (None if method == "hang_in_task" else ActorStoppedError)


async def test_stop_cancels_a_stream_without_a_failure() -> None:
    async with ActorSystem() as system:
        index = await system.start(Index)
        async with system.stream(index.hits) as hits:
            await anext(hits)
            await system.stop(index)
            with pytest.raises(ActorStoppedError):
                await anext(hits)


async def test_restart_cancels_a_stream_without_a_second_failure(actor_failures: ActorFailures) -> None:
    actor_failures.allow(KeyError)
    async with ActorSystem() as system:
        index = await system.start(Index, strategy=RESTART)
        async with system.stream(index.hits) as hits:
            await anext(hits)
            await outcomes(index.crash(), index.count())
            with pytest.raises(ActorFailedError, match="failed elsewhere: KeyError"):
                await anext(hits)


@pytest.mark.parametrize("method", ["hang", "hang_concurrently", "hang_in_task"])
async def test_cancelled_system_ends_with_its_cancellation(method: str) -> None:
    with anyio.move_on_after(1) as scope:
        async with ActorSystem() as system:
            system.tell(getattr(await system.start(Index), method))
            await anyio.sleep_forever()
    assert scope.cancelled_caught


async def test_stop_cancels_the_handler_of_a_behaviour_without_a_failure() -> None:
    async def receive(ctx: ActorContext[None], message: None) -> None:
        await hang_in_search()

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(receive))
        ref.tell(None)
        await later(1, system.stop(ref))


@pytest.mark.parametrize("method", ["first", "first_concurrently"])
async def test_method_that_closes_the_generator_itself_fails_only_its_call(
    method: str, actor_failures: ActorFailures
) -> None:
    """In a program without actors, the same code raises a group with the `GeneratorExit`."""
    actor_failures.allow(RuntimeError)
    async with ActorSystem() as system:
        index = await system.start(Index)
        await index.count()
        with pytest.raises(ActorFailedError, match="closed at a 'yield' inside a task group"):
            await getattr(index, method)()
        assert await index.count() == 2
