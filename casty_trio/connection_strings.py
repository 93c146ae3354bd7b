"""Reads connection strings of PostgreSQL, and keeps their passwords out of all output.

libpq and the server quote host, port, user and database in their errors. In a malformed string, pieces of the password end
up there. So `parse_dsn` refuses each string in which that may have happened, and no error repeats a string that
`may_contain_password`.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, Final

from casty_trio.errors import SettingsError

SCHEME: Final = re.compile(r"\Apostgres(ql)?(\+\w+)?://", re.IGNORECASE)
"""The start of a URL. SQLAlchemy adds the name of a driver, as in ``postgresql+psycopg://``."""

KEYWORD: Final = re.compile(r"\w+\s*=")
"""The start of libpq's other form, ``host=db dbname=shop``."""

PASSWORD_KEYWORD: Final = re.compile(r"(password|passwd|pwd|(?<![a-z])pass|secret)['\"]?\s*(=|:|%3D)", re.IGNORECASE)

PASSWORD_IN_URL: Final = re.compile(r":.*(@|%40)|:/+[^/]*:(?!\d*([/?,]|\Z))", re.DOTALL)
"""A colon before an ``@``, or before something that is not a port."""

SECRET_KEYS: Final = frozenset({"password", "sslpassword", "oauth_client_secret"})

SCHEMA_KEY: Final = re.compile(r"(?:\A|(?<=[?&\s]))schema(?=\s*=)")

UNUSED_KEY: Final = "fallback_application_name"
"""The name that `split_schema` gives the option ``schema``, so that libpq accepts it.

This parameter of libpq has no effect, because a store sets ``application_name``.
"""

HIDDEN: Final = "<hidden: it may contain a password>"

DSN_FORMS: Final = (
    "dsn must be a connection string such as 'postgresql://user@host/database' or 'host=... dbname=...'. Check its port and "
    "the names of its options. In a URL, percent-encode the special characters of each value: @ is %40, / is %2F, % is %25. "
    "In the other form, separate the options by spaces, and put values that are empty or have spaces in single quotes. Or "
    "leave out the password, and set PGPASSWORD. The string is not shown, because it may contain a password."
)


def is_dsn(text: str) -> bool:
    """Whether a string starts like a connection string of PostgreSQL. It may still be malformed."""
    return bool(SCHEME.match(text) or KEYWORD.match(text))


def may_contain_password(text: str) -> bool:
    """Whether a string looks like a connection string with a password, for any database, and however malformed."""
    return bool(PASSWORD_KEYWORD.search(text) or PASSWORD_IN_URL.search(text))


def safe_repr(value: object) -> str:
    """The `repr` of a value for an error message, unless it may contain a password."""
    text = repr(value)
    return HIDDEN if may_contain_password(value if isinstance(value, str) else text) else text


def parse_dsn(dsn: str) -> dict[str, Any]:
    """Return the parameters in a connection string of PostgreSQL, as arguments for ``psycopg.connect``. This needs psycopg.

    Raises:
        SettingsError: it cannot be read, or a piece of its password may be in another parameter.
    """
    import psycopg
    from psycopg.conninfo import conninfo_to_dict

    with suppress(psycopg.ProgrammingError, UnicodeError):  # they quote the string, so they must not become the context
        parts: dict[str, Any] = conninfo_to_dict(SCHEME.sub("postgresql://", dsn))
        if _is_unambiguous(dsn) and not any(_is_misplaced(key, value) for key, value in parts.items()):
            return parts
    raise SettingsError(DSN_FORMS)


def split_schema(dsn: str, schema: str | None) -> tuple[str, str | None]:
    """Take the option ``schema``, which libpq would reject, out of the connection string ``dsn``.

    Returns a string that libpq accepts, and the name of the schema. If ``dsn`` has no such option, both arguments are
    returned unchanged.

    Raises:
        SettingsError: the two schemas differ, or the name is not allowed.
    """
    for key in SCHEMA_KEY.finditer(dsn):  # a match may also be part of a value, but then libpq does not report it
        renamed = dsn[: key.start()] + UNUSED_KEY + dsn[key.end() :]
        with suppress(SettingsError):
            parts = parse_dsn(renamed)
            if UNUSED_KEY in parts and not any(UNUSED_KEY in value for value in parts.values()):
                break
    else:
        return dsn, _checked_schema(schema)
    if schema not in (None, parts[UNUSED_KEY]):
        raise SettingsError("schema= and the connection string name different schemas: leave one of them out")
    return renamed, _checked_schema(parts[UNUSED_KEY])


def _checked_schema(schema: object) -> str | None:
    """Return the name of a schema, or raise a `SettingsError` if it is not allowed."""
    # The server would truncate a longer name. Other characters would need escaping inside SQL statements.
    if schema is None or (isinstance(schema, str) and re.fullmatch(r"[\w@. -]+", schema) and len(schema.encode()) <= 63):
        return schema
    raise SettingsError("schema must be a name of 1 to 63 bytes, with letters, digits, spaces and the characters _-.@")


def _is_unambiguous(dsn: str) -> bool:
    """Whether libpq would read the whole password in ``dsn`` as the password.

    A NUL character cuts a password short. In a URL, an unescaped ``@`` or ``/`` does so, too.
    """
    before_host = SCHEME.sub("", dsn).rpartition("@")[0] if SCHEME.match(dsn) else ""
    return "\0" not in dsn and re.search(r"[@/]|\?.*password=", before_host, re.DOTALL) is None


def _is_misplaced(key: str, value: str) -> bool:
    """Whether a password seems to have ended up in another parameter of a parsed connection string.

    For example, libpq reads ``host= password=x`` as a host, which its errors would then show.
    """
    if key == "port":
        return re.fullmatch(r"[0-9,]*", value) is None
    return key not in SECRET_KEYS and (may_contain_password(value) or (key == "user" and ":" in value))
