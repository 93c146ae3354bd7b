"""`first_time` and `prune_calls`, with each library on a real database."""

import asyncio
import sqlite3
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import psycopg
import pytest

from casty_trio._base.errors import StoreLayoutError
from casty_trio.errors import SettingsError, UsageError
from casty_trio.sql import first_time, first_time_sync, prune_calls, prune_calls_sync
from tests.sql.sessions import KINDS, Transaction, new_database, query, transaction
from tests.stores import postgres

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def loop_name() -> str:
    return "asyncio"  # the async libraries need it


async def is_first(opened: Transaction, call_id: str = "a") -> bool:
    return await opened.call(first_time_sync, first_time, call_id)


async def attempt(kind: str, database: str, call_id: str = "a", *, commit: bool = True) -> bool:
    async with transaction(kind, database, commit=commit) as opened:
        result = await is_first(opened, call_id)
        await opened.run(lambda driver: driver.fetch("SELECT 1"))  # the transaction is not aborted
    return result


async def wait_until_blocked(database: str) -> None:
    waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with anyio.fail_after(20):
        while not query(database, waiting):  # noqa: ASYNC110 - the server reports nothing
            await anyio.sleep(0.01)


@pytest.mark.parametrize("kind", KINDS)
async def test_call_is_first_until_an_attempt_has_committed(kind: str, tmp_path: Path) -> None:
    """J11."""
    database = new_database(kind, tmp_path)
    assert [await attempt(kind, database, commit=commit) for commit in (False, True, True)] == [True, True, False]
    assert [await attempt(kind, database, "b", commit=commit) for commit in (False, True)] == [True, True]


@pytest.mark.parametrize("kind", KINDS)
async def test_session_without_a_transaction_is_refused(kind: str, tmp_path: Path) -> None:
    """J11."""
    async with transaction(kind, new_database(kind, tmp_path), autocommit=True) as opened:
        with pytest.raises(UsageError, match="first_time needs an open transaction"):
            await is_first(opened)


@pytest.mark.parametrize("kind", KINDS)
async def test_pruning_deletes_only_old_calls(kind: str, tmp_path: Path) -> None:
    database = new_database(kind, tmp_path)
    await attempt(kind, database, "new")
    query(database, "INSERT INTO casty_first_time VALUES ('old', '2020-01-01 00:00:00')")
    async with transaction(kind, database) as opened:
        assert await opened.call(prune_calls_sync, prune_calls, older_than=timedelta(minutes=10)) == 1
    assert query(database, "SELECT call_id FROM casty_first_time") == [("new",)]


@pytest.mark.parametrize("commit", [True, False])
@pytest.mark.parametrize("has_table", [True, False])
@pytest.mark.parametrize("kind", ["django postgresql", "asyncpg postgresql"])
async def test_concurrent_attempt_waits_for_the_open_one(kind: str, has_table: bool, commit: bool) -> None:
    """J11."""
    database = postgres.new_database()
    await attempt(kind, database, "earlier", commit=has_table)
    async with transaction(kind, database, commit=commit) as opened:
        assert await is_first(opened)
        second = asyncio.create_task(attempt(kind, database))
        await wait_until_blocked(database)
    assert await second is not commit


@pytest.mark.parametrize("has_table", [True, False])
@pytest.mark.parametrize("kind", ["django sqlite", "AsyncSession sqlite+aiosqlite"])
async def test_one_of_many_concurrent_attempts_is_first_on_sqlite(kind: str, has_table: bool, tmp_path: Path) -> None:
    database = new_database(kind, tmp_path)
    query(database, "PRAGMA journal_mode = WAL")
    await attempt(kind, database, "earlier", commit=has_table)
    assert sorted(await asyncio.gather(*(attempt(kind, database) for _ in range(6)))) == [False] * 5 + [True]


@pytest.mark.parametrize("has_table", [True, False])
@pytest.mark.parametrize("level", ["repeatable read", "serializable"])
async def test_attempt_with_an_old_snapshot_fails_and_the_next_is_not_first(level: str, has_table: bool) -> None:
    kind, database = "psycopg postgresql", postgres.new_database()
    query(
        database,
        f"ALTER DATABASE {query(database, 'SELECT current_database()')[0][0]} SET default_transaction_isolation = '{level}'",
    )
    await attempt(kind, database, "earlier", commit=has_table)
    async with transaction(kind, database) as opened:
        assert await is_first(opened)
        second = asyncio.create_task(attempt(kind, database))
        await wait_until_blocked(database)
    with pytest.raises(psycopg.errors.SerializationFailure):
        await second
    assert not await attempt(kind, database)


def test_role_that_may_not_create_the_table_gets_the_statement_and_needs_only_insert() -> None:
    database = postgres.new_database()
    query(database, "CREATE ROLE first_time_user; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    with psycopg.connect(database, options="-c role=first_time_user") as connection:
        with pytest.raises(StoreLayoutError, match="let an administrator run") as raised:
            first_time_sync(connection, "a")
        query(database, str(raised.value).split("`")[1])
        query(database, "GRANT USAGE ON SCHEMA casty_calls TO first_time_user")
        query(database, "GRANT INSERT ON casty_first_time TO first_time_user")
        connection.commit()
        assert [first_time_sync(connection, "a") for _ in range(2)] == [True, False]


def test_async_form_refuses_a_sync_session_without_an_await() -> None:
    with closing(sqlite3.connect(":memory:")) as connection, pytest.raises(SettingsError, match="is synchronous"):
        bool(first_time(connection, "a"))


@pytest.mark.parametrize("value", ["", None, 30, "a\0", "a" * 1001, timedelta(0)], ids=lambda value: repr(value)[:10])
def test_bad_arguments_are_refused(value: Any) -> None:
    with closing(sqlite3.connect(":memory:")) as connection:
        with pytest.raises(SettingsError, match="call_id"):
            first_time_sync(connection, value)
        with pytest.raises(SettingsError, match="older_than"):
            prune_calls_sync(connection, older_than=value)
