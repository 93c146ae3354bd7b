"""Keeps the store of `run_enqueued` between its calls.

A `TestCase` never commits, so no second connection could see a store in its database. The node of a test has its store in
memory instead, and saves it as one row of the test database. So it is rolled back with the other data of the test.
"""

import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Final, NamedTuple

from casty_trio._stores.sqlite.database import OUTBOX_TABLE
from casty_trio.django._database import connection, execute, fetch, is_test_database, store, table
from casty_trio.django._framework import asgiref, model_signals
from casty_trio.sql._drivers import Row

SNAPSHOTS: Final = "casty_test_snapshot"


class SavedStore(NamedTuple):
    """A serialized `MemoryStore`, and the seconds by which its clock is ahead."""

    content: bytes
    skipped: float


running_nodes: Final[list[Callable[[], Awaitable[SavedStore]]]] = []
"""While `run_enqueued` runs, the function that takes a snapshot of its store."""


def create_test_tables(using: str, **_: object) -> None:
    """Give a test database its tables before the migrations, which may enqueue tasks."""
    if using != connection().alias or not is_test_database():
        return
    if connection().vendor == "sqlite":
        execute(OUTBOX_TABLE)
    elif fetch("SELECT to_regclass(:name)", name=table(SNAPSHOTS)) == [(None,)]:
        store().migrate()
    execute(f"CREATE TABLE IF NOT EXISTS {table(SNAPSHOTS)} (content bytea NOT NULL, skipped float8 NOT NULL)")
    # Receivers run in the order of their connection, and the reset has to follow those of the project.
    model_signals.post_migrate.disconnect(reset_test_tables)
    model_signals.post_migrate.connect(reset_test_tables)


def reset_test_tables(using: str, **_: object) -> None:
    """Empty the tables of a test database. Django signals ``post_migrate`` after it has migrated or flushed one."""
    if using != connection().alias or not is_test_database():
        return
    for name in ("casty_outbox", SNAPSHOTS):
        execute(f"DELETE FROM {table(name)}")


def load_snapshot() -> SavedStore | None:
    rows = fetch(f"SELECT content, skipped FROM {table(SNAPSHOTS)}")
    return next((SavedStore(bytes(content), skipped) for content, skipped in rows), None)


def save_snapshot(snapshot: SavedStore) -> None:
    execute(f"DELETE FROM {table(SNAPSHOTS)}")
    execute(f"INSERT INTO {table(SNAPSHOTS)} (content, skipped) VALUES (:content, :skipped)", **snapshot._asdict())


def fetch_from_test_store(statement: str, /, **parameters: object) -> list[Row]:
    snapshot: SavedStore | None = asgiref.async_to_sync(running_nodes[0])() if running_nodes else load_snapshot()
    if snapshot is None:
        return []
    with closing(sqlite3.connect(":memory:")) as copy:
        copy.deserialize(snapshot.content)
        return copy.execute(statement, parameters).fetchall()
