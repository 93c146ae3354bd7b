"""How stores and nodes turn the rows of the outbox into stored messages."""

import logging
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path
from typing import Any

import anyio
import psycopg
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from trio.testing import MockClock

from casty_trio import ActorSystem, ClusteredActorSystem, Entity
from casty_trio._cli.commands import main
from casty_trio._durable.engine import store_calls
from casty_trio._durable.engine.store_calls import BATCH
from casty_trio._stores.records import StoredMessage
from casty_trio._stores.sql_store import MAX_MOVED_BYTES, POSTED_COLUMNS, SqlStore, posted_row
from casty_trio._stores.sqlite import database as sqlite_database
from casty_trio._stores.store_urls import parse_store
from casty_trio.errors import StoreUnavailableError
from casty_trio.settings import TraceSettings
from casty_trio.sql import Outbox
from casty_trio.sql._outbox import take_rows
from casty_trio.stores import MemoryStore, SqliteStore, StateStore
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.helpers.outages import timeout_that_fails_after
from tests.sql.sessions import new_database, query
from tests.sql.test_outbox import Approval, Lines, Note, Notebook, Review
from tests.stores import postgres

pytestmark = pytest.mark.anyio


@pytest.fixture(params=["sqlite", "postgresql"])
def database(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return new_database(request.param, tmp_path)


@contextmanager
def session(database: str) -> Iterator[Any]:
    """A connection whose transaction commits at the end of the block."""
    connection = psycopg.connect(database) if database.startswith("postgresql:") else sqlite3.connect(database)
    with closing(connection):
        yield connection
        connection.commit()


@asynccontextmanager
async def opened(database: str) -> AsyncIterator[StateStore]:
    store = parse_store(database)
    await store.open()
    try:
        yield store
    finally:
        await store.close()


def insert(connection: Any, messages: Sequence[StoredMessage]) -> None:
    marks = "?, ?, ?, ?" if isinstance(connection, sqlite3.Connection) else "%s, %s, %s, %s"
    statement = f"INSERT INTO casty_outbox ({POSTED_COLUMNS}) VALUES ({marks})"
    connection.cursor().executemany(statement, [posted_row(each) for each in messages])


def letters(*contents: bytes) -> list[StoredMessage]:
    return [StoredMessage("letters", "ann", text) for text in contents]


async def has_rows(store: StateStore) -> bool:
    assert isinstance(store, SqlStore)
    return bool(await store._execute("SELECT 1 FROM casty_outbox LIMIT 1"))


async def moved(store: StateStore) -> list[bytes]:
    return [each.message for each in await store.list_messages(None, 0, 100_000)]


# --- Stores -----------------------------------------------------------------------------------------------------------


async def test_order_holds_when_a_batch_ends_inside_a_transaction(database: str) -> None:
    async with opened(database) as store:
        for contents in ((b"e", b"d", b"c"), (b"b", b"a")):
            with session(database) as connection:
                insert(connection, letters(*contents))
        assert [await store.move_outbox(2) for _ in range(4)] == [True, True, False, False]
        assert await moved(store) == [b"e", b"d", b"c", b"b", b"a"]
        assert not await has_rows(store)


@long_on_asyncio
async def test_large_rows_are_moved_in_smaller_batches(database: str) -> None:
    async with opened(database) as store:
        with session(database) as connection:
            insert(connection, letters(bytes(MAX_MOVED_BYTES + 1), b"next"))
        assert await store.move_outbox(BATCH)
        assert query(database, "SELECT length(message) FROM casty_outbox") == [(4,)]


async def test_transaction_that_commits_after_later_ones_is_not_missed() -> None:
    """J10."""
    async with opened(database := postgres.new_database()) as store:
        with session(database) as slow:
            insert(slow, letters(b"slow 1"))
            for text in (b"quick 1", b"quick 2"):
                with session(database) as quick:
                    insert(quick, letters(text))
                await store.move_outbox(BATCH)
            insert(slow, letters(b"slow 2"))
            assert await moved(store) == [b"quick 1", b"quick 2"]
        await store.move_outbox(BATCH)
        assert await moved(store) == [b"quick 1", b"quick 2", b"slow 1", b"slow 2"]


@long_on_asyncio
async def test_nodes_that_move_concurrently_keep_the_order_and_double_nothing(database: str) -> None:
    """J10."""
    contents = [b"%d" % number for number in range(300)]

    async def move(store: StateStore, limit: int) -> None:
        while await has_rows(store):
            await store.move_outbox(limit)

    async with opened(database) as one, opened(database) as other:
        with session(database) as connection:
            insert(connection, letters(*contents))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(move, one, 3)
            tasks.start_soon(move, other, 7)
        assert await moved(one) == contents


async def test_node_neither_waits_for_nor_overtakes_another_one_that_is_moving() -> None:
    async with opened(database := postgres.new_database()) as one, opened(database) as other:
        with session(database) as connection:
            insert(connection, letters(b"1", b"2"))
        async with anyio.create_task_group() as tasks:
            with session(database) as blocker:
                blocker.execute("SELECT FROM casty_outbox ORDER BY position LIMIT 1 FOR UPDATE")
                tasks.start_soon(one.move_outbox, 1)
                await until(lambda: query(database, "SELECT FROM pg_locks WHERE NOT granted"))
                assert not await other.move_outbox(BATCH)
                assert await moved(other) == []
        await other.move_outbox(BATCH)
        assert await moved(other) == [b"1", b"2"]


def test_copy_puts_new_rows_behind_the_copied_ones(tmp_path: Path) -> None:
    source, target = str(tmp_path / "app.db"), postgres.new_database()
    SqliteStore(source).migrate()
    with session(source) as connection:
        insert(connection, letters(b"1", b"2"))
    assert main(["state", "copy", source, target]) == 0
    with session(target) as connection:
        insert(connection, letters(b"3"))
    assert query(target, "SELECT message FROM casty_outbox ORDER BY position") == [(b"1",), (b"2",), (b"3",)]


# --- Nodes on virtual time --------------------------------------------------------------------------------------------


async def until(condition: Any) -> None:
    with anyio.fail_after(30):
        while not condition():  # noqa: ASYNC110 - another connection or a log changes it
            await anyio.sleep(0.01)


class Producer:
    """Encodes calls with a real outbox, and commits them into the outbox of a store in memory."""

    def __init__(self, folder: Path, **options: Any) -> None:
        self._path = str(folder / "app.db")
        self.outbox = Outbox(self._path, **options)

    def tell(self, store: MemoryStore, method: Any, *arguments: object, **keywords: object) -> None:
        with session(self._path) as connection:
            self.outbox.tell_sync(connection, method, *arguments, **keywords)
        insert(store._database.connection, take_rows(self.outbox))


@pytest.fixture
async def node(autojump_clock: MockClock) -> AsyncIterator[TestSystem]:
    async with TestSystem() as system:
        for cls in (Notebook, Note, Review):
            system.serve(cls)
        await anyio.sleep(10.1)
        yield system


async def test_call_arrives_once_and_within_a_second(autojump_clock: MockClock, node: TestSystem, tmp_path: Path) -> None:
    """J10."""
    producer = Producer(tmp_path)
    producer.tell(node.store, producer.outbox.entity(Notebook, "book").add, "line")
    for seconds in (1, 10):
        await anyio.sleep(seconds)
        assert await node.entity(Notebook, "book").read() == ["line"]


async def test_workflow_in_the_outbox_is_not_unknown(autojump_clock: MockClock, node: TestSystem, tmp_path: Path) -> None:
    """J10."""
    producer = Producer(tmp_path)

    def started(name: str) -> Any:
        producer.tell(node.store, producer.outbox.workflow(Review, name).start)
        return node.workflow(Review, name)

    assert await started("1").status() in ("queued", "running")
    await started("2").send(Approval("ann"))
    assert await node.workflow(Review, "2").result() == "ann"
    await started("3").cancel(force=True)
    assert await node.workflow(Review, "3").status() == "cancelled"


async def test_result_is_that_of_the_new_run_after_a_start_that_reuses_an_id(
    autojump_clock: MockClock, node: TestSystem, tmp_path: Path
) -> None:
    """J10."""
    producer = Producer(tmp_path)
    for line in ("first", "second"):
        producer.tell(node.store, producer.outbox.workflow(Note, "1").start, line, reuse_id=True)
        assert await node.workflow(Note, "1").result() == line


async def test_backlog_is_moved_without_pauses(autojump_clock: MockClock, node: TestSystem) -> None:
    insert(node.store._database.connection, letters(*[b""] * (5 * BATCH)))
    await anyio.sleep(1)
    assert not await has_rows(node.store)


async def test_searches_continue_during_an_endless_backlog(autojump_clock: MockClock, tmp_path: Path) -> None:
    class FloodedStore(MemoryStore):
        async def move_outbox(self, limit: int) -> bool:
            await anyio.sleep(0.1)
            await super().move_outbox(limit)
            return True

    async with TestSystem(store=FloodedStore()) as system:
        system.serve(Notebook)
        producer = Producer(tmp_path)
        await anyio.sleep(10)
        producer.tell(system.store, producer.outbox.entity(Notebook, "book").add, "line")
        await anyio.sleep(1.5)
        assert await system.store.list_messages(None, 0, 1) == []
        assert await system.entity(Notebook, "book").read() == ["line"]


class Unserved(Entity[Lines]):
    async def add(self, line: str) -> None: ...


class OtherNotebook(Entity[Lines], name="Notebook"):
    """The class as another release of the program has it."""

    async def add(self, line: int) -> None: ...
    async def tear(self) -> None: ...


async def test_undeliverable_rows_are_kept_and_hold_up_no_other(
    autojump_clock: MockClock, node: TestSystem, tmp_path: Path
) -> None:
    """J10."""
    other, producer, store = Producer(tmp_path), Producer(tmp_path), node.store
    producer.tell(store, producer.outbox.entity(Unserved, "book").add, "unknown type")
    other.tell(store, other.outbox.entity(OtherNotebook, "book").tear)
    other.tell(store, other.outbox.entity(OtherNotebook, "book").add, 17)
    producer.tell(store, producer.outbox.workflow(Review, "never started").send, Approval("ann"))
    insert(store._database.connection, [StoredMessage("Notebook", "book", b"\xc1 damaged")])
    producer.tell(store, producer.outbox.entity(Notebook, "book").add, "line")
    producer.tell(store, producer.outbox.workflow(Note, "1").start, "other line")
    await anyio.sleep(10)
    assert sorted(await node.entity(Notebook, "book").read()) == ["line", "other line"]
    kept = [(each.kind, each.has_failed) for each in await store.list_messages(None, 0, 100) if not each.name]
    assert sorted(kept) == [
        ("Notebook", False),
        ("Notebook", True),
        ("Notebook", True),
        ("Review", True),
        ("Unserved", False),
    ]


async def test_system_without_a_cluster_leaves_the_outbox_alone(autojump_clock: MockClock) -> None:
    """It has no entities, and its role may be one that only reads."""
    async with ActorSystem("reader", store=(store := MemoryStore())):
        insert(store._database.connection, letters(b"1"))
        await anyio.sleep(5)
    assert await has_rows(store)


async def test_method_continues_the_trace_of_the_request(autojump_clock: MockClock, tmp_path: Path) -> None:
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    settings = TraceSettings(provider=provider)
    async with TestSystem(settings=settings) as system:
        system.serve(Notebook)
        producer = Producer(tmp_path, settings=settings)
        with provider.get_tracer("web").start_as_current_span("request") as request:
            producer.tell(system.store, producer.outbox.entity(Notebook, "book").add, "line")
        await anyio.sleep(5)
    parents = {span.name: span.parent and span.parent.span_id for span in exporter.get_finished_spans()}
    assert parents["process Notebook.add"] == request.get_span_context().span_id


# --- Nodes with real databases ----------------------------------------------------------------------------------------


@asynccontextmanager
async def real_node(database: str) -> AsyncIterator[ClusteredActorSystem]:
    async with ClusteredActorSystem("shop", store=database) as system:
        system.serve(Notebook)
        system.serve(Note)
        yield system


@long_on_asyncio
async def test_rows_wait_for_the_first_node(database: str) -> None:
    """J10."""
    outbox = Outbox(database)
    with session(database) as connection:
        outbox.start_sync(connection, Note, "1", "before any node")
    async with real_node(database) as system:
        assert await system.workflow(Note, "1").result() == "before any node"
        with session(database) as connection:
            outbox.start_sync(connection, Note, "2", "beside a node")
        assert await system.workflow(Note, "2").result() == "beside a node"
        assert await system.entity(Notebook, "book").read() == ["before any node", "beside a node"]


@long_on_asyncio
async def test_log_and_errors_name_an_open_transaction_that_stalls_sqlite(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_calls, "LOGGED_HANG", 0.5)
    cause, path = "another connection has an open write transaction", str(tmp_path / "app.db")
    async with real_node(path) as system:
        await system.entity(Notebook, "book").add("before")
        with session(path) as connection:
            Outbox(path).start_sync(connection, Note, "1", "line")
            with timeout_that_fails_after(1.25) as timeout, pytest.raises(StoreUnavailableError, match=cause):
                await system.entity(Notebook, "book", call_timeout=timeout).add("meanwhile")
            await until(
                lambda: any(cause in each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING)
            )
        assert await system.workflow(Note, "1").result() == "line"


async def test_commit_that_gives_up_names_the_open_transaction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_database, "BUSY_TIMEOUT", 0.01)
    async with opened(path := str(tmp_path / "app.db")) as store:
        with session(path) as connection:
            insert(connection, letters(b"1"))
            assert not await store.move_outbox(BATCH)  # with nothing to move, it needs no lock
            with pytest.raises(sqlite3.OperationalError, match="database is locked: another connection has an open write"):
                await store.post(letters(b"2"))


async def test_insert_waits_for_a_writer_instead_of_failing_on_an_old_snapshot(tmp_path: Path) -> None:
    """After a read in its transaction, SQLite refuses a write if somebody else has committed since."""
    async with opened(path := str(tmp_path / "app.db")):
        with session(path) as connection, session(path) as other:

            def commit_before_insert(statement: str) -> None:
                if statement.startswith("INSERT"):
                    insert(other, letters(b"1"))
                    other.commit()

            connection.execute("BEGIN")
            connection.set_trace_callback(commit_before_insert)
            Outbox(path).start_sync(connection, Note, "1", "line")
        assert query(path, "SELECT id FROM casty_outbox ORDER BY position") == [("ann",), ("1",)]


OTHER_PROCESS = "import sqlite3, sys; c = sqlite3.connect(sys.argv[1]); print(*c.execute(sys.argv[2]).fetchone()); c.close()"


@long_on_asyncio
async def test_connections_of_the_program_do_not_end_the_locks_of_a_store_in_its_process(tmp_path: Path) -> None:
    """Otherwise, the other process would delete the log when it closes, or the guard of the store would fail a call."""
    path, count = str(tmp_path / "app.db"), 100
    outbox, command = Outbox(path), [sys.executable, "-c", OTHER_PROCESS, path, "SELECT count(*) FROM casty_message"]

    def start_all() -> None:
        for number in range(count):
            with session(path) as connection:
                outbox.tell_sync(connection, outbox.entity(Notebook, str(number)).add, "line")

    async with opened(path) as store:
        with subprocess.Popen(  # noqa: ASYNC220 - the guard only checks its locks while another process has the file open
            [sys.executable, "-c", OTHER_PROCESS.replace("c.close()", "input()"), path, "SELECT count(*) FROM casty_store"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
        ) as reader:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(anyio.to_thread.run_sync, start_all)
                while len(await moved(store)) < count:
                    await store.move_outbox(BATCH)
            reader.communicate(b"\n")
        assert (await anyio.run_process(command)).stdout.strip() == b"%d" % count
        await store.post(letters(b"after the other process"))
        assert (await anyio.run_process(command)).stdout.strip() == b"%d" % (count + 1)


async def test_connection_of_the_program_outlives_the_store_in_its_process(tmp_path: Path) -> None:
    path = str(tmp_path / "app.db")
    command = [sys.executable, "-c", OTHER_PROCESS, path, "SELECT count(*) FROM casty_outbox"]
    with session(path) as connection:
        async with opened(path):
            insert(connection, letters(b"1"))
            connection.commit()
        assert (await anyio.run_process(command)).stdout.strip() == b"1"
        insert(connection, letters(b"2"))
        connection.commit()
        assert (await anyio.run_process(command)).stdout.strip() == b"2"
