"""What later releases need of the migrations and the statements of this one."""

import re
from hashlib import sha256
from pathlib import Path

import pytest

import casty_trio
from casty_trio._stores.layout import Compatible
from casty_trio._stores.postgres import state_sql as postgres_state_sql
from casty_trio._stores.sqlite import database as sqlite_database

RELEASED = {"sqlite": ["810e545d683ba3f4"], "postgres": ["845badca1f74a679"]}
"""The hash of each migration. Append to the lists, but never change the hash of a published one."""


@pytest.mark.parametrize("database", RELEASED)
def test_released_migrations_are_unchanged(database: str) -> None:
    migrations = sqlite_database.MIGRATIONS if database == "sqlite" else postgres_state_sql.MIGRATIONS
    hashes = [sha256(repr(each).encode()).hexdigest()[:16] for each in migrations]
    assert hashes == RELEASED[database], "existing stores would never get this change: add a migration, and its hash"


def test_both_stores_have_the_same_layouts() -> None:
    for in_sqlite, in_postgres in zip(sqlite_database.MIGRATIONS, postgres_state_sql.MIGRATIONS, strict=True):
        assert isinstance(in_sqlite, Compatible) == isinstance(in_postgres, Compatible)


def test_each_insert_names_its_columns() -> None:
    without_columns = re.compile(r"(?:INSERT|IGNORE|REPLACE) INTO \S++(?: AS \w+)?+(?!\s+(?:\(|DEFAULT VALUES)).*")
    sources = (file.read_text(encoding="utf-8") for file in Path(casty_trio.__file__).parent.rglob("*.py"))
    assert [found for source in sources for found in without_columns.findall(source)] == []
