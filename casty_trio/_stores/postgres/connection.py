"""A connection to PostgreSQL on which statements depend neither on the defaults of the database nor on a pooler.

Each transaction is one message, and commits by itself. A node that paused between two messages would keep its row locks,
and lock out the next owner. For the same reason, a statement that locks rows must return little: the server sends the
result before it commits, and waits if the node does not read it.

A pooler such as PgBouncer lends each transaction another session. So the message starts with settings that end with the
transaction, and nothing is prepared. That doubles the time of a commit. A connection that has a session of its own therefore
sends the settings once, and prepares its statements; see `_stores.postgres.statements`.

This module imports psycopg at its top, so import it only when a `PostgresStore` is used.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from typing import Any, Final

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import Dumper, Loader
from psycopg.conninfo import make_conninfo

from casty_trio._base.errors import StoreLoginError
from casty_trio._stores.postgres.statements import PreparedStatements, SentStatement

SETTINGS: Final = """
SELECT set_config(name, value, {is_local}) FROM (VALUES
    ('enable_seqscan', 'off'), ('jit', 'off'), ('plan_cache_mode', 'force_generic_plan'),
    ('statement_timeout', '10s'), ('lock_timeout', '2s'),
    ('synchronous_commit', replace(current_setting('synchronous_commit'), 'off', 'on')),
    ('DateStyle', 'ISO'), ('extra_float_digits', '3'), ('array_nulls', 'on')
) AS setting(name, value);
"""
"""Sets the parameters of the server that the statements depend on. The four lines have these reasons:

1. The planner does not know how few rows the arrays contain, and would read whole tables. A scan that it cannot avoid then
   seems so expensive that the server would compile the statement, for a second.
2. A row that another program has locked delays all actors of the node at each attempt, so these attempts are short.
3. A crash of the server must not lose a confirmed change.
4. These are the usual values. With others, values would change on their way.

`connection_strings.FIXED_SETTINGS` lists them, too, to refuse a connection string with other values."""

REFUSED_LOGIN: Final = re.compile(r"authentication failed|no password supplied")
"""Matches the errors of PostgreSQL, PgBouncer and libpq about a password. A failed connection has no SQLSTATE."""

TABLE_NAME: Final = re.compile(r'"[^"\n]*"|(?<!INDEX )(?<!INDEX IF NOT EXISTS )(?<!CONSTRAINT )\b(casty_\w+)')
"""Matches the names that `qualify` puts the schema before, and quoted names, which it skips. A new index or constraint
gets the schema of its table, so it does not match."""


class PostgresConnection:
    """An open connection to a server that is not a standby. Its methods block, except `start`.

    Statements name tables without a schema, and run with the isolation level READ COMMITTED: they wait for a locked row, and
    then check their conditions again.

    Parameters:
        parameters: arguments for ``psycopg.connect``.
        read_only: whether the server refuses all changes. Then a standby is accepted if there is no primary.

    Attributes:
        driver: the connection of psycopg.
        schema: the schema of the tables. Set it before the first statement that names one.
    """

    def __init__(self, parameters: Mapping[str, Any], read_only: bool) -> None:
        self.schema: str = ""
        mode = "TRANSACTION ISOLATION LEVEL READ COMMITTED" + (", READ ONLY" if read_only else "")
        self._preamble = f"SET {mode};" + SETTINGS.format(is_local=True)
        self._prepared: PreparedStatements | None = None  # None behind a pooler
        self.driver: psycopg.Connection = _connect(parameters)
        try:
            self._move_to_primary(parameters, read_only)
            # A pooler invents the process id that it reports at the start, because it needs it to forward cancellations.
            if self._send("SELECT pg_backend_pid()") == [(self.driver.info.backend_pid,)]:
                self._send(f"SET SESSION CHARACTERISTICS AS {mode};" + SETTINGS.format(is_local=False))
                self._prepared = PreparedStatements(self.driver)
        except BaseException:
            self.close()
            raise

    @property
    def has_own_session(self) -> bool:
        """Whether the connection is direct, without a pooler."""
        return self._prepared is not None

    def close(self) -> None:
        self.driver.close()

    def execute(self, statement: str, arguments: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Run one statement with ``?`` for its arguments, and return its rows."""
        if self._prepared is not None:
            return self._prepared.execute(_with_numbers(statement, self.schema), arguments)
        return self._send(_with_percent_signs(statement, self.schema), arguments)

    def start(self, statement: str, arguments: Sequence[object]) -> SentStatement | None:
        """Send a statement with ``?`` for its arguments, without blocking.

        This works only for a statement that `execute` has prepared on this connection. Otherwise, it sends nothing, and
        returns None.
        """
        return None if self._prepared is None else self._prepared.start(_with_numbers(statement, self.schema), arguments)

    def execute_script(self, script: str, arguments: Mapping[str, object] | None = None) -> list[tuple[Any, ...]]:
        """Run statements with ``%(name)s`` for their arguments in one transaction, and return the rows of the last one."""
        return self._send(qualify(script, self.schema if arguments is None else self.schema.replace("%", "%%")), arguments)

    def _send(self, script: str, arguments: Any = None) -> list[tuple[Any, ...]]:
        # The pipelines of psycopg are not an alternative, because they send the commit in a later message.
        cursor = psycopg.ClientCursor(self.driver)  # other cursors cannot send several statements with arguments
        cursor.execute((self._preamble + script).encode(), arguments)
        while cursor.nextset():
            pass
        return [] if cursor.rownumber is None else cursor.fetchall()

    def _move_to_primary(self, parameters: Mapping[str, Any], read_only: bool) -> None:
        """If the connected server is a standby, connect to the primary among the hosts in ``parameters`` instead.

        Without a primary, a ``read_only`` connection stays with the standby. Any other connection raises a
        `ConnectionError`. The option ``target_session_attrs`` may ask for a standby.
        """
        # The first connection does not ask libpq for a primary: PgBouncer still reports a standby after its promotion.
        if self._is_standby():
            given = parameters.get("target_session_attrs", "any")
            wanted = "read-write" if given == "any" else given
            with suppress(psycopg.OperationalError):  # there is no primary
                standby, self.driver = self.driver, _connect({**parameters, "target_session_attrs": wanted})
                standby.close()
            if not read_only and self._is_standby():
                raise ConnectionError("the server is a standby: promote it, or add the primary to the connection string")

    def _is_standby(self) -> bool:
        return self._send("SELECT pg_is_in_recovery()") == [(True,)]


def servers_of(parameters: Mapping[str, Any]) -> list[str]:
    """Return the hosts that libpq would connect to, except Unix sockets. This blocks for the look-up of a name."""
    # libpq reads ``PGHOST`` and its service file only when it starts a connection.
    attempt = psycopg.pq.PGconn.connect_start(make_conninfo(**parameters).encode())
    try:
        options = {option.keyword: option.val for option in attempt.info}
    finally:
        attempt.finish()
    hosts = (options.get(b"hostaddr") or options.get(b"host") or b"").decode().split(",")
    return [host for host in hosts if host and not host.startswith(("/", "@"))]


def quote(name: str) -> str:
    """A name as an identifier of SQL."""
    return '"' + name.replace('"', '""') + '"'


def qualify(statement: str, schema: str) -> str:
    """Put a schema before the names of the tables, indexes and sequences of the store.

    Examples:
        >>> qualify("CREATE INDEX casty_tag_position ON casty_tag (position)", "bank")
        'CREATE INDEX casty_tag_position ON "bank".casty_tag (position)'
    """
    return TABLE_NAME.sub(lambda name: f"{quote(schema)}.{name[1]}" if name[1] else name[0], statement)


@lru_cache(maxsize=256)
def _with_numbers(statement: str, schema: str) -> bytes:
    """Replace each ``?`` in a statement by ``$1``, ``$2`` and so on, and put the schema before the names of tables."""
    first, *parts = (qualify(part, schema) for part in statement.split("?"))
    return (first + "".join(f"${number}{part}" for number, part in enumerate(parts, 1))).encode()


@lru_cache(maxsize=256)
def _with_percent_signs(statement: str, schema: str) -> str:
    """Replace each ``?`` in a statement by psycopg's ``%s``, and put the schema before the names of tables."""
    return "%s".join(qualify(part, schema).replace("%", "%%") for part in statement.split("?"))


def _connect(parameters: Mapping[str, Any]) -> psycopg.Connection:
    try:
        # If psycopg had prepared statements of its own, it would deallocate all statements after a rollback.
        driver = psycopg.connect(**parameters, prepare_threshold=None)
    except psycopg.OperationalError as error:
        if REFUSED_LOGIN.search(str(error)):
            raise StoreLoginError(f"PostgreSQL refuses the login, so check the user and the password: {error}") from error
        raise
    driver.adapters.register_dumper(bytes, _BytesDumper)
    driver.adapters.register_loader("timestamptz", _TimeLoader)
    return driver


class _BytesDumper(Dumper):
    """Writes bytes as text. The dumper of psycopg damages arrays of them if ``standard_conforming_strings`` is off."""

    oid = psycopg.adapters.types["bytea"].oid

    def dump(self, obj: bytes) -> bytes:
        return b"\\x" + obj.hex().encode()


class _TimeLoader(Loader):
    """Reads times in ISO format. The loader of psycopg expects the ``DateStyle`` of the session, not of the transaction."""

    def load(self, data: Buffer) -> datetime:
        return datetime.fromisoformat(str(data, "ascii"))
