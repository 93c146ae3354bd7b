"""What ``store=`` accepts."""

from pathlib import Path
from typing import Any

import pytest

from casty_trio import ActorSystem, ClusteredActorSystem
from casty_trio._stores.store_urls import parse_store
from casty_trio.errors import SettingsError
from casty_trio.stores import MemoryStore, PostgresStore, SqliteStore


def test_store_stays_as_it_is() -> None:
    store = MemoryStore()
    assert parse_store(store) is store


@pytest.mark.parametrize(
    "path", ["shop.db", "shop", "my shop.db", "/data/env=test/shop.db", "./a:b.db", "/home/ann@corp/shop.db", Path("a.db")]
)
def test_path_names_a_sqlite_file(path: str | Path) -> None:
    assert repr(parse_store(path)) == f"SqliteStore({str(path)!r})"


@pytest.mark.parametrize(
    "text",
    [
        "postgresql://ann@db/shop",
        "postgres://ann:a%40b@db/shop",
        "postgresql+psycopg://ann:a#b?c:d@db/shop",
        "postgresql:///shop?host=db",
        "host=db dbname=shop",
        "dbname = shop password='a b@c/d' host=db",
    ],
)
def test_connection_string_names_a_postgres_database(text: str) -> None:
    store = parse_store(text)
    assert isinstance(store, PostgresStore)
    assert "host=db dbname=shop" in repr(store)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "is empty"),
        ("None", "missing value"),
        (" postgresql://db/shop", "spaces or quotes"),
        ("postgresql://db/shop\n", "spaces or quotes"),
        ("'shop.db'", "spaces or quotes"),
        ("$DATABASE_URL", "not expanded"),
        ("/data/${NAME}.db", "not expanded"),
        ("%DATABASE_URL%", "not expanded"),
        ("{{ store }}", "not expanded"),
        (":memory:", "MemoryStore"),
        ("mysql://db/shop", "looks like a connection string"),
        ("sqlite:///shop.db", "write the path of a file"),
        ("postgres:/shop", "looks like a connection string"),
        ("ann:word@db/shop", "looks like a connection string"),
        ("db.internal:5432", "looks like a connection string"),
        ("Server=db;Database=shop", "must be a connection string such as"),
        ("DATABASE_URL=postgresql://db/shop", "must be a connection string such as"),
        (5432, "a store object, a path or a connection string"),
    ],
)
def test_anything_else_is_refused_by_both_systems(text: Any, reason: str) -> None:
    with pytest.raises(SettingsError, match=reason):
        ActorSystem("shop", store=text)
    with pytest.raises(SettingsError, match=reason):
        ClusteredActorSystem("shop", "127.0.0.1", 0, "n1", store=text)


@pytest.mark.parametrize("path", ["postgresql://db/shop", "host=db dbname=shop", Path("postgresql://db/shop")])
def test_sqlite_store_refuses_a_connection_string(path: str | Path) -> None:
    with pytest.raises(SettingsError, match="looks like a connection string"):
        SqliteStore(path)
