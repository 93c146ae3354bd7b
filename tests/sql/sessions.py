"""Transactions of all supported libraries behind one interface, for tests on asyncio."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, TypeVar

import asyncpg
import django
import django.conf
import django.db.transaction
import psycopg
import sqlalchemy
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from casty_trio.sql._drivers import Driver, async_driver, run_to_end, sync_driver
from tests.stores import postgres

T = TypeVar("T")

SYNC_KINDS = [
    "Session postgresql+psycopg",
    "Connection postgresql+psycopg2",
    "Session sqlite",
    "django postgresql",
    "django sqlite",
    "psycopg postgresql",
    "sqlite3 sqlite",
]
ASYNC_KINDS = [
    "AsyncSession postgresql+asyncpg",
    "AsyncConnection postgresql+psycopg",
    "AsyncSession sqlite+aiosqlite",
    "async-psycopg postgresql",
    "asyncpg postgresql",
]
KINDS = SYNC_KINDS + ASYNC_KINDS
"""Each is a class of SQLAlchemy or another library, and a database."""

ALIASES = count()


class RollbackError(Exception):
    """Ends the block of a transaction."""


def new_database(kind: str, folder: Path) -> str:
    """The connection string or path of an empty database for this kind of session."""
    return postgres.new_database() if "postgresql" in kind else str(folder / "app.db")


def query(database: str, statement: str) -> list[tuple[Any, ...]]:
    """Run a statement on a connection of its own, and commit."""
    if database.startswith("postgresql:"):
        return postgres.query(database, statement)
    with closing(sqlite3.connect(database, isolation_level=None, timeout=30)) as connection:
        return connection.execute(statement).fetchall()


@dataclass
class Transaction:
    """An open session. A synchronous one has a thread, so that it can wait for a lock while the test continues."""

    session: Any
    thread: ThreadPoolExecutor | None = None

    async def call(
        self, sync_form: Callable[..., T], async_form: Callable[..., Awaitable[T]], *args: Any, **named: Any
    ) -> T:
        """Call the form of a function that fits the session, with the session as the first argument."""
        if self.thread is None:
            return await async_form(self.session, *args, **named)
        return await asyncio.wrap_future(self.thread.submit(partial(sync_form, self.session, *args, **named)))

    async def run(self, operation: Callable[[Driver], Coroutine[Any, Any, T]]) -> T:
        return await self.call(
            lambda each: run_to_end(operation(sync_driver(each))), lambda each: operation(async_driver(each))
        )

    async def execute(self, statement: str, **parameters: object) -> int:
        return await self.run(lambda driver: driver.execute(statement, **parameters))


@asynccontextmanager
async def transaction(
    kind: str, database: str, *, commit: bool = True, autocommit: bool = False
) -> AsyncIterator[Transaction]:
    """Open a session and a transaction, which ends with the block. With `autocommit`, the session has no transaction."""
    try:
        async with (_in_thread if kind in SYNC_KINDS else _on_loop)(kind, database, autocommit) as opened:
            yield opened
            if not commit:
                raise RollbackError
    except RollbackError:
        pass


def url(kind: str, database: str) -> str:
    """The URL for SQLAlchemy."""
    scheme = kind.split()[1]
    return database.replace("postgresql", scheme, 1) if "postgresql" in kind else f"{scheme}:///{database}"


def django_database(database: str) -> dict[str, Any]:
    """An entry of Django's setting DATABASES."""
    if not database.startswith("postgresql:"):
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": database}
    parts = conninfo_to_dict(database)
    named = {"NAME": parts["dbname"], "USER": parts["user"], "HOST": parts["host"], "PORT": parts.get("port", "")}
    return {"ENGINE": "django.db.backends.postgresql", **named}


@contextmanager
def django_alias(database: str, **options: object) -> Iterator[str]:
    """Add a database to the settings of Django, and yield its alias."""
    if not django.conf.settings.configured:
        django.conf.settings.configure(LOGGING_CONFIG=None)
        django.setup()
    alias, connections = f"test_{next(ALIASES)}", django.db.connections
    connections.settings[alias] = connections.configure_settings({"default": django_database(database) | options})["default"]
    try:
        yield alias
    finally:
        connections[alias].close()
        del connections.settings[alias]


@asynccontextmanager
async def _in_thread(kind: str, database: str, autocommit: bool) -> AsyncIterator[Transaction]:
    with ThreadPoolExecutor(1) as thread:
        stack = ExitStack()
        session = await asyncio.wrap_future(thread.submit(_open, stack, kind, database, autocommit))
        try:
            yield Transaction(session, thread)
        except BaseException as error:
            await asyncio.wrap_future(thread.submit(stack.__exit__, type(error), error, None))
            raise
        await asyncio.wrap_future(thread.submit(stack.close))


def _open(stack: ExitStack, kind: str, database: str, autocommit: bool) -> Any:
    match kind.split()[0]:
        case "django":
            alias = stack.enter_context(django_alias(database))
            stack.enter_context(nullcontext() if autocommit else django.db.transaction.atomic(alias))
            return django.utils.connection.ConnectionProxy(django.db.connections, alias)
        case "psycopg":
            return stack.enter_context(psycopg.connect(database, autocommit=autocommit, row_factory=dict_row))
        case "sqlite3":
            connection = sqlite3.connect(database, isolation_level=None if autocommit else "DEFERRED", timeout=30)
            connection.row_factory = sqlite3.Row
            return stack.enter_context(stack.enter_context(closing(connection)))
    engine = sqlalchemy.create_engine(url(kind, database), **_engine_options(autocommit))
    if kind.startswith("Connection"):
        return stack.enter_context(engine.begin())
    session = stack.enter_context(Session(engine))
    stack.enter_context(session.begin())
    return session


def _engine_options(autocommit: bool) -> dict[str, Any]:
    return {"poolclass": sqlalchemy.NullPool} | ({"isolation_level": "AUTOCOMMIT"} if autocommit else {})


@asynccontextmanager
async def _on_loop(kind: str, database: str, autocommit: bool) -> AsyncIterator[Transaction]:
    if kind.startswith("async-psycopg"):
        async with await psycopg.AsyncConnection.connect(database, autocommit=autocommit, row_factory=dict_row) as opened:
            yield Transaction(opened)
    elif kind.startswith("asyncpg"):
        async with asyncpg.create_pool(database, min_size=1) as pool, pool.acquire() as pooled:  # noqa: SIM117 - too long
            async with nullcontext() if autocommit else pooled.transaction():
                yield Transaction(pooled)
    elif kind.startswith("AsyncConnection"):
        async with create_async_engine(url(kind, database), **_engine_options(autocommit)).begin() as connection:
            yield Transaction(connection)
    else:
        engine = create_async_engine(url(kind, database), **_engine_options(autocommit))
        async with AsyncSession(engine) as session, session.begin():
            yield Transaction(session)
