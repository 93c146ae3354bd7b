"""Rows expire by the time for which nodes have used the store, whatever its clock shows."""

from contextlib import AsyncExitStack

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorSystem
from casty_trio._stores.records import StateClaim, StateCommit, StoredReply
from casty_trio.stores import MemoryStore
from casty_trio.testing import wait_all_tasks_blocked

pytestmark = pytest.mark.anyio


async def store_with_reply() -> MemoryStore:
    store, claim = MemoryStore(), StateClaim("account", "ann", 1)
    await store.claim([claim])
    await store.commit([StateCommit(claim, 1, 1, replies=(StoredReply("a.0.1", b"yes"),))])
    return store


async def test_reply_stays_if_the_clock_of_the_store_jumps_forward(autojump_clock: MockClock) -> None:
    """D6."""
    store = await store_with_reply()
    await anyio.sleep(86_400)  # only the clock of the store sees this day
    async with ActorSystem(store=store):
        await anyio.sleep(100)
    assert await store.replies(["a.0.1"]) == [b"yes"]


@pytest.mark.parametrize("nodes", [1, 4])
async def test_reply_stays_for_ten_minutes_with_any_number_of_nodes(autojump_clock: MockClock, nodes: int) -> None:
    """D6."""
    store, started_at = await store_with_reply(), anyio.current_time()
    async with AsyncExitStack() as systems:
        for _ in range(nodes):
            await systems.enter_async_context(ActorSystem(store=store))
            await anyio.sleep(7)
        await anyio.sleep_until(started_at + 599)
        assert await store.replies(["a.0.1"]) == [b"yes"]
        await anyio.sleep(61)
        assert await store.replies(["a.0.1"]) == [None]


async def test_programs_that_run_only_briefly_let_rows_age(autojump_clock: MockClock) -> None:
    store = MemoryStore()
    for _ in range(10):
        async with ActorSystem(store=store):
            await anyio.sleep(7)
    assert 35 <= await store.advance_age(0, 0) <= 70


async def test_system_that_may_only_read_finds_the_store_available(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    store = MemoryStore()
    await store.register_system("casty")
    store._database.connection.execute("PRAGMA query_only = ON")
    async with ActorSystem(store=store):
        await anyio.sleep(200)
    [warning] = caplog.messages
    assert "this node cannot remove old rows" in warning


async def test_node_that_was_paused_adds_only_one_interval(mock_clock: MockClock) -> None:
    store = await store_with_reply()
    async with ActorSystem(store=store):
        await wait_all_tasks_blocked()
        mock_clock.jump(86_400)
        await wait_all_tasks_blocked()
    assert 0 < await store.advance_age(0, 0) <= 30
