"""The store in the project's database. It is looked up at each use, because a test runner switches the database."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from casty_trio._base.connection_strings import FIXED_SETTINGS, SERVER_SETTING
from casty_trio._base.postgres_schema import DEFAULT_SCHEMA
from casty_trio._base.validation import import_extra
from casty_trio._stores.postgres.store import PostgresStore
from casty_trio._stores.records import StoredMessage
from casty_trio._stores.sqlite.store import SqliteStore
from casty_trio.django._framework import conf, db, mail
from casty_trio.errors import SettingsError
from casty_trio.sql._drivers import Driver, Row, run_to_end, sync_driver
from casty_trio.sql._outbox import Outbox, table_of
from casty_trio.sql._outbox_table import OutboxTable, RunBlocking, insert_rows

APP: Final = "casty_trio.django"

real_names: Final[dict[str, object]] = {}
"""The ``NAME`` of each database when the app was loaded, by its alias."""


def connection() -> Any:
    """Return this thread's connection to the database that has the store."""
    return db.connections[getattr(conf.settings, "CASTY_DATABASE", "default")]


def table(name: str) -> str:
    return f"{DEFAULT_SCHEMA if connection().vendor == 'postgresql' else 'main'}.{name}"


def fetch(statement: str, /, **parameters: object) -> list[Row]:
    return run_to_end(sync_driver(connection()).fetch(statement, **parameters))


def execute(statement: str, /, **parameters: object) -> None:
    run_to_end(sync_driver(connection()).execute(statement, **parameters))


def is_test_database() -> bool:
    """Whether Django's test environment is set up, and the connection has been switched to a test database."""
    current = connection().settings_dict
    is_switched = current["NAME"] != real_names.get(connection().alias, current["NAME"])
    return hasattr(mail, "outbox") and bool(is_switched or current["NAME"] == current["TEST"]["NAME"])


def store() -> SqliteStore | PostgresStore:
    """Return a new store in the database ``default``, or in the one that the setting ``CASTY_DATABASE`` names.

    This opens nothing. Commands take it as ``--store casty_trio.django:store``.

    Raises:
        SettingsError: the database is neither PostgreSQL nor a file of SQLite.

    Examples:
        >>> client = SyncClient(system_name="django", store=store())
    """
    return _store_at(connection().vendor, _location())


def _store_at(vendor: str, location: str) -> SqliteStore | PostgresStore:
    return SqliteStore(location) if vendor == "sqlite" else PostgresStore(location, schema=DEFAULT_SCHEMA)


def _location() -> str:
    database = connection()
    if database.vendor == "postgresql":
        return _connection_string(database)
    if database.vendor != "sqlite" or database.is_in_memory_db():
        raise SettingsError(
            f"the database {database.alias!r} is neither PostgreSQL nor a file of SQLite, so it cannot have the store: "
            "name another entry of DATABASES in the setting CASTY_DATABASE"
        )
    name = str(database.settings_dict["NAME"])
    return unquote(urlsplit(name).path) if name.startswith("file:") else name


def _connection_string(database: Any) -> str:
    [conninfo, pq] = import_extra("postgres", "psycopg.conninfo", "psycopg.pq")
    known = {option.keyword.decode() for option in pq.Conninfo.parse(b"")}
    parameters = {name: value for name, value in database.get_connection_params().items() if name in known}
    # Settings such as a statement timeout are meant for views, and the store has its own.
    options = SERVER_SETTING.sub(
        lambda found: "" if found[1].lower().replace("-", "_") in FIXED_SETTINGS else found[0], parameters.pop("options", "")
    )
    if role := database.settings_dict["OPTIONS"].get("assume_role"):
        options += " -c role=" + role.replace(" ", r"\ ")
    return str(conninfo.make_conninfo(**parameters, options=options.strip() or None))


@lru_cache(1)
def _outbox_table(vendor: str, location: str) -> OutboxTable:
    return table_of(_store_at(vendor, location))


class _ProjectOutbox(Outbox):
    def __init__(self) -> None:
        self._set_up_encoding(None, None, None)

    def __repr__(self) -> str:
        return "<Outbox of the Django project>"

    async def _insert(self, driver: Driver, messages: list[StoredMessage], run_blocking: RunBlocking) -> None:
        if is_test_database():  # it has the table, and may be in memory
            await insert_rows(driver, table("casty_outbox"), messages)
        else:
            await _outbox_table(connection().vendor, _location()).insert(driver, messages, run_blocking)


outbox: Final[Outbox] = _ProjectOutbox()
"""The `Outbox` for the project's `store`, also in tests. Outside a transaction, it commits its row immediately.

Examples:
    >>> outbox.job(send_invoice, key="acme").start_sync(connection, order.pk)
"""
