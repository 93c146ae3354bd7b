"""Reads connection strings of PostgreSQL, and keeps their passwords out of all output.

libpq and the server quote host, port, user and database in their errors. In a malformed string, pieces of the password end
up there. So `parse_dsn` refuses each string in which that may have happened, and no error repeats a text that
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

HIDDEN: Final = "<hidden: it may contain a password>"

DSN_FORMS: Final = (
    "dsn must be a connection string such as 'postgresql://user@host/database' or 'host=... dbname=...'. Check its port and "
    "the names of its options. In a URL, percent-encode the special characters of each value: @ is %40, / is %2F, % is %25. "
    "In the other form, separate the options by spaces, and put values that are empty or have spaces in single quotes. Or "
    "leave out the password, and set PGPASSWORD. The string is not shown, because it may contain a password."
)


def is_dsn(text: str) -> bool:
    """Whether a text starts like a connection string of PostgreSQL. It may still be malformed."""
    return bool(SCHEME.match(text) or KEYWORD.match(text))


def may_contain_password(text: str) -> bool:
    """Whether a text looks like a connection string with a password, for any database, and however malformed."""
    return bool(PASSWORD_KEYWORD.search(text) or PASSWORD_IN_URL.search(text))


def safe_repr(value: object) -> str:
    """The `repr` of a value for an error text, unless it may contain a password."""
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


def _is_unambiguous(dsn: str) -> bool:
    """Whether libpq finds the end of the password. It stops at NUL, and in a URL at the first ``@`` or ``/``."""
    before_host = SCHEME.sub("", dsn).rpartition("@")[0] if SCHEME.match(dsn) else ""
    return "\0" not in dsn and re.search(r"[@/]|\?.*password=", before_host, re.DOTALL) is None


def _is_misplaced(key: str, value: str) -> bool:
    """Whether a parameter may contain a password. For example, libpq reads ``host= password=x`` as one parameter."""
    if key == "port":
        return re.fullmatch(r"[0-9,]*", value) is None
    return key not in SECRET_KEYS and (may_contain_password(value) or (key == "user" and ":" in value))
