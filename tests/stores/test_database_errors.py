"""Errors of real databases: only those about the data are refusals, and all others let the actors wait (D4, D5)."""

import sqlite3
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random
from typing import Any, LiteralString

import anyio
import psycopg
import pytest

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors
from casty_trio._stores.records import StateClaim, StateCommit, StoredMessage
from casty_trio._wire.serialization.stored.state_codec import encode
from casty_trio.events import DeadLetter, StoreUnavailable
from casty_trio.stores import PostgresStore, SqliteStore, StateStore
from tests.helpers.event_loops import long_on_asyncio
from tests.stores.postgres import new_database, postgres_server, query

pytestmark = [pytest.mark.anyio, long_on_asyncio]

CLAIM = StateClaim("", "diary", 1)


async def is_refused(store: StateStore, state: bytes = b"1") -> bool:
    """Whether the error of a commit is a refusal."""
    with pytest.raises((sqlite3.Error, psycopg.Error)) as caught:
        await store.commit([StateCommit(CLAIM, 1, 1, state, 1)])
    return store.is_refusal(caught.value)


RAISE: LiteralString = """
CREATE OR REPLACE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE USING ERRCODE = TG_ARGV[0]; END $$;
CREATE OR REPLACE TRIGGER fail BEFORE UPDATE ON casty_entity FOR EACH ROW EXECUTE FUNCTION fail(%s)
"""

CONDITIONS = {
    "lock_not_available": False,
    "deadlock_detected": False,
    "serialization_failure": False,
    "query_canceled": False,
    "disk_full": False,
    "out_of_memory": False,
    "read_only_sql_transaction": False,
    "insufficient_privilege": False,
    "connection_failure": False,
    "admin_shutdown": False,
    "io_error": False,
    "internal_error": False,
    "check_violation": True,
    "untranslatable_character": True,
    "program_limit_exceeded": True,
    "raise_exception": True,
    "data_corrupted": True,
}


async def test_only_errors_of_postgres_about_data_are_refusals() -> None:
    database, found = new_database(), dict[str, bool]()
    store = PostgresStore(database)
    await store.open()
    await store.claim([CLAIM])
    with psycopg.connect(database, autocommit=True) as connection:
        for condition in CONDITIONS:
            psycopg.ClientCursor(connection).execute(RAISE, (condition,))
            await store.open()
            found[condition] = await is_refused(store)
    await store.close()
    assert found == CONDITIONS


@pytest.mark.parametrize(
    "statement",
    [
        "ALTER SEQUENCE casty_event_position MAXVALUE 2",
        "SELECT setval('casty_message_position_seq', 9223372036854775807)",
        "INSERT INTO casty_message (position, kind, id, message, name, due) VALUES (1, '', 'other', '', '', now())",
        "DELETE FROM casty_head",
    ],
    ids=["sequence too short", "sequence used up", "sequence behind its table", "no head"],
)
async def test_position_that_postgres_cannot_generate_is_no_refusal(statement: str) -> None:
    database = new_database()
    store = PostgresStore(database)
    await store.open()
    await store.claim([CLAIM])
    query(database, statement)
    with pytest.raises((psycopg.DataError, psycopg.IntegrityError)) as caught:
        await store.commit([StateCommit(CLAIM, 0, 1, events=(b"1",), tags=((),), messages=(StoredMessage("", "a", b"1"),))])
    await store.close()
    assert not store.is_refusal(caught.value)


async def test_value_that_is_too_large_for_an_index_of_postgres_is_a_refusal() -> None:
    """It has the same code as the stop before a wraparound."""
    database = new_database()
    store = PostgresStore(database)
    await store.open()
    await store.claim([CLAIM])
    query(database, "CREATE INDEX ON casty_entity (state)")
    assert await is_refused(store, Random(1).randbytes(10_000))
    await store.close()


async def test_value_that_is_too_large_for_the_notification_of_a_trigger_is_a_refusal() -> None:
    """The same source file of PostgreSQL reports a full queue of notifications."""
    database = new_database()
    store = PostgresStore(database)
    await store.open()
    await store.claim([CLAIM])
    query(
        database,
        "CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS "
        "$$ BEGIN PERFORM pg_notify('changes', row_to_json(NEW)::text); RETURN NEW; END $$; "
        "CREATE TRIGGER announce AFTER UPDATE ON casty_entity FOR EACH ROW EXECUTE FUNCTION announce()",
    )
    assert await is_refused(store, bytes(10_000))
    await store.close()


async def test_lost_connection_to_postgres_is_no_refusal() -> None:
    database = new_database()
    store = PostgresStore(database)
    await store.open()
    await store.claim([CLAIM])
    await store.commit([StateCommit(CLAIM, 1, 1, b"1", 1)])
    others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
    query(database, f"SELECT pg_terminate_backend(pid, 30000) {others}")
    assert [await is_refused(store), await is_refused(store)] == [False, False]
    await store.close()


@pytest.mark.parametrize(
    ("statement", "is_refusal"),
    [
        ("PRAGMA max_page_count = 1", False),
        ("PRAGMA query_only = ON", False),
        ("DROP TABLE casty_entity", False),
        ("CREATE TRIGGER fail BEFORE UPDATE ON casty_entity BEGIN SELECT raise(ABORT, 'no'); END", True),
        ("CREATE TRIGGER fail BEFORE UPDATE ON casty_entity BEGIN SELECT zeroblob(2e9); END", True),
    ],
    ids=["full", "read-only", "no table", "trigger", "too large"],
)
async def test_only_errors_of_sqlite_about_data_are_refusals(tmp_path: Path, statement: str, *, is_refusal: bool) -> None:
    store = SqliteStore(tmp_path / "state.db")
    await store.open()
    await store.claim([CLAIM])
    await store._run(lambda database: database.connection.execute(statement).fetchall())
    assert await is_refused(store, bytes(100_000)) == is_refusal
    await store.close()


async def test_schema_that_sqlite_cannot_read_is_no_refusal(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "state.db")
    await store.open()
    await store.claim([CLAIM])
    with closing(sqlite3.connect(tmp_path / "state.db")) as application:
        application.executescript(
            "CREATE TABLE orders (id); PRAGMA writable_schema = ON; "
            "UPDATE sqlite_master SET sql = sql || ' WITH SYNTAX OF TOMORROW' WHERE name = 'orders'"
        )
    assert not await is_refused(store)
    await store.close()


async def test_damaged_table_of_sequences_in_sqlite_is_no_refusal(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "state.db")
    await store.open()
    await store.claim([CLAIM])
    with closing(sqlite3.connect(tmp_path / "state.db")) as application:
        application.executescript(
            "CREATE TABLE orders (id); PRAGMA writable_schema = ON; "
            "UPDATE sqlite_master SET sql = 'CREATE TABLE sqlite_sequence(name)' WHERE name = 'sqlite_sequence'"
        )
    with pytest.raises(sqlite3.DatabaseError) as caught:
        await store.commit([StateCommit(CLAIM, 0, 1, events=(b"1",), tags=((),))])
    await store.close()
    assert (caught.value.sqlite_errorname, store.is_refusal(caught.value)) == ("SQLITE_CORRUPT_SEQUENCE", False)


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_text_that_cannot_be_encoded_is_a_refusal(kind: str, tmp_path: Path) -> None:
    store = PostgresStore(new_database()) if kind == "postgres" else SqliteStore(tmp_path / "state.db")
    await store.open()
    with pytest.raises(UnicodeError) as caught:
        await store.claim([StateClaim("", "\ud800", 1)])
    await store.close()
    assert store.is_refusal(caught.value)


def diary() -> Behavior[str | ActorRef[str]]:
    def on_command(ctx: ActorContext[str | ActorRef[str]], text: str, message: str | ActorRef[str]) -> str:
        if isinstance(message, str):
            return text + message
        message.tell(text)
        return text

    return Behaviors.durable_state(initial_state="", on_command=on_command, entity_id="diary")


@contextmanager
def near_wraparound(database: str) -> Generator[None]:
    """Give a table an age of almost 2**31 transactions, and lock it against the vacuum that would end the server's stop."""
    query(database, "CREATE TABLE old (); CREATE TABLE other ()")
    [(oldest,)] = query(database, "SELECT txid_current() + 2147483648 + 100000")
    with psycopg.connect(database) as blocker:
        blocker.execute("LOCK old IN SHARE UPDATE EXCLUSIVE MODE")
        query(database, f"UPDATE pg_class SET relfrozenxid = '{oldest}' WHERE relname = 'old'")
        query(database, f"UPDATE pg_database SET datfrozenxid = '{oldest - 1}' WHERE datname = current_database()")
        query(database, "VACUUM other")  # computes the limit again
        yield
    query(database, "VACUUM FREEZE old")


async def test_actor_waits_while_postgres_prevents_a_wraparound(caplog: pytest.LogCaptureFixture) -> None:
    """D5."""
    with postgres_server(fsync=False) as server, anyio.fail_after(60):
        async with ActorSystem(store=PostgresStore(server.get_uri())) as system, system.events(StoreUnavailable) as outages:
            actor = system.spawn(diary())
            actor.tell("a")
            assert await system.ask(actor, lambda reply_to: reply_to, timeout=30) == "a"
            with near_wraparound(server.get_uri()):
                actor.tell("b")
                await anext(outages)
            assert await system.ask(actor, lambda reply_to: reply_to, timeout=30) == "ab"
    assert "wraparound" in caplog.text
    assert "refuses some data" not in caplog.text


def limit_states_in_sqlite(folder: Path) -> None:
    with closing(sqlite3.connect(folder / "state.db")) as connection:
        connection.execute(
            "CREATE TRIGGER small BEFORE UPDATE ON casty_entity WHEN length(new.state) > 100 "
            "BEGIN SELECT raise(ABORT, 'small'); END"
        )


@pytest.mark.parametrize("timer", ["", "reminder"], ids=["message", "timer"])
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_stored_message_whose_change_is_refused_is_set_aside(
    kind: str, timer: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """D4: the messages before and after it take effect."""
    database = new_database() if kind == "postgres" else ""
    store = PostgresStore(database) if database else SqliteStore(tmp_path / "state.db")
    await store.open()
    await store.claim([CLAIM])
    contents = {"a": "", "x" * 100: timer, "b": ""}
    messages = tuple(StoredMessage("", "diary", encode(("str", 1, text)), name) for text, name in contents.items())
    await store.commit([StateCommit(CLAIM, 0, 1, messages=messages)])
    await store.release([CLAIM])
    if database:
        with psycopg.connect(database) as connection:
            connection.execute("ALTER TABLE casty_entity ADD CONSTRAINT small CHECK (length(state) <= 100)")
    else:
        limit_states_in_sqlite(tmp_path)
    with anyio.fail_after(30):
        async with ActorSystem(store=store) as system, system.events(DeadLetter) as letters:
            await system.wait_stopped(system.spawn(diary()))
            letter: Any = await anext(letters)
            assert letter.message == "x" * 100
            assert await system.ask(system.spawn(diary()), lambda reply_to: reply_to, timeout=30) == "ab"
            [aside] = await store.set_aside(0, 10)
    [error] = [text for text in caplog.messages if "is set aside" in text]
    assert "str) is set aside, because the store refuses its change" in error
    assert "small" in error
    assert f"state retry STORE {aside.position}" in error
    assert "is unavailable" not in caplog.text  # so the node has kept its connection
