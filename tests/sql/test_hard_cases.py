"""Situations in which work that starts from a transaction is known to be lost, doubled or stuck."""

import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest
import sqlalchemy
from sqlalchemy.orm import Session

from casty_trio import Workflow, step
from casty_trio.errors import StoreUnavailableError
from casty_trio.sql import Outbox, _outbox_table as outbox_table, first_time_sync
from casty_trio.stores import PostgresStore
from casty_trio.testing import TestSystem
from tests.sql.sessions import new_database, query, url
from tests.stores import postgres

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def loop_name() -> str:
    """The sessions here are synchronous."""
    return "trio"


class Echo(Workflow[list[str], list[str]]):
    async def run(self, lines: list[str]) -> list[str]:
        return lines


@pytest.fixture
async def system() -> AsyncIterator[TestSystem]:
    async with TestSystem() as system:
        system.serve(Echo)
        yield system


def waiting_ids(database: str) -> list[str]:
    return [each for (each,) in query(database, "SELECT id FROM casty_outbox ORDER BY position")]


@pytest.mark.servers
def test_first_row_does_not_wait_for_ever_for_a_pool_that_its_own_transaction_fills(monkeypatch: pytest.MonkeyPatch) -> None:
    PostgresStore(database := postgres.new_database()).migrate()
    with postgres.pgbouncer(database, size=1) as pooled:
        outbox = Outbox(pooled)
        with monkeypatch.context() as patch, psycopg.connect(pooled) as connection:
            patch.setattr(outbox_table, "MAX_WAIT", 0.2)
            with pytest.raises(StoreUnavailableError, match="PgBouncer"):
                outbox.start_sync(connection, Echo, "refused", [])
        table = outbox._table
        assert isinstance(table, outbox_table.PostgresOutbox)
        postgres._wait_until(lambda: table._place)  # the end of the transaction has freed the pool
        with psycopg.connect(pooled) as connection:
            outbox.start_sync(connection, Echo, "repeated", [])
    assert waiting_ids(database) == ["repeated"]


@pytest.mark.servers
def test_outbox_with_a_direct_connection_accepts_a_session_from_a_full_pool() -> None:
    outbox = Outbox(database := postgres.new_database())
    with postgres.pgbouncer(database, size=1) as pooled, psycopg.connect(pooled) as connection:
        outbox.start_sync(connection, Echo, "1", [])
    assert waiting_ids(database) == ["1"]


@pytest.mark.parametrize("kind", ["Session postgresql+psycopg", "Session sqlite"])
def test_released_savepoint_is_rolled_back_with_its_transaction(kind: str, tmp_path: Path) -> None:
    """J10. On SQLite, this needs the listener that the documentation shows."""
    outbox = Outbox(database := new_database(kind, tmp_path))
    engine = sqlalchemy.create_engine(url(kind, database), poolclass=sqlalchemy.NullPool)
    if "sqlite" in kind:
        sqlalchemy.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN IMMEDIATE"))
    with Session(engine) as session:
        with session.begin_nested():
            outbox.start_sync(session, Echo, "rolled back", [])
        session.rollback()
        outbox.start_sync(session, Echo, "committed", [])
        session.commit()
    assert waiting_ids(database) == ["committed"]


async def test_argument_arrives_as_it_was_at_the_call_whatever_its_characters(system: TestSystem) -> None:
    system.attach_outbox(outbox := Outbox(database := postgres.new_database()))
    lines = ["a\0b", "100 %s :name ?"]
    with psycopg.connect(database) as connection:
        outbox.start_sync(connection, Echo, "ü%s:name", lines)
        lines.clear()
    assert await system.workflow(Echo, "ü%s:name").result() == ["a\0b", "100 %s :name ?"]


def test_outbox_outlives_a_test_that_drops_all_tables() -> None:
    outbox = Outbox(database := postgres.new_database())
    with psycopg.connect(database) as connection:
        outbox.start_sync(connection, Echo, "dropped", [])
        connection.execute("DROP SCHEMA casty_trio CASCADE")
        connection.commit()
        outbox.start_sync(connection, Echo, "kept", [])
    assert waiting_ids(database) == ["kept"]


async def test_each_call_of_a_step_is_first_also_in_a_run_that_reuses_an_id(system: TestSystem, tmp_path: Path) -> None:
    """J11."""

    class Billing(Workflow[None, list[bool]]):
        @step
        async def write(self) -> bool:
            with closing(sqlite3.connect(tmp_path / "app.db")) as connection, connection:
                return first_time_sync(connection, self.ctx.call_id)

        async def run(self, argument: None) -> list[bool]:
            return [await self.write(), await self.write()]

    system.serve(Billing)
    for _ in range(2):
        await system.workflow(Billing, "17").start(reuse_id=True)
        assert await system.workflow(Billing, "17").result() == [True, True]
