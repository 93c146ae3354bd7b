"""The tests run in virtual time, and need no network."""

import pytest
import trio
from trio.testing import MockClock

from casty_trio import ActorSystem
from casty_trio.errors import MailboxFullError
from examples.nurseries.model_server import BUFFERED_TOKENS, MAILBOX, MAX_BATCH, MAX_WAITING, Model, UnknownWordError

pytestmark = pytest.mark.trio


async def complete(system: ActorSystem, model: Model, word: str, length: int) -> list[str]:
    async with system.stream(model.generate, word, length) as tokens:
        return [token async for token in tokens]


async def test_concurrent_requests_share_their_passes(actor_system: ActorSystem, autojump_clock: MockClock) -> None:
    model = await actor_system.start(Model)
    async with trio.open_nursery() as nursery:
        for _ in range(MAX_BATCH + 1):
            nursery.start_soon(complete, actor_system, model, "one", 2)
    assert await model.take_batch_sizes() == [MAX_BATCH, MAX_BATCH, 1, 1]


async def test_excess_request_is_refused(actor_system: ActorSystem, autojump_clock: MockClock) -> None:
    model = await actor_system.start(Model, mailbox=MAILBOX)
    async with trio.open_nursery() as nursery:
        for _ in range(MAX_BATCH + MAX_WAITING):
            nursery.start_soon(complete, actor_system, model, "one", 2)
        await trio.sleep(0.01)
        with pytest.raises(MailboxFullError):
            await complete(actor_system, model, "one", 2)


async def test_work_ends_when_its_client_gives_up(actor_system: ActorSystem, autojump_clock: MockClock) -> None:
    model = await actor_system.start(Model)
    with trio.move_on_after(0.32):  # just before the third pass
        await complete(actor_system, model, "one", 1000)
    await trio.sleep(60)
    assert await model.take_batch_sizes() == [1, 1]


async def test_model_runs_ahead_of_a_slow_client_until_the_buffer_is_full(
    actor_system: ActorSystem, autojump_clock: MockClock
) -> None:
    model = await actor_system.start(Model)
    async with actor_system.stream(model.generate, "one", 1000):
        await trio.sleep(600)
        assert len(await model.take_batch_sizes()) == BUFFERED_TOKENS + 1  # the last token waits at its yield


async def test_unknown_word_ends_only_its_request(actor_system: ActorSystem, autojump_clock: MockClock) -> None:
    model = await actor_system.start(Model)
    async with actor_system.stream(model.generate, "nine", 2) as tokens:
        with pytest.raises(UnknownWordError):
            await complete(actor_system, model, "zero", 1)
        assert [token async for token in tokens] == ["ten", "one"]
