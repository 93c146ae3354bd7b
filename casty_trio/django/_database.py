"""The store in the project's database. It is looked up at each use, because a test runner switches the database."""

import os
from collections.abc import Collection
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from casty_trio._base.connection_strings import FIXED_SETTINGS, SERVER_SETTING, checked_schema, server_settings
from casty_trio._base.logs import library_logger
from casty_trio._base.postgres_schema import DEFAULT_SCHEMA
from casty_trio._base.validation import import_extra
from casty_trio._stores.postgres.store import PostgresStore
from casty_trio._stores.records import StoredMessage
from casty_trio._stores.sqlite.store import SqliteStore
from casty_trio.django._framework import checks, conf, db, mail
from casty_trio.errors import SettingsError
from casty_trio.sql._drivers import Driver, Row, run_to_end, sync_driver
from casty_trio.sql._outbox import Outbox
from casty_trio.sql._outbox_table import OutboxTable, PostgresOutbox, RunBlocking, SqliteOutbox, insert_rows

APP: Final = "casty_trio.django"

NEEDS_SCHEMA: Final = (
    "the database has a search_path, which does not choose the schema of casty_trio's tables, so sites that share the "
    'database would run the tasks of each other: give each site its own setting, such as CASTY_SCHEMA = "staging_tasks". '
    f'A single site keeps its tables with CASTY_SCHEMA = "{DEFAULT_SCHEMA}"'
)

INITIAL_SCHEMA: Final = "SELECT current_schema() FROM pg_settings WHERE name = 'search_path' AND source <> 'session'"
"""Finds the schema that a role or the server has chosen. It has no row after a ``SET``, as for the tenant of a request."""

real_names: Final[dict[str, object]] = {}
"""The ``NAME`` of each database when the app was loaded, by its alias."""

_log = library_logger("store")


def connection() -> Any:
    """Return this thread's connection to the database that has the store."""
    return db.connections[getattr(conf.settings, "CASTY_DATABASE", "default")]


def table(name: str) -> str:
    return f'"{_schema()}".{name}'


def _schema() -> str:
    """Return the schema of the store. It raises a `SettingsError` itself, because a web server runs no system checks."""
    if connection().vendor != "postgresql":
        return "main"
    if named := _named_schema():
        return named
    options = connection().settings_dict["OPTIONS"].get("options") or os.environ.get("PGOPTIONS", "")
    if "search_path" in server_settings(options):
        raise SettingsError(NEEDS_SCHEMA)
    return DEFAULT_SCHEMA


def _named_schema() -> str | None:
    try:
        return checked_schema(getattr(conf.settings, "CASTY_SCHEMA", None))
    except SettingsError as error:
        raise SettingsError(f"CASTY_SCHEMA: {error}") from None


def check_schema(databases: Collection[str] | None = None, **_: object) -> list[Any]:
    """The system check for ``CASTY_SCHEMA``. Django passes the aliases of the databases that a check may query."""
    try:
        _schema()
        if connection().alias in (databases or ()) and _uses_default_schema():
            with suppress(db.OperationalError):  # the command itself reports a database that is down
                _refuse_other_schema(fetch("SELECT current_schema()"))
    except SettingsError as error:
        return [checks.Error(str(error), id="casty_trio.E003")]
    return []


def _uses_default_schema() -> bool:
    return connection().vendor == "postgresql" and not _named_schema()


def _refuse_other_schema(rows: list[Row]) -> None:
    if any(name not in ("public", DEFAULT_SCHEMA) for (name,) in rows):
        raise SettingsError(NEEDS_SCHEMA)


def fetch(statement: str, /, **parameters: object) -> list[Row]:
    return run_to_end(sync_driver(connection()).fetch(statement, **parameters))


def execute(statement: str, /, **parameters: object) -> None:
    run_to_end(sync_driver(connection()).execute(statement, **parameters))


def is_test_database() -> bool:
    """Whether Django's test environment is set up, and the connection has been switched to a test database."""
    return _is_for_tests(connection())


def _is_for_tests(database: Any) -> bool:
    current = database.settings_dict
    is_switched = current["NAME"] != real_names.get(database.alias, current["NAME"])
    return hasattr(mail, "outbox") and bool(is_switched or current["NAME"] == current["TEST"]["NAME"])


def store() -> SqliteStore | PostgresStore:
    """Return a new store in the database ``default``, or in the one that the setting ``CASTY_DATABASE`` names.

    On PostgreSQL, the setting ``CASTY_SCHEMA`` names its schema; ``casty_trio`` by default.
    This opens nothing. Commands take it as ``--store casty_trio.django:store``.

    Raises:
        SettingsError: the database is neither PostgreSQL nor a file of SQLite, or has a ``search_path`` without
            ``CASTY_SCHEMA``.

    Examples:
        >>> client = SyncClient(system_name="django", store=store())
    """
    return SqliteStore(_location()) if connection().vendor == "sqlite" else _postgres_store(_location(), _schema())


def _postgres_store(location: str, schema: str) -> PostgresStore:
    """Return a store that gets the password from Django's backend for each connection, because it may be a token."""
    get_parameters = connection().get_connection_params
    password = (lambda: str(get_parameters()["password"])) if get_parameters().get("password") else None
    return PostgresStore(location, schema=schema, password=password)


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
    known = {option.keyword.decode() for option in pq.Conninfo.parse(b"")} - {"password"}
    parameters = {name: value for name, value in database.get_connection_params().items() if name in known}
    # Settings such as a statement timeout are meant for views, and the store has its own.
    options = SERVER_SETTING.sub(
        lambda found: "" if found[1].lower().replace("-", "_") in FIXED_SETTINGS else found[0], parameters.pop("options", "")
    )
    if role := database.settings_dict["OPTIONS"].get("assume_role"):
        options += " -c role=" + role.replace(" ", r"\ ")
    return str(conninfo.make_conninfo(**parameters, options=options.strip() or None))


@lru_cache(1)
def _outbox_table(vendor: str, location: str, schema: str) -> OutboxTable:
    if vendor == "sqlite":
        return SqliteOutbox(SqliteStore(location))
    return PostgresOutbox(_postgres_store(location, schema), trusts_schema=True)  # the nodes read the same setting


class _ProjectOutbox(Outbox):
    def __init__(self) -> None:
        self._set_up_encoding(None, None, None)
        self._checked: OutboxTable | None = None

    def __repr__(self) -> str:
        return "<Outbox of the Django project>"

    async def _insert(self, driver: Driver, messages: list[StoredMessage], run_blocking: RunBlocking) -> None:
        if is_test_database():  # it has the table, and may be in memory
            await insert_rows(driver, table("casty_outbox"), messages)
        elif hasattr(mail, "outbox") and any(map(_is_for_tests, db.connections.all())):
            # The test runner migrates one database after the other, and that of the store is still the real one.
            _log.warning("a test has enqueued work while %r is not a test database, so it is discarded", connection().alias)
        else:
            target = _outbox_table(connection().vendor, _location(), _schema())
            if target is not self._checked and _uses_default_schema():  # a web server runs no system checks
                _refuse_other_schema(await driver.fetch(INITIAL_SCHEMA))
                self._checked = target
            await target.insert(driver, messages, run_blocking)


outbox: Final[Outbox] = _ProjectOutbox()
"""The `Outbox` for the project's `store`, also in tests. Outside a transaction, it commits its row immediately.

Examples:
    >>> outbox.job(send_invoice, key="acme").start_sync(connection, order.pk)
"""
