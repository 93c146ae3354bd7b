"""The contract of `StateStore`, checked for all stores."""

import stat
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, closing
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, LiteralString, cast
from unittest.mock import patch

import anyio
import psycopg
import pytest
from psycopg.sql import SQL
from trio.testing import MockClock

from casty_trio._base.errors import StoreLayoutError
from casty_trio._stores import sql_store
from casty_trio._stores.postgres.state_sql import DELETE
from casty_trio._stores.records import (
    FailedMessage,
    StateClaim,
    StateCommit,
    StoredEvent,
    StoredMessage,
    StoredReply,
    StoredState,
)
from casty_trio._stores.sql_store import SqlStore
from casty_trio._stores.sqlite import database as sqlite_database
from casty_trio._stores.sqlite.database import Database
from casty_trio._stores.state_index import StatePage, StateQuery, UnindexedState, entries
from casty_trio.errors import SettingsError
from casty_trio.stores import MemoryStore, PostgresStore, SqliteStore
from tests.helpers.event_loops import long_on_asyncio, run
from tests.stores.conformance import check_state_store
from tests.stores.postgres import new_database

pytestmark = pytest.mark.anyio

if TYPE_CHECKING:
    import sqlite3


@long_on_asyncio
async def test_memory_store_fulfils_the_contract() -> None:
    store = MemoryStore()
    await check_state_store(lambda: store)


async def test_store_that_never_waits_can_be_checked() -> None:
    class ImmediateStore(MemoryStore):
        async def _run(self, work: Callable[[Database], Any]) -> Any:
            return work(self._database)

    store = ImmediateStore()
    await check_state_store(lambda: store)


@long_on_asyncio
async def test_sqlite_store_fulfils_the_contract(tmp_path: Path) -> None:
    await check_state_store(lambda: SqliteStore(tmp_path / "state.db"))


def test_sqlite_also_empties_the_cache_of_the_disk_on_macos(tmp_path: Path) -> None:
    with closing(Database(str(tmp_path / "state.db"), time.time)) as database:
        assert database.connection.execute("PRAGMA fullfsync").fetchall() == [(1,)]


@long_on_asyncio
async def test_postgres_store_fulfils_the_contract() -> None:
    database = new_database()
    await check_state_store(lambda: PostgresStore(database))
    with psycopg.connect(database) as connection:
        connection.execute("ALTER SCHEMA casty_trio RENAME TO other")
    with pytest.raises(StoreLayoutError, match="name the schema"):  # and no connection stays open
        await PostgresStore(database).open()


@pytest.mark.parametrize(
    ("dsn", "shown"),
    [
        ("postgresql://ann:secret@db.internal:5433/bank", "<PostgresStore host=db.internal port=5433 dbname=bank>"),
        ("service=bank password=secret", "<PostgresStore service=bank>"),
    ],
)
def test_postgres_store_is_shown_without_its_password(dsn: str, shown: str) -> None:
    assert repr(PostgresStore(dsn)) == shown


def test_malformed_connection_string_is_refused_without_showing_it() -> None:
    with pytest.raises(SettingsError, match="dsn must be a connection string such as") as caught:
        PostgresStore("password=secret bank")
    assert "secret" not in str(caught.value)


def set_option(database: str, option: str) -> None:
    """Change the default value of an option for new connections to a database."""
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(f"ALTER DATABASE {connection.info.dbname} SET {option}".encode())


@pytest.mark.long
async def test_postgres_store_overrides_options_of_the_database() -> None:
    database = new_database()
    set_option(database, "standard_conforming_strings = off")
    set_option(database, "DateStyle = 'German, DMY'")
    await check_state_store(lambda: PostgresStore(database))


@pytest.mark.long
async def test_database_may_have_the_encoding_sql_ascii(monkeypatch: pytest.MonkeyPatch) -> None:
    database = new_database("ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")
    monkeypatch.setenv("PGCLIENTENCODING", "SQL_ASCII")
    await check_state_store(lambda: PostgresStore(database))


class RacingStore(MemoryStore):
    """Reads the claim of a commit, and then writes without a condition."""

    async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
        for claim in [commit.claim for commit in commits]:
            key = claim.kind, claim.entity_id
            if await self._execute("SELECT 1 FROM casty_entity WHERE kind = ? AND id = ? AND claim = ?", *key, claim.number):
                await self._execute("UPDATE casty_entity SET claim = ? WHERE kind = ? AND id = ?", claim.number, *key)
        return await super().commit(commits)


async def test_store_that_accepts_commits_of_two_owners_violates_the_contract() -> None:
    store = RacingStore()
    with pytest.raises(AssertionError, match="a concurrent claim finds a commit, or the commit is refused"):
        await check_state_store(lambda: store)


class UnorderedStore(MemoryStore):
    """Chooses the positions of events before they appear. The more events a commit has, the longer this takes."""

    def __init__(self) -> None:
        super().__init__()
        self._hidden: set[tuple[str, int]] = set()

    async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
        new = {(each.claim.entity_id, each.revision - n) for each in commits for n in range(len(each.events))}
        self._hidden |= new
        accepted = await super().commit(commits)
        for _ in new:
            await anyio.lowlevel.checkpoint()
        self._hidden -= new
        return accepted

    async def events(self, tag: str | None, after: int, limit: int) -> list[StoredEvent]:
        events = await super().events(tag, after, limit)
        return [event for event in events if (event.entity_id, event.revision) not in self._hidden]


@long_on_asyncio
async def test_store_whose_readers_miss_events_violates_the_contract() -> None:
    store = UnorderedStore()
    with pytest.raises(AssertionError, match="an event never appears before one that a reader has already seen"):
        await check_state_store(lambda: store)


@pytest.mark.parametrize(
    ("column", "rule"),
    [
        ("id TEXT,", "'KEY' is an id of its own"),
        ("tag TEXT,", "'key' is a tag of its own"),
        ("name TEXT NOT NULL,", "each timer has a name of its own"),
    ],
)
async def test_store_that_ignores_case_violates_the_contract(
    column: str, rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    tables = [statement.replace(column, f"{column[:-1]} COLLATE NOCASE,") for statement in sqlite_database.TABLES]
    monkeypatch.setattr(sqlite_database, "MIGRATIONS", [tables])
    store = MemoryStore()
    with pytest.raises(AssertionError, match=rule):
        await check_state_store(lambda: store)


class WrongConnection:
    """A connection to SQLite that replaces a part of each statement."""

    def __init__(self, connection: Any, right: str, wrong: str) -> None:
        self._connection = connection
        self._change = right, wrong

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def execute(self, statement: str, *arguments: Any) -> Any:
        return self._connection.execute(statement.replace(*self._change), *arguments)

    def executemany(self, statement: str, *arguments: Any) -> Any:
        return self._connection.executemany(statement.replace(*self._change), *arguments)


async def check_wrong_store(right: str, wrong: str) -> None:
    """Check a store with a mistake in its statements."""
    store = MemoryStore()
    store._database.connection = cast("sqlite3.Connection", WrongConnection(store._database.connection, right, wrong))
    await check_state_store(lambda: store)


OWN_TIMER = "DELETE FROM casty_message WHERE kind = ? AND id = ? AND name = ?"

MISTAKES = {
    "cancels timers of all actors": (OWN_TIMER, "DELETE FROM casty_message WHERE ? <> '' AND ? <> '' AND name = ?"),
    "cancels timers of other kinds": (OWN_TIMER, "DELETE FROM casty_message WHERE ? <> '' AND id = ? AND name = ?"),
    "cancels timers of other ids": (OWN_TIMER, "DELETE FROM casty_message WHERE kind = ? AND ? <> '' AND name = ?"),
    "counts failures of other actors": ("position = ? AND kind = ? AND id = ?", "position = ? AND ? <> '' AND ? <> ''"),
    "replays events of other kinds": ("kind = ? AND id = ? AND revision > ?", "? <> '' AND id = ? AND revision > ?"),
    "deletes events of other kinds": ("position FROM casty_event WHERE kind = ?", "position FROM casty_event WHERE ? <> ''"),
    "deletes timers of other ids": ("id = ? AND name <> ''", "? <> '' AND name <> ''"),
    "deletes messages of other actors": ("id = ? AND name <> ''", "id = ?"),
    "keeps the rest of a long history": ("WHERE last_left > 0 ORDER", "WHERE last_left < 0 ORDER"),
    "does not record deleted events": ("revision, 0 FROM casty_event WHERE", "revision, 0 FROM casty_event WHERE 0 AND"),
    "records only the first deletion": ("max(x.revision, excluded.revision)", "x.revision"),
    "ignores the size of a history": ("page.total <= ?", "0 <= ?"),
    "keeps the rest of a history if there is a new state": (
        "WHERE last_left > 0 ORDER",
        "WHERE last_left > 0 AND (kind, id) NOT IN (SELECT kind, id FROM casty_entity WHERE state IS NOT NULL) ORDER",
    ),
    "erases later messages": ("OR position <= ?", "OR ? > 0"),
    "removes rows of actors with events": ("kind LIKE '%/%' OR EXISTS", "kind LIKE '%/%' OR 0 AND EXISTS"),
    "removes rows of shards": ("kind LIKE '%/%' OR", ""),
    "forgets removed revisions": ("VALUES (1, max(?,", "VALUES (1, min(?,"),
    "releases claims of new owners": ("claim = ? AND revision = origin", "? <> 0 AND revision = origin"),
    "finds messages that are set aside": ("casty_message m WHERE set_aside = 0", "casty_message m WHERE true"),
    "reads timers in the order of positions": ("ORDER BY coalesce(first_due, due), position", "ORDER BY position"),
    "forgets when a failed timer was due": ("THEN coalesce(first_due, due) END", "THEN NULL END"),
    "keeps the place of a postponed timer": ("CASE WHEN failures < 2", "CASE WHEN true"),
    "holds back the messages of all senders": ("channel = m.channel", "channel IS NOT NULL"),
    "holds back only the postponed message": ("position + 0 <= m.position", "position = m.position"),
    "ignores the due time of a timer": ("coalesce(?, now() + ?)", "coalesce(NULL + ?, now() + ?)"),
    "finds messages in the order of positions": ("ORDER BY due, position LIMIT", "ORDER BY position LIMIT"),
    "finds messages without a limit": ("ORDER BY due, position LIMIT ?", "ORDER BY due, position LIMIT 1000 + ?"),
    "repeats failed messages immediately": ("failures + 1, due = now() + ?", "failures + 1, due = now() + 0 * ?"),
    "keeps released claims": ("UPDATE casty_entity SET claim = 0 WHERE", "UPDATE casty_entity SET claim = claim WHERE"),
    "records attempts of previous owners": ("(cluster, term, number) = (?", "(cluster, term, number) >= (?"),
    "keeps attempts after resolve()": ("attempts * (1 - set_aside)", "attempts"),
    "lists actors of other kinds": ("kind = ? AND id > ?", "? <> '' AND id > ?"),
}
"""For each mistake, a part of a right statement and a wrong one."""


@long_on_asyncio
@pytest.mark.parametrize("mistake", MISTAKES)
async def test_store_with_a_mistake_violates_the_contract(mistake: str, autojump_clock: MockClock) -> None:
    with pytest.raises(AssertionError, match="the store violates the contract of StateStore"):
        await check_wrong_store(*MISTAKES[mistake])


async def test_error_shows_the_expected_and_the_actual_row(autojump_clock: MockClock) -> None:
    with pytest.raises(AssertionError) as caught:
        await check_wrong_store("revision = revision + 1, last_commit = 0", "revision = revision + 1")
    rule = "delete() raises the revision, and sets state_revision to it and last_commit to 0"
    expected, actual = StoredState(4, 0, None, 4), StoredState(4, 103, None, 4)
    assert str(caught.value).endswith(f"{rule}: expected {expected}, but got {actual}")


async def test_error_says_that_deletion_of_nothing_keeps_the_claim(autojump_clock: MockClock) -> None:
    class ForgetfulStore(MemoryStore):
        async def delete(self, kind: str, entity_id: str) -> bool:
            was_found = await super().delete(kind, entity_id)
            await self._execute("UPDATE casty_entity SET claim = 0 WHERE kind = ? AND id = ?", kind, entity_id)
            return was_found

    store = ForgetfulStore()
    with pytest.raises(AssertionError, match=r"delete\(\) keeps the claim if there is nothing to delete"):
        await check_state_store(lambda: store)


async def plan_of(call: Awaitable[object], store: SqlStore, explain: LiteralString = "EXPLAIN ") -> str:
    """How the database would run the statement of a call."""
    execute, plan = store._execute, list[Any]()

    async def execute_explained(statement: LiteralString, *arguments: object) -> list[Any]:
        plan.extend(await execute(explain + statement, *arguments))
        return await execute(statement, *arguments)

    with patch.object(store, "_execute", execute_explained):
        await call
    return str(plan)


@asynccontextmanager
async def postgres_store() -> AsyncGenerator[tuple[PostgresStore, psycopg.Connection[Any]]]:
    """An open store in a new database, and another connection to it."""
    database = new_database()
    with psycopg.connect(database, autocommit=True) as connection:
        store = PostgresStore(database)
        await store.open()
        yield store, connection
        await store.close()


@long_on_asyncio
async def test_commit_to_postgres_appends_its_command_to_the_outbox() -> None:
    claim = StateClaim("account", "ann", 1)
    command = StoredMessage("Order", "order-1", b"start", is_command=True)
    async with postgres_store() as (store, connection):
        await store.claim([claim])
        assert await store.commit([StateCommit(claim, 1, messages=(command,))]) == [True]
        rows = connection.execute("SELECT kind, id, message, channel FROM casty_outbox").fetchall()
    assert rows == [("Order", "order-1", b"start", 0)]


async def test_search_of_sqlite_does_not_read_future_timers() -> None:
    store = MemoryStore()
    assert "INDEX casty_message_timer_due (due<?)" in await plan_of(store.waiting(None, 10), store, "EXPLAIN QUERY PLAN ")


async def test_count_of_sqlite_reads_only_messages_that_are_set_aside() -> None:
    store = MemoryStore()
    assert "INDEX casty_message_set_aside" in await plan_of(store.count_set_aside(10), store, "EXPLAIN QUERY PLAN ")


async def test_sqlite_reads_only_failed_messages_to_count_them_and_to_find_held_ones() -> None:
    store = MemoryStore()
    assert "INDEX casty_message_channel" in await plan_of(store.waiting(None, 10), store, "EXPLAIN QUERY PLAN ")
    assert "INDEX casty_message_retrying" in await plan_of(store.retrying(0, 10), store, "EXPLAIN QUERY PLAN ")
    assert "USING INDEX" in await plan_of(store.count_retrying(10), store, "EXPLAIN QUERY PLAN ")


async def test_actor_with_many_stored_messages_does_not_read_them_all_in_one_query() -> None:
    store, claim = MemoryStore(), StateClaim("diary", "ann", 1)
    await store.claim([claim])
    await store.commit([StateCommit(claim, 0, 1, messages=(StoredMessage("diary", "bob", b""),) * 20_000)])
    steps = 0

    def count() -> None:
        nonlocal steps
        steps += 100

    store._database.connection.set_progress_handler(count, 100)
    assert len(await store.messages([("diary", "bob")], 100)) == 100
    assert steps < 20_000


def add_messages(connection: psycopg.Connection[Any], count: int, *, name: str = "", due_in_days: int = 0) -> None:
    """Store a message for each of many actors, and update the statistics of the planner. With a name, they are timers."""
    connection.execute(
        "INSERT INTO casty_message (kind, id, message, name, due) "
        "SELECT 'account', number::text, '', %s, now() + %s * interval '1 day' FROM generate_series(1, %s::int) number",
        (name, due_in_days, count),
    )
    connection.execute("ANALYZE")


@long_on_asyncio
async def test_search_of_postgres_does_not_read_future_timers() -> None:
    async with postgres_store() as (store, connection):
        add_messages(connection, 30_000, name="timer", due_in_days=1)
        assert "Index Cond: (due <= now())" in await plan_of(store.waiting(None, 10), store)


@long_on_asyncio
async def test_count_of_postgres_reads_only_messages_that_are_set_aside() -> None:
    async with postgres_store() as (store, connection):
        add_messages(connection, 3_000, name="timer")
        assert "casty_message_set_aside" in await plan_of(store.count_set_aside(10), store)


async def test_postgres_finds_held_messages_by_their_channel_also_if_it_plans_with_an_empty_table() -> None:
    async with postgres_store() as (store, connection):
        connection.execute("VACUUM ANALYZE")
        for call in (store.waiting(None, 10), store.messages([("account", "ann")], 10)):
            assert "Index Cond: (channel = m" in await plan_of(call, store)


@long_on_asyncio
async def test_search_of_postgres_does_not_read_previous_pages_again() -> None:
    """All messages of a commit are due at the same time."""
    async with postgres_store() as (store, connection):
        add_messages(connection, 30_000)
        last = (await store.waiting(None, 20_000))[-1]
        assert "Index Cond: (ROW(due, " in await plan_of(store.waiting(last, 10), store)


@long_on_asyncio
async def test_reader_of_a_tag_in_postgres_does_not_read_all_earlier_events() -> None:
    async with postgres_store() as (store, connection):
        connection.execute(
            "INSERT INTO casty_event (position, kind, id, revision, at, event) "
            "SELECT number, 'ledger', 'ann', number, 0, repeat('x', 100)::bytea FROM generate_series(1, 30000) number"
        )
        connection.execute("INSERT INTO casty_tag SELECT 'money', position FROM casty_event")
        connection.execute("ANALYZE")
        assert [event.position for event in await store.events("money", 29_990, 2)] == [29_991, 29_992]
        rows = await store._execute("SELECT name FROM pg_prepared_statements WHERE statement LIKE ?", "%.casty_tag %")
        name: LiteralString = rows[0][0]
        plan = await store._execute(f"EXPLAIN EXECUTE {name}('money', 29990, 2)")
        assert "Merge Join" not in str(plan)
        assert "using casty_tag_pkey" in str(plan)  # a scan of another index would also read the other tags


@long_on_asyncio
async def test_commit_in_postgres_replaces_an_index_entry_that_it_has_waited_for() -> None:
    claim = StateClaim("order", "1", 1)
    async with postgres_store() as (store, connection):
        await store.claim([claim])
        async with anyio.create_task_group() as nursery:
            with connection.transaction():  # as `extend_index` of another node
                connection.execute("UPDATE casty_entity SET index_fields = 'status'")
                connection.execute("INSERT INTO casty_index VALUES ('order', '1', %s, %s)", entries("order", "1", OPEN)[0])
                nursery.start_soon(store.commit, [StateCommit(claim, 1, 1, b"1", 1, index=(("status", b"paid"),))])
                while not connection.execute("SELECT FROM pg_locks WHERE NOT granted").fetchall():
                    await anyio.lowlevel.checkpoint()
        assert await store.find(StateQuery("order", OPEN)) == StatePage()
        assert await store.find(StateQuery("order", (("status", b"paid"),))) == StatePage((("1", b"1"),))


@long_on_asyncio
@pytest.mark.parametrize("earlier_events", [0, 1])
async def test_deletion_in_postgres_includes_a_commit_that_it_has_waited_for(earlier_events: int) -> None:
    claim = StateClaim("ledger", "ann", 1)
    async with postgres_store() as (store, connection):
        await store.claim([claim])
        if earlier_events:
            await store.commit([StateCommit(claim, 1, 1, events=(b"1",), tags=(("money",),))])
        async with anyio.create_task_group() as nursery:
            with connection.transaction():
                connection.execute("UPDATE casty_entity SET revision = revision + 1, last_commit = 2")
                connection.execute("INSERT INTO casty_event SELECT 1, kind, id, revision, 0, '' FROM casty_entity")
                connection.execute("INSERT INTO casty_tag VALUES ('money', 1)")
                connection.execute(
                    "INSERT INTO casty_message (kind, id, message, name, due) VALUES ('ledger', 'ann', '', 't', now())"
                )
                nursery.start_soon(store.delete, "ledger", "ann")
                while not connection.execute("SELECT FROM pg_locks WHERE NOT granted").fetchall():
                    await anyio.lowlevel.checkpoint()
        assert await store.replay("ledger", "ann", 0, 10) == []
        for table in ("tag", "message"):
            assert connection.execute(f"SELECT * FROM casty_{table}").fetchall() == []


async def test_postgres_does_not_compile_the_statements_of_a_store() -> None:
    """It would take a second for each commit with events."""
    async with postgres_store() as (store, _):
        assert await store._execute("SHOW jit") == [("off",)]


@long_on_asyncio
async def test_deletion_in_postgres_does_not_read_the_tags_of_other_events() -> None:
    async with postgres_store() as (store, connection):
        connection.execute("INSERT INTO casty_tag SELECT 'money', number FROM generate_series(1, 30000) number")
        connection.execute("ANALYZE")
        explain = "EXPLAIN" + DELETE.partition(";")[2]
        plan = await store._execute_script(explain, kind="ledger", id="ann")
        assert "casty_tag_position" in str(plan)


async def test_remembered_ids_are_read_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Between two pages, the store serves other calls."""
    monkeypatch.setattr(sql_store, "MAX_IDS", 10)
    store, claim = MemoryStore(), StateClaim("cart/running", "0/1", 1)
    execute, pages = store._execute, list[int]()

    async def count(statement: LiteralString, *arguments: object) -> list[Any]:
        rows = await execute(statement, *arguments)
        pages.append(len(rows))
        return rows

    await store.claim([claim])
    await store.commit([StateCommit(claim, 0, started=tuple(f"cart-{number}" for number in range(25)))])
    with patch.object(store, "_execute", count):
        [found] = await store.running("cart/running", [0], 1)
    assert len(set(found)) == 25
    assert pages == [10, 10, 5]


async def test_page_of_actors_of_a_type_does_not_read_the_previous_pages() -> None:
    store = MemoryStore()
    plan = await plan_of(store.states("ledger", ("ledger", "ann"), 10), store, "EXPLAIN QUERY PLAN ")
    assert "PRIMARY KEY (kind=? AND id>?)" in plan


async def test_postgres_lists_actors_in_the_order_of_their_key() -> None:
    """Otherwise, each page of a long list would read all actors."""
    async with postgres_store() as (store, _):
        assert "Sort" not in await plan_of(store.states(None, ("ledger", "ann"), 10), store)
        assert "Filter: ((revision > origin)" in await plan_of(store.states("ledger", ("", ""), 10), store)


async def test_reader_finds_new_events_after_postgres_has_lost_the_last_ones() -> None:
    """A replica without the last commits has taken over. Behind a pooler, the node does not even connect again."""
    claim = StateClaim("ledger", "ann", 1)
    async with postgres_store() as (store, connection):
        await store.claim([claim])
        await store.commit([StateCommit(claim, 3, 1, events=(b"1", b"2", b"3"), tags=((), (), ()))])
        last = (await store.events(None, 0, 10))[-1].position
        connection.execute("DELETE FROM casty_event WHERE revision = 3")
        connection.execute("SELECT setval('casty_event_position', %s)", (last - 1,))
        await store.commit([StateCommit(claim, 3, 2, events=(b"new",), tags=((),))])
        assert [event.event for event in await store.events(None, last, 10)] == [b"new"]


@long_on_asyncio
async def test_reader_finds_new_events_after_a_backup_of_postgres_was_restored() -> None:
    """Nodes have connected several times since the backup."""
    claim = StateClaim("ledger", "ann", 1)
    async with postgres_store() as (store, connection):
        [(head,)] = connection.execute("SELECT last_value FROM casty_event_position")
        for _ in range(3):
            await store.open()
        await store.claim([claim])
        await store.commit([StateCommit(claim, 1, 1, events=(b"lost",), tags=((),))])
        last = (await store.events(None, 0, 10))[-1].position
        connection.execute("DELETE FROM casty_event")
        connection.execute("SELECT setval('casty_event_position', %s)", (head,))
        await store.open()
        await store.commit([StateCommit(claim, 1, 2, events=(b"new",), tags=((),))])
        assert [event.event for event in await store.events(None, last, 10)] == [b"new"]


async def test_postgres_takes_commits_while_all_tables_are_published() -> None:
    """Upgrades by logical replication, and tools that follow changes, start with such a publication."""
    claim = StateClaim("ledger", "ann", 1)
    async with postgres_store() as (store, connection):
        connection.execute("CREATE PUBLICATION everything FOR ALL TABLES")
        await store.claim([claim])
        assert await store.commit([StateCommit(claim, 1, 1, events=(b"1",), tags=(("money",),))]) == [True]


@long_on_asyncio
async def test_postgres_deletes_many_old_replies_in_several_statements() -> None:
    """One statement for millions of replies would exceed its time limit, and be repeated forever."""
    async with postgres_store() as (store, connection):
        connection.execute("INSERT INTO casty_reply SELECT number::text, '', 0 FROM generate_series(1, 25000) number")
        execute, deleted = store._execute, list[int]()

        async def execute_counted(statement: LiteralString, *arguments: object) -> list[Any]:
            rows = await execute(statement, *arguments)
            deleted.append(rows[0][0])
            return rows

        with patch.object(store, "_execute", execute_counted):
            await store.forget_replies(-1)
        assert deleted == [10_000, 10_000, 5_000, 0]  # the last statement postpones the replies that runs keep


@long_on_asyncio
async def test_node_connects_to_postgres_while_others_commit() -> None:
    database = new_database()
    stores = [PostgresStore(database) for _ in range(2)]
    identity = await stores[0].open()
    with psycopg.connect(database) as connection:
        connection.execute("LOCK TABLE casty_message IN ROW EXCLUSIVE MODE")
        with anyio.fail_after(5):
            assert await stores[1].open() == identity
    for store in stores:
        await store.close()


@long_on_asyncio
async def test_postgres_store_does_not_wait_long_for_a_locked_row() -> None:
    """Other actors of the node wait, too. Somebody may have left a transaction open."""
    claim = StateClaim("ledger", "ann", 1)
    async with postgres_store() as (store, connection):
        await store.claim([claim])
        with connection.transaction():
            connection.execute("SELECT FROM casty_entity FOR UPDATE")
            with pytest.raises(psycopg.errors.LockNotAvailable):
                await store.commit([StateCommit(claim, 1, 1)])


async def test_postgres_store_does_not_create_its_tables_again() -> None:
    """Otherwise, somebody who restores a backup could not create them."""
    async with postgres_store() as (store, connection):
        connection.execute(
            "DROP TABLE casty_writer, casty_cluster, casty_member, casty_store, casty_entity, casty_event, casty_tag, "
            "casty_message, casty_reply, casty_age, casty_running, casty_head, casty_removed, casty_deletion, "
            "casty_outbox, casty_erasure, casty_index, casty_run, casty_journal, casty_run_event, "
            "casty_waiter, casty_queue, "
            "casty_worker"
        )
        with pytest.raises(StoreLayoutError, match="tables are missing or empty"):
            await store.open()
        assert connection.execute("SELECT FROM pg_tables WHERE schemaname = 'casty_trio'").rowcount == 0


async def test_postgres_store_can_be_used_after_its_tables_were_emptied() -> None:
    claim = StateClaim("ledger", "ann", 1)
    commit = StateCommit(claim, 1, 1, events=(b"1",), tags=((),))
    async with postgres_store() as (store, connection):
        connection.execute(
            "TRUNCATE casty_store, casty_entity, casty_event, casty_tag, casty_index, "
            "casty_message, casty_reply, casty_age, casty_running, casty_head, casty_removed, casty_deletion, casty_erasure"
        )
        await store.claim([claim])
        with pytest.raises(psycopg.errors.NotNullViolation):  # the event would be lost
            await store.commit([commit])
        with pytest.raises(StoreLayoutError, match="tables are missing or empty"):
            await store.open()
        await store.close()
        await store.open()
        assert await store.commit([commit]) == [True]
        assert len(await store.events(None, 0, 10)) == 1


def test_timer_in_a_memory_store_keeps_its_delay_in_the_next_event_loop(loop_name: str) -> None:
    store, claim = MemoryStore(), StateClaim("", "reminder", 1)

    async def set_timer() -> None:
        await anyio.sleep(1_000)
        await store.claim([claim])
        timer = StoredMessage("", "reminder", b"", "timer", 60)
        await store.commit([StateCommit(claim, 0, 1, messages=(timer,))])

    async def read_delay() -> float:
        [timer] = await store.messages([("", "reminder")], 10)
        return timer.delay

    run(set_timer, loop_name)
    assert run(read_delay, loop_name) == 60


async def test_sqlite_store_waits_for_its_file_lock(tmp_path: Path) -> None:
    fcntl = pytest.importorskip("fcntl")
    store, path = SqliteStore(tmp_path / "state.db"), tmp_path / "state.db-lock"
    await store.open()
    finished = anyio.Event()

    async def take() -> None:
        await store.claim([StateClaim("cart", "ann", 1)])
        finished.set()

    async with anyio.create_task_group() as nursery:
        with path.open("ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # as another process would do
            nursery.start_soon(take)
            await anyio.sleep(0.2)
            assert not finished.is_set()
        with anyio.fail_after(5):
            await finished.wait()
    await store.close()


def sqlite_permissions(folder: Path) -> dict[str, int]:
    """Open the database in a folder, and return the permissions of all files there."""
    pytest.importorskip("fcntl")
    with closing(Database(str(folder / "state.db"), time.time)) as database:
        database.create_tables()
        return {path.name: stat.S_IMODE(path.stat().st_mode) for path in folder.iterdir()}


def test_new_sqlite_files_are_for_their_owner_alone(tmp_path: Path) -> None:
    files = ("state.db", "state.db-lock", "state.db-shm", "state.db-wal")
    assert sqlite_permissions(tmp_path) == dict.fromkeys(files, 0o600)


def test_sqlite_files_get_the_permissions_of_an_existing_database(tmp_path: Path) -> None:
    (tmp_path / "state.db").touch(0o640)
    assert set(sqlite_permissions(tmp_path).values()) == {0o640}


async def test_cancelled_caller_starts_no_database_call(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "state.db")
    await store.open()
    with anyio.CancelScope() as scope:
        scope.cancel()
        await store.states(None, ("", ""), 10)
    assert scope.cancelled_caught
    await store.close()


def committing(**change: Any) -> Callable[[PostgresStore, list[StateClaim]], Awaitable[object]]:
    return lambda store, claims: store.commit([StateCommit(claim, 1, **change) for claim in claims])


def commit_replies(store: PostgresStore, claims: list[StateClaim]) -> Awaitable[object]:
    return store.commit([StateCommit(claim, 1, replies=(StoredReply(f"ask {next(ASKS)}", b""),)) for claim in claims])


ASKS = count()
OPEN = (("status", b"open"),)

CALLS: dict[str, Callable[[PostgresStore, list[StateClaim]], Awaitable[object]]] = {
    "state": committing(state=b"", state_revision=1),
    "reply": commit_replies,
    "handled": committing(handled=(1,)),
    "failed": committing(failed=(FailedMessage(1, 1.0),)),
    "cancelled": committing(cancelled=("timer",)),
    "stopped": committing(stopped=("ann",)),
    "index": committing(state=b"1", state_revision=0, index=OPEN),
    "find": lambda store, claims: store.find(StateQuery("account", OPEN, limit=5)),
    "find by prefix": lambda store, claims: store.find(StateQuery("account", prefix="1", limit=5)),
    "unindexed": lambda store, claims: store.unindexed("account", ["status"], "", 5),
    "extend_index": lambda store, claims: store.extend_index("account", [(UnindexedState("7", 0, (), b""), OPEN)]),
    "claim": PostgresStore.claim,
    "messages": lambda store, claims: store.messages([(claim.kind, claim.entity_id) for claim in claims], 10),
    "take_messages": lambda store, claims: store.take_messages("account", "ann", 10),
    "waiting": lambda store, claims: store.waiting(None, 10),
}

MANY_ROWS = """
INSERT INTO casty_entity SELECT 'account', n::text, 0, 0, 0, 1 FROM generate_series(1, 3000) n;
UPDATE casty_entity SET state = '', index_fields = '' WHERE id < 'a';
INSERT INTO casty_index SELECT kind, id, 'status', {term} || id::bytea FROM casty_entity WHERE id < 'a';
INSERT INTO casty_running SELECT 'account', n::text, n FROM generate_series(1, 3000) n;
INSERT INTO casty_reply (ask, reply, at) SELECT n::text, '', 0 FROM generate_series(1, 3000) n;
INSERT INTO casty_message (kind, id, message, name, due)
SELECT 'account', n::text, '', 'timer', now() + n % 2 * interval '1 day' FROM generate_series(1, 3000) n;
"""

READ_ROWS = "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_xact_user_tables"


@pytest.mark.long
@pytest.mark.parametrize("names", [["ann"], ["ann", "bob"]], ids=["one actor", "batch"])
@pytest.mark.parametrize("call", CALLS)
async def test_postgres_reads_few_rows_of_tables_that_were_empty_before(call: str, names: list[str]) -> None:
    """The server keeps the plan that it has made for the empty tables."""
    claims = [StateClaim("account", name, 1) for name in names]
    async with postgres_store() as (store, connection):
        connection.execute("VACUUM ANALYZE")
        await store.claim(claims)
        await CALLS[call](store, claims)
        connection.execute(SQL(MANY_ROWS).format(term=entries("account", "", OPEN)[0][1]))
        await store._connection.run(
            lambda own: own.driver.execute("BEGIN")
        )  # the server resets the counters after a transaction
        [(before,)] = await store._execute(READ_ROWS)
        await CALLS[call](store, claims)
        [(after,)] = await store._execute(READ_ROWS)
    assert after - before < 50
