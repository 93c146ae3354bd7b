"""Runs prepared statements with libpq, through the module ``pq`` of psycopg.

A cursor of psycopg takes several times as long. It adapts each item of an array in Python, and parses a long statement
again for each call. It also takes the GIL several times per statement, and each time it waits for the busy event loop.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import count
from typing import Any, Final

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import PyFormat, Transformer
from psycopg.errors import error_from_result
from psycopg.pq import DiagnosticField, ExecStatus, Format
from psycopg.pq.abc import PGresult

MAX_PREPARED: Final = 100
"""The server keeps a plan for each prepared statement, and the parts of a commit have many combinations."""

INFERRED: Final = 0
"""In place of the OID of a type: the server takes the type from the statement."""

TEXT: Final = psycopg.adapters.types["text"].oid
BYTEA: Final = psycopg.adapters.types["bytea"].oid

ARRAY_HEADER: Final = struct.Struct("!5i")
"""The number of dimensions, whether there is a NULL, the OID of the items, their number, and the first index."""

NULL_ITEM: Final = (-1).to_bytes(4, signed=True)


class PreparedStatements:
    """The prepared statements of a connection that has a session of its own."""

    def __init__(self, driver: psycopg.Connection) -> None:
        self._connection = driver.pgconn
        self._adapters = Transformer(driver)
        self._numbers = count(1)
        self._names: dict[tuple[bytes, tuple[int, ...]], bytes] = {}  # by statement and types; the last used one is last

    def execute(self, statement: bytes, arguments: Sequence[object]) -> list[tuple[Any, ...]]:
        """Run one statement with ``$1`` for its first argument, and return its rows. This blocks, and releases the GIL.

        A list needs a cast, such as ``$1::int[]``. Apart from None, it contains only numbers, strings or bytes.
        """
        types, formats, values = zip(*map(self._dump, arguments), strict=True) if arguments else ((), (), ())
        key = statement, types
        name = self._names[key] = self._names.pop(key, None) or self._prepare(statement, types)
        result = _checked(self._connection.exec_prepared(name, values, formats))
        self._adapters.set_pgresult(result)
        try:
            return self._adapters.load_rows(0, result.ntuples, tuple)
        finally:
            self._adapters.set_pgresult(None)  # the result may be large

    def _prepare(self, statement: bytes, types: Sequence[int]) -> bytes:
        if len(self._names) >= MAX_PREPARED:
            _checked(self._connection.exec_(b"DEALLOCATE " + self._names.pop(next(iter(self._names)))))
        name = b"casty_%d" % next(self._numbers)
        _checked(self._connection.prepare(name, statement, types))
        return name

    def _dump(self, value: Any) -> tuple[int, Format, Buffer | None]:
        """The OID of the type of an argument, its format, and its bytes."""
        if value is None:
            return INFERRED, Format.BINARY, None
        if isinstance(value, list):
            return INFERRED, *_dump_array(value)
        dumper = self._adapters.get_dumper(value, PyFormat.BINARY)
        return dumper.oid, Format.BINARY, dumper.dump(value)


def _dump_array(items: list[Any]) -> tuple[Format, bytes]:
    """Numbers are sent as text, which fits types of any width. Strings and bytes are binary, which needs no escapes."""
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
