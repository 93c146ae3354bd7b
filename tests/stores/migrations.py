"""Migrations of later releases, for tests. A location is the path or the connection string of a store."""

import sqlite3
from contextlib import closing
from typing import Any

import pytest

from casty_trio._stores.layout import Compatible
from casty_trio._stores.postgres import store as postgres_store
from casty_trio._stores.sqlite import database as sqlite_database, store as sqlite_store
from tests.stores.postgres import query


def run_sql(location: str, script: str) -> list[tuple[Any, ...]]:
    if not location.endswith(".db"):
        return query(location, script)
    with closing(sqlite3.connect(location, isolation_level=None)) as database:
        return (database.execute if script.startswith("SELECT") else database.executescript)(script).fetchall()


def add_migration(monkeypatch: pytest.MonkeyPatch, *statements: str, compatible: bool = False) -> None:
    """Turn this program into a later version."""
    for module, sql in ((sqlite_store, statements), (sqlite_database, statements), (postgres_store, ";".join(statements))):
        monkeypatch.setattr(module, "MIGRATIONS", (*module.MIGRATIONS, Compatible(sql) if compatible else sql))


def added_columns(location: str) -> list[str]:
    """Return the statements that add a column to each table of a store."""
    tables = "SELECT tablename FROM pg_tables WHERE schemaname = 'casty_trio' ORDER BY 1"
    if location.endswith(".db"):
        tables = "SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB 'casty_*'"
    return [f"ALTER TABLE {name} ADD COLUMN added integer" for (name,) in run_sql(location, tables)]
