"""Stores and durable actors on Trio and on asyncio: cancellations, changes of the loop, and guarantees of a real node.

Other files test these guarantees in more detail, but in the simulator, which runs only on Trio.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorSystem, Behaviors, ClusteredActorSystem
from casty_trio._cli.node.event_loops import LOOPS, run_on
from casty_trio._stores.database_thread import DatabaseConnection
from casty_trio.settings import EntitySettings
from casty_trio.stores import MemoryStore, SqliteStore
from casty_trio.testing import wait_all_tasks_blocked
from tests.durable.engine.accounts import FaultyStore, account, deposit
from tests.durable.engine.notes import Do, ask, with_events, with_state
from tests.helpers.event_loops import only_on_asyncio

pytestmark = pytest.mark.anyio


class SlowDatabase:
    """A connection with calls that block until the test lets them continue."""

    def __init__(self) -> None:
        self.may_continue, self.is_closed = threading.Event(), threading.Event()
        self.calls: list[str] = []
        self.connection = DatabaseConnection[Any]("SlowSQL", lambda _: SimpleNamespace(close=self.is_closed.set), 30)

    def call(self, name: str) -> Callable[[object], str]:
        def block(connected: object) -> str:
            self.may_continue.wait(30)
            self.calls.append(name)
            return name

        return block


async def cancel(task: asyncio.Task[Any]) -> None:
    """Cancel a task when it waits, and let it handle that."""
    await wait_all_tasks_blocked()
    task.cancel()
    await wait_all_tasks_blocked()


@only_on_asyncio
async def test_call_after_a_cancelled_task_runs_later_and_gets_its_own_result() -> None:
    database = SlowDatabase()
    await database.connection.open(id)
    await cancel(first := asyncio.create_task(database.connection.run(database.call("first"))))
    assert first.cancelled()
    second = asyncio.create_task(database.connection.run(database.call("second")))
    database.may_continue.set()
    assert await second == "second"
    assert database.calls == ["first", "second"]
    await database.connection.close()


@only_on_asyncio
@pytest.mark.parametrize("cancellations", [1, 2])
async def test_cancelled_task_closes_the_connection_after_the_call_of_another_task(cancellations: int) -> None:
    database = SlowDatabase()
    await database.connection.open(id)
    call = asyncio.create_task(database.connection.run(database.call("slow")))
    closing = asyncio.create_task(database.connection.close())
    for _ in range(cancellations):
        await cancel(closing)
    database.may_continue.set()
    await asyncio.wait([call, closing])
    assert (call.result(), closing.cancelled(), database.is_closed.is_set()) == ("slow", True, True)


@only_on_asyncio
@pytest.mark.parametrize("cancellations", [1, 2])
async def test_task_that_is_cancelled_while_it_opens_leaves_no_connection(cancellations: int) -> None:
    database = SlowDatabase()
    opening = asyncio.create_task(database.connection.open(database.call("prepare")))
    for _ in range(cancellations):
        await cancel(opening)
    database.may_continue.set()
    await asyncio.wait([opening])
    assert database.is_closed.wait(30)
    with pytest.raises(ConnectionError, match="is not open"):
        await database.connection.run(id)


async def test_cancelled_reader_does_not_wait_for_a_database_that_hangs() -> None:
    """Clients rely on this, because they read the members within their ``connect_timeout``."""
    database = SlowDatabase()
    await database.connection.open(id, read_only=True)
    with anyio.move_on_after(0.01):
        await database.connection.run(database.call("read"))
    await database.connection.close()
    assert database.calls == []
    database.may_continue.set()
    assert database.is_closed.wait(30)


@only_on_asyncio
async def test_reader_loses_no_event_when_its_task_is_cancelled(autojump_clock: MockClock) -> None:
    notes = [str(number) for number in range(12)]
    async with ActorSystem(store=MemoryStore()) as system:
        ann, reader, found = system.spawn(with_events("ann")), system.persisted_events(str), list[str]()
        for steps, note in enumerate(notes):
            await ask(system, ann, f"note {note}")
            reading = asyncio.ensure_future(anext(reader))
            for _ in range(steps):
                await asyncio.sleep(0)
            reading.cancel()
            with suppress(asyncio.CancelledError):
                found.append((await reading).event)
            if reading.cancelled():
                found.append((await anext(reader)).event)
    assert found == notes


@pytest.mark.parametrize("kind", ["memory", "sqlite"])
def test_store_serves_one_event_loop_after_the_other(kind: str, tmp_path: Path) -> None:
    store = MemoryStore() if kind == "memory" else SqliteStore(tmp_path / "bank.db")

    async def add_one() -> int:
        async with ActorSystem(store=store) as system:
            balance: int = await system.ask(system.spawn(account("ann")), deposit(1), timeout=30)
        return balance

    assert [run_on(loop, add_one) for loop in (*LOOPS, "trio")] == [1, 2, 3, 4]


@asynccontextmanager
async def open_node(store: MemoryStore) -> AsyncIterator[ClusteredActorSystem]:
    settings = EntitySettings(keep_deleted=10)
    async with ClusteredActorSystem(
        "office", "127.0.0.1", 0, "node-1", store=store, settings=settings, messages=[Do]
    ) as node:
        node.spawn(Behaviors.sharded(lambda entity_id: with_state(), num_shards=2), "person")
        yield node


async def test_timer_fires_once_on_the_next_node(autojump_clock: MockClock) -> None:
    """D7."""
    store = MemoryStore()
    async with open_node(store) as node:
        await ask(node, node.entity_ref("person", "ann"), "timer 20")
    async with open_node(store) as node:
        await anyio.sleep(25)
        assert await store.list_messages(None, 0, 10) == []
        assert await ask(node, node.entity_ref("person", "ann")) == ("fired",)


async def test_message_between_entities_takes_effect_once_although_commits_fail(autojump_clock: MockClock) -> None:
    """D8."""
    store = FaultyStore()
    async with open_node(store) as node:
        await node.wait_for(1)
        store.failures += ["after", "before", "after", "after"]
        await ask(node, node.entity_ref("person", "ann"), "tell bob:note first", "tell bob:note second")
        await anyio.sleep(10)
        assert await ask(node, node.entity_ref("person", "bob")) == ("first", "second")


async def test_row_of_a_deleted_entity_is_removed(autojump_clock: MockClock) -> None:
    """D15."""
    store = MemoryStore()
    async with open_node(store) as node:
        await ask(node, node.entity_ref("person", "ann"), "note secret")
        await ask(node, node.entity_ref("person", "ann"), "erase")
        assert await store.read("person", "ann") is not None
        await anyio.sleep(180)
        assert await store.read("person", "ann") is None
