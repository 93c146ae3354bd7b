"""Statements on the sessions of all supported libraries."""

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from casty_trio.errors import SettingsError
from casty_trio.sql._drivers import async_driver, run_to_end, sync_driver
from tests.sql.sessions import KINDS, new_database, query, transaction
from tests.stores import postgres

pytestmark = pytest.mark.anyio
INSERT = "INSERT INTO note VALUES (:number, :words || '%', :data), (:number + 1, NULL, NULL)"


@pytest.fixture(scope="module")
def loop_name() -> str:
    return "asyncio"  # the async libraries need it


def database_with_notes(kind: str, folder: Path) -> str:
    database = new_database(kind, folder)
    query(database, "CREATE TABLE note (number bigint, words text, data bytea)")
    return database


@pytest.mark.parametrize("kind", KINDS)
async def test_statement_runs_in_the_transaction_of_the_session(kind: str, tmp_path: Path) -> None:
    database = database_with_notes(kind, tmp_path)
    async with transaction(kind, database, commit=False) as opened:
        assert await opened.run(lambda driver: driver.in_transaction())
        assert await opened.execute(INSERT, number=1, words=":a ?", data=b"\0\xff") == 2
        [row] = await opened.run(lambda driver: driver.fetch("SELECT * FROM note WHERE number = :n", n=1))
        assert (type(row), *row[:2], bytes(row[2])) == (tuple, 1, ":a ?%", b"\0\xff")
    assert query(database, "SELECT * FROM note") == []


@pytest.mark.parametrize("kind", KINDS)
async def test_session_in_autocommit_mode_has_no_transaction(kind: str, tmp_path: Path) -> None:
    database = database_with_notes(kind, tmp_path)
    async with transaction(kind, database, autocommit=True) as opened:
        assert not await opened.run(lambda driver: driver.in_transaction())
        await opened.execute(INSERT, number=1, words="", data=None)
        assert query(database, "SELECT count(*) FROM note") == [(2,)]


def test_explicit_transaction_counts_in_autocommit_mode() -> None:
    with psycopg.connect(postgres.new_database(), autocommit=True) as connection, connection.transaction():
        assert run_to_end(sync_driver(connection).in_transaction())
    engine = sqlalchemy.create_engine("sqlite://", connect_args={"isolation_level": None}, poolclass=sqlalchemy.NullPool)
    sqlalchemy.event.listen(engine, "begin", lambda each: each.exec_driver_sql("BEGIN"))
    with engine.connect() as opened:
        assert run_to_end(sync_driver(opened).in_transaction())


def test_scoped_session_stands_for_its_current_session() -> None:
    scoped = scoped_session(sessionmaker(sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)))
    with closing(scoped):
        driver = sync_driver(scoped)
        assert (driver.dialect, run_to_end(driver.fetch("SELECT 1")), scoped().in_transaction()) == ("sqlite", [(1,)], True)


async def test_engines_and_pools_are_refused() -> None:
    engines = [sqlalchemy.create_engine("sqlite://"), create_async_engine("sqlite+aiosqlite://")]
    sources: list[Any] = [*engines, sessionmaker(), async_sessionmaker(), asyncpg.create_pool()]
    for source in sources:
        for find in (sync_driver, async_driver):
            with pytest.raises(SettingsError, match="has no transaction of its own"):
                find(source)


def test_session_of_the_other_form_is_refused() -> None:
    with pytest.raises(SettingsError, match="the AsyncSession of sqlalchemy is asynchronous"):
        sync_driver(AsyncSession(create_async_engine("sqlite+aiosqlite://")))
    with closing(sqlite3.connect(":memory:")) as connection, pytest.raises(SettingsError, match="sqlite3 is synchronous"):
        async_driver(connection)


def test_other_objects_are_refused() -> None:
    with pytest.raises(SettingsError, match=r"session must be a Session or .*, not str"):
        sync_driver("app.db")
    with pytest.raises(SettingsError, match="has no default database"):
        sync_driver(Session())
    with pytest.raises(SettingsError, match="connected to mysql, but only"):
        sync_driver(Session(sqlalchemy.create_mock_engine("mysql://", print)))  # type: ignore[arg-type] # it has a dialect


def test_no_database_library_is_imported() -> None:
    program = "import sys, casty_trio.sql; assert not {'sqlalchemy', 'django', 'psycopg', 'asyncpg'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
