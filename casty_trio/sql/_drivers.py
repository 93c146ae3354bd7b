"""Runs statements on a session or connection of the user, and never commits or rolls back.

`Driver` has only async methods, so that an operation is written once. The methods of a driver for a synchronous session
never suspend, and `run_to_end` runs such an operation without an event loop::

    await operation(async_driver(session))
    run_to_end(operation(sync_driver(session)))

No database library is imported here. A program that has a session has imported its library already.
"""

import re
import sys
from abc import ABC, abstractmethod
from collections.abc import Coroutine, Mapping
from contextlib import closing
from typing import Any, Final, Literal

from casty_trio.errors import SettingsError

type Dialect = Literal["postgresql", "sqlite"]
Row = tuple[Any, ...]

PARAMETER: Final = re.compile(r"(?<![:\w]):(\w+)")

SYNC_SESSIONS: Final = (
    "a Session or Connection of SQLAlchemy, django.db.connection, a psycopg.Connection or a sqlite3.Connection"
)
ASYNC_SESSIONS: Final = (
    "an AsyncSession or AsyncConnection of SQLAlchemy, a psycopg.AsyncConnection or an asyncpg.Connection"
)
CONNECTION_SOURCES: Final = (
    "sqlalchemy.Engine",
    "sqlalchemy.orm.sessionmaker",
    "sqlalchemy.ext.asyncio.AsyncEngine",
    "sqlalchemy.ext.asyncio.async_sessionmaker",
    "django.db.utils.ConnectionHandler",
    "psycopg_pool.base.BasePool",
    "asyncpg.Pool",
)


class Driver(ABC):
    """One session of the user. The errors of its library pass unchanged.

    A statement names its parameters as ``:name``, and has no other colon before a word. Their values are strings, bytes,
    numbers or None. Write ``CAST(:name AS bigint)`` where PostgreSQL cannot infer a type. A statement that writes has to
    start with INSERT, UPDATE or DELETE, because sqlite3 starts a transaction only for those.
    """

    def __init__(self, session: Any, dialect: str) -> None:
        if dialect not in ("postgresql", "sqlite"):
            raise SettingsError(f"the session is connected to {dialect}, but only PostgreSQL and SQLite are supported")
        self._session = session
        self.dialect: Final[Dialect] = "sqlite" if dialect == "sqlite" else "postgresql"

    @abstractmethod
    async def in_transaction(self) -> bool:
        """Whether the next write is part of a transaction. If not, the session is in autocommit mode and commits it."""

    @abstractmethod
    async def execute(self, statement: str, /, **parameters: object) -> int:
        """Run a statement, and return the number of rows that it has changed."""

    @abstractmethod
    async def fetch(self, statement: str, /, **parameters: object) -> list[Row]:
        """Run a statement that returns rows. A library may return a binary value as a `memoryview`."""


def sync_driver(session: object) -> Driver:
    """The driver for a synchronous session. Raises `SettingsError` for any other object."""
    driver = _find_sync_driver(session)
    if driver is None and _find_async_driver(session) is not None:
        raise SettingsError(f"{_class_name(session)} is asynchronous: await the function whose name has no _sync")
    if driver is None:
        raise _no_session(session, SYNC_SESSIONS)
    return driver


def async_driver(session: object) -> Driver:
    """The driver for an asynchronous session. Raises `SettingsError` for any other object."""
    driver = _find_async_driver(session)
    if driver is None and _find_sync_driver(session) is not None:
        raise SettingsError(
            f"{_class_name(session)} is synchronous, and would block the event loop: call the function whose name "
            "ends in _sync, in a plain def"
        )
    if driver is None:
        raise _no_session(session, ASYNC_SESSIONS)
    return driver


def run_to_end[T](operation: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that awaits only the methods of a driver from `sync_driver`."""
    with closing(operation):
        try:
            operation.send(None)
        except StopIteration as end:
            result: T = end.value
            return result
    raise RuntimeError("a synchronous operation has tried to wait for an event loop")


def _find_sync_driver(session: Any) -> Driver | None:
    if _is_instance(session, "sqlalchemy.orm.scoped_session"):
        session = session()
    if _is_instance(session, "sqlalchemy.orm.Session", "sqlalchemy.Connection"):
        return _SqlAlchemy(session, _sqlalchemy_dialect(session))
    if _is_instance(session, "django.utils.connection.ConnectionProxy", "django.db.backends.base.base.BaseDatabaseWrapper"):
        return _Django(session, session.vendor)
    if _is_instance(session, "psycopg.Connection"):
        return _Psycopg(session, "postgresql")
    if _is_instance(session, "sqlite3.Connection"):
        return _Sqlite(session, "sqlite")
    return None


def _find_async_driver(session: Any) -> Driver | None:
    if _is_instance(session, "sqlalchemy.ext.asyncio.async_scoped_session"):
        session = session()
    if _is_instance(session, "sqlalchemy.ext.asyncio.AsyncSession"):
        return _AsyncSqlAlchemy(session, _sqlalchemy_dialect(session.sync_session))
    if _is_instance(session, "sqlalchemy.ext.asyncio.AsyncConnection"):
        return _AsyncSqlAlchemy(session, session.dialect.name)
    if _is_instance(session, "psycopg.AsyncConnection"):
        return _AsyncPsycopg(session, "postgresql")
    if _is_instance(session, "asyncpg.Connection"):  # includes the connections of a pool
        return _Asyncpg(session, "postgresql")
    return None


def _is_instance(value: object, *class_paths: str) -> bool:
    """Whether a value is an instance of one of these classes. Their modules need not be imported."""
    for path in class_paths:
        module, _, name = path.rpartition(".")
        if isinstance(value, getattr(sys.modules.get(module), name, ())):
            return True
    return False


def _class_name(session: object) -> str:
    return f"the {type(session).__name__} of {type(session).__module__.partition('.')[0]}"


def _no_session(value: object, accepted: str) -> SettingsError:
    if _is_instance(value, *CONNECTION_SOURCES):
        return SettingsError(
            f"{_class_name(value)} has no transaction of its own: pass the session or connection of your transaction"
        )
    return SettingsError(f"session must be {accepted}, not {type(value).__name__}")


def _positional(statement: str, parameters: Mapping[str, object], placeholder: str) -> tuple[str, list[object]]:
    """Convert a statement with ``:name`` parameters to a positional one. Returns it with the values in their order.

    ``placeholder`` is the form of the library, such as ``%s`` or ``${}``, where ``{}`` becomes the position.
    """
    values: list[object] = []

    def replace(match: re.Match[str]) -> str:
        values.append(parameters[match[1]])
        return placeholder.format(len(values))

    return PARAMETER.sub(replace, statement.replace("%", "%%") if placeholder == "%s" else statement), values


def _sqlite_in_transaction(connection: Any) -> bool:
    starts_one = connection.isolation_level is not None and getattr(connection, "autocommit", None) is not True
    return bool(connection.in_transaction or starts_one)


def _psycopg_in_transaction(connection: Any) -> bool:
    return not connection.autocommit or connection.info.transaction_status.name != "IDLE"


def _sqlalchemy_dialect(session: Any) -> str:
    if not _is_instance(session, "sqlalchemy.orm.Session"):
        return str(session.dialect.name)
    try:
        return str(session.get_bind().dialect.name)
    except sys.modules["sqlalchemy.exc"].UnboundExecutionError:
        raise SettingsError(
            'the session has no default database: pass session.connection(bind_arguments={"mapper": YourModel})'
        ) from None


class _SqlAlchemy(Driver):
    def _connection(self) -> Any:
        return self._session.connection() if _is_instance(self._session, "sqlalchemy.orm.Session") else self._session

    async def in_transaction(self) -> bool:
        # SQLAlchemy reports a transaction also with the isolation level AUTOCOMMIT, so this asks the library below it.
        connection = self._connection()
        if not connection.in_transaction():
            connection.begin()  # as the next statement would; a listener may then send BEGIN, which is usual with SQLite
        if self.dialect == "sqlite":
            return _sqlite_in_transaction(connection.connection.driver_connection)
        return not connection.connection.dbapi_connection.autocommit

    async def execute(self, statement: str, /, **parameters: object) -> int:
        return int(self._connection().execute(sys.modules["sqlalchemy"].text(statement), parameters).rowcount)

    async def fetch(self, statement: str, /, **parameters: object) -> list[Row]:
        return [tuple(row) for row in self._connection().execute(sys.modules["sqlalchemy"].text(statement), parameters)]


class _AsyncSqlAlchemy(Driver):
    async def _run(self, method: Any, /, *arguments: object, **parameters: object) -> Any:
        def run(session: Any) -> Any:
            return run_to_end(method(_SqlAlchemy(session, self.dialect), *arguments, **parameters))

        return await self._session.run_sync(run)

    async def in_transaction(self) -> bool:
        return bool(await self._run(_SqlAlchemy.in_transaction))

    async def execute(self, statement: str, /, **parameters: object) -> int:
        return int(await self._run(_SqlAlchemy.execute, statement, **parameters))

    async def fetch(self, statement: str, /, **parameters: object) -> list[Row]:
        return list(await self._run(_SqlAlchemy.fetch, statement, **parameters))


class _CursorDriver(Driver):
    """A synchronous library with the cursors of PEP 249."""

    placeholder = "%s"

    @abstractmethod
    def _cursor(self) -> Any:
        """A cursor that returns tuples, whatever the user has configured for the connection."""

    async def execute(self, statement: str, /, **parameters: object) -> int:
        with closing(self._cursor()) as cursor:
            cursor.execute(*_positional(statement, parameters, self.placeholder))
            return int(cursor.rowcount)

    async def fetch(self, statement: str, /, **parameters: object) -> list[Row]:
        with closing(self._cursor()) as cursor:
            cursor.execute(*_positional(statement, parameters, self.placeholder))
            return list(cursor.fetchall())


class _Django(_CursorDriver):
    def _cursor(self) -> Any:
        return self._session.cursor()

    async def in_transaction(self) -> bool:
        return bool(self._session.in_atomic_block or not self._session.get_autocommit())


class _Psycopg(_CursorDriver):
    def _cursor(self) -> Any:
        psycopg = sys.modules["psycopg"]
        return psycopg.Cursor(self._session, row_factory=psycopg.rows.tuple_row)

    async def in_transaction(self) -> bool:
        return _psycopg_in_transaction(self._session)


class _Sqlite(_CursorDriver):
    placeholder = "?"

    def _cursor(self) -> Any:
        cursor = self._session.cursor()
        cursor.row_factory = None
        return cursor

    async def in_transaction(self) -> bool:
        return _sqlite_in_transaction(self._session)


class _AsyncPsycopg(Driver):
    def _cursor(self) -> Any:
        psycopg = sys.modules["psycopg"]
        return psycopg.AsyncCursor(self._session, row_factory=psycopg.rows.tuple_row)

    async def in_transaction(self) -> bool:
        return _psycopg_in_transaction(self._session)

    async def execute(self, statement: str, /, **parameters: object) -> int:
        async with self._cursor() as cursor:
            await cursor.execute(*_positional(statement, parameters, "%s"))
            return int(cursor.rowcount)

    async def fetch(self, statement: str, /, **parameters: object) -> list[Row]:
        async with self._cursor() as cursor:
            await cursor.execute(*_positional(statement, parameters, "%s"))
            return list(await cursor.fetchall())


class _Asyncpg(Driver):
    async def in_transaction(self) -> bool:
        return bool(self._session.is_in_transaction())

    async def execute(self, statement: str, /, **parameters: object) -> int:
        text, values = _positional(statement, parameters, "${}")
        count = (await self._session.execute(text, *values)).rpartition(" ")[2]  # from a status such as "INSERT 0 1"
        return int(count) if count.isdigit() else -1

    async def fetch(self, statement: str, /, **parameters: object) -> list[Row]:
        text, values = _positional(statement, parameters, "${}")
        return [tuple(record) for record in await self._session.fetch(text, *values)]
