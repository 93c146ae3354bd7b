"""The one parser for ``store=``, which systems and the command line share."""

from __future__ import annotations

from os import PathLike

from casty_trio._base.connection_strings import is_dsn
from casty_trio._base.public_modules import load_all_stages
from casty_trio._base.validation import refuse
from casty_trio._stores.state_store import StateStore


def parse_store(value: StateStore | str | PathLike[str]) -> StateStore:
    """Return the store that a value names. This opens nothing, and creates no file.

    Parameters:
        value: a store, the path of a SQLite file, or a connection string of PostgreSQL. That is a URL, also with the name of
            a driver as in SQLAlchemy, or has the form ``host=db dbname=shop``.

    Raises:
        SettingsError: the value is none of these. The error shows no password.
        UsageError: it is a connection string, and psycopg is not installed.

    Examples:
        >>> parse_store("shop.db")
        SqliteStore('shop.db')
    """
    # A store has the tables of workflows. Programs without a store import this module, too, and must not load them.
    load_all_stages()
    from casty_trio._stores.postgres.store import PostgresStore
    from casty_trio._stores.sqlite.store import SqliteStore

    if isinstance(value, StateStore):
        return value
    if not isinstance(value, str | PathLike):
        refuse("store", value, "a store object, a path or a connection string")
    if isinstance(value, str) and is_dsn(value) and value == value.strip():
        return PostgresStore(value)
    return SqliteStore(value)  # it refuses each string that was probably not meant as a path
