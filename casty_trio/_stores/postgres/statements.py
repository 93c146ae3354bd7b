"""Runs prepared statements with libpq, through the module ``pq`` of psycopg.

A cursor of psycopg takes several times as long. It adapts each item of an array in Python, and parses a long statement
again for each call. It also cannot start a statement without waiting for its end, which the event loop has to do.
"""

import struct
from collections.abc import Sequence
from itertools import count
from selectors import EVENT_READ, EVENT_WRITE, DefaultSelector
from typing import Any, Final, cast

import psycopg.abc
from psycopg.abc import Buffer
from psycopg.adapt import PyFormat, Transformer
from psycopg.errors import error_from_result
from psycopg.pq import DiagnosticField, ExecStatus, Format
from psycopg.pq.abc import PGconn, PGresult

MAX_PREPARED: Final = 100
"""The maximum number of prepared statements of a connection. The server keeps a plan for each, and the parts of a commit
have many combinations."""

INFERRED: Final = 0
"""In place of the OID of a type: the server takes the type from the statement."""

TEXT: Final = psycopg.adapters.types["text"].oid
BYTEA: Final = psycopg.adapters.types["bytea"].oid

ARRAY_HEADER: Final = struct.Struct("!5i")
"""The number of dimensions, whether there is a NULL, the OID of the items, their number, and the first index."""

NULL_ITEM: Final = (-1).to_bytes(4, signed=True)


class PreparedStatements:
    """Prepares and runs the statements of one connection that does not go through a pooler."""

    def __init__(self, driver: psycopg.Connection) -> None:
        self._connection = driver.pgconn
        self._adapters: psycopg.abc.Transformer = Transformer(driver)
        self._numbers = count(1)
        self._names: dict[tuple[bytes, tuple[int, ...]], bytes] = {}  # by statement and types; the last used one is last

    def execute(self, statement: bytes, arguments: Sequence[object]) -> list[tuple[Any, ...]]:
        """Run one statement with ``$1`` for its first argument, and return its rows. This blocks.

        A list needs a cast, such as ``$1::int[]``. Apart from None, it contains only numbers, strings or bytes.
        """
        types, formats, values = self._dump_all(arguments)
        if (statement, types) not in self._names:
            self._prepare(statement, types)
        return self._send(statement, types, formats, values).result()

    def start(self, statement: bytes, arguments: Sequence[object]) -> SentStatement | None:
        """Send a statement with ``$1`` for its first argument, without blocking.

        This works only if `execute` has prepared the statement for arguments of the same types. Otherwise, it sends nothing,
        and returns None.
        """
        types, formats, values = self._dump_all(arguments)
        return self._send(statement, types, formats, values) if (statement, types) in self._names else None

    def _send(
        self, statement: bytes, types: tuple[int, ...], formats: Sequence[Format], values: Sequence[Buffer | None]
    ) -> SentStatement:
        name = self._names[statement, types] = self._names.pop((statement, types))
        self._connection.send_query_prepared(name, list(values), list(formats))  # psycopg 3.2 refuses tuples
        return SentStatement(self._connection, self._adapters)

    def _prepare(self, statement: bytes, types: tuple[int, ...]) -> None:
        if len(self._names) >= MAX_PREPARED:
            _checked(self._connection.exec_(b"DEALLOCATE " + self._names.pop(next(iter(self._names)))))
        name = b"statement_%d" % next(self._numbers)
        _checked(self._connection.prepare(name, statement, types))
        self._names[statement, types] = name

    def _dump_all(self, arguments: Sequence[object]) -> tuple[tuple[Any, ...], ...]:
        """Encode the arguments of a statement. Returns three tuples: the OIDs of their types, their formats, their bytes."""
        return tuple(zip(*map(self._dump, arguments), strict=True)) or ((), (), ())

    def _dump(self, value: object) -> tuple[int, Format, Buffer | None]:
        """The OID of the type of an argument, its format, and its bytes."""
        if value is None:
            return INFERRED, Format.BINARY, None
        if isinstance(value, list):
            return INFERRED, *_dump_array(cast("list[object]", value))
        dumper = self._adapters.get_dumper(value, PyFormat.BINARY)
        return dumper.oid, Format.BINARY, dumper.dump(value)


class SentStatement:
    """A statement that the server runs; see `SentCall`. The connection is busy until `result` has returned."""

    def __init__(self, connection: PGconn, adapters: psycopg.abc.Transformer) -> None:
        self._connection = connection
        self._adapters = adapters
        self._results: list[PGresult] = []
        self._has_ended = False
        self.is_sent: bool = not connection.flush()
        self.socket: int = connection.socket

    def poll(self) -> bool:
        """Continue to send and to receive, without blocking. Returns whether the transaction has ended."""
        try:
            self.is_sent = self.is_sent or not self._connection.flush()
            self._connection.consume_input()
        except psycopg.OperationalError:
            for result in self._results:  # the server may have sent the reason why it has closed the connection
                _checked(result)
            raise
        while not (self._has_ended or self._connection.is_busy()):
            if (next_result := self._connection.get_result()) is None:  # only after the commit
                self._has_ended = True
            else:
                self._results.append(next_result)
        return self._has_ended

    def result(self) -> list[tuple[Any, ...]]:
        """Block until the transaction has ended, and return the rows."""
        while not (self._has_ended or self.poll()):
            with DefaultSelector() as selector:
                selector.register(self.socket, EVENT_READ if self.is_sent else EVENT_READ | EVENT_WRITE)
                selector.select()
        [rows] = map(_checked, self._results)  # if the commit fails, its error follows the rows
        self._adapters.set_pgresult(rows)
        try:
            return self._adapters.load_rows(0, rows.ntuples, tuple)
        finally:
            self._adapters.set_pgresult(None)  # the result may be large


def _dump_array(items: list[Any]) -> tuple[Format, bytes]:
    """Encode a list as an array of PostgreSQL, and return the format with the bytes."""
    # Numbers are sent as text, which fits types of any width. Strings and bytes are binary, which needs no escapes.
    first = next((item for item in items if item is not None), None)
    if first is None or isinstance(first, int | float):
        return Format.TEXT, ("{" + ",".join(map(str, items)).replace("None", "NULL") + "}").encode()
    if isinstance(first, str):
        items = [None if item is None else item.encode() for item in items]
    parts = [NULL_ITEM if item is None else len(item).to_bytes(4) + item for item in items]
    header = ARRAY_HEADER.pack(1, None in items, TEXT if isinstance(first, str) else BYTEA, len(items), 1)
    return Format.BINARY, b"".join([header, *parts])


def _checked(result: PGresult) -> PGresult:
    """Raise the error that a cursor would raise for this result, if any."""
    if result.status in (ExecStatus.TUPLES_OK, ExecStatus.COMMAND_OK):
        return result
    if result.error_field(DiagnosticField.SQLSTATE) is None:  # an error of libpq itself, such as a lost connection
        raise psycopg.OperationalError(result.error_message.decode(errors="replace").strip())
    raise error_from_result(result)
