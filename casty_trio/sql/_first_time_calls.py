"""`first_time`: records a call in the user's transaction, so that a repeated step or method changes the user's tables once.

The table is in the user's database, which need not be that of the store. The first use creates it. Nothing about it is
cached, because a rollback removes it again, and the next session may belong to another database.
"""

from collections.abc import Awaitable, Callable, Coroutine
from datetime import timedelta
from functools import partial
from typing import Any, Final

from casty_trio._base.errors import StoreLayoutError
from casty_trio._base.postgres_schema import CREATE_SCHEMA
from casty_trio._base.validation import refuse
from casty_trio._stores.state_store import MAX_KEY_BYTES, is_storable
from casty_trio.errors import UsageError
from casty_trio.sql._drivers import Driver, async_driver, run_to_end, sync_driver

# Not the schema of the store: the role of the session may have no rights there. And while an open transaction creates that
# schema, an outbox in the same transaction could not create its table.
SCHEMA: Final = "casty_calls"

TABLE: Final = {"postgresql": f"{SCHEMA}.casty_first_time", "sqlite": "casty_first_time"}

COLUMNS: Final = "call_id text PRIMARY KEY, recorded_at timestamptz NOT NULL DEFAULT CURRENT_TIMESTAMP"

CREATE: Final = f"CREATE TABLE IF NOT EXISTS {{table}} ({COLUMNS})"

FIND: Final = f"""
SELECT to_regclass('{TABLE["postgresql"]}') IS NOT NULL, coalesce(
    has_schema_privilege(to_regnamespace('{SCHEMA}'), 'CREATE'), has_database_privilege(current_database(), 'CREATE')
)
"""
"""Whether the table exists, and whether the role may create it."""

# Without ON CONFLICT, a violated constraint would abort the transaction on PostgreSQL.
RECORD: Final = "INSERT INTO {table} (call_id) VALUES (:call_id) ON CONFLICT DO NOTHING RETURNING 1"
"""Inserts the id of a call, and returns a row only if the id is new. It waits for an open transaction with the same id."""

PRUNE: Final = {
    "postgresql": "DELETE FROM {table} WHERE recorded_at < now() - make_interval(secs => :seconds)",
    "sqlite": "DELETE FROM {table} WHERE julianday(recorded_at) < julianday('now') - :seconds / 86400",
}

NO_TRANSACTION: Final = (
    "first_time needs an open transaction, so that the call is recorded together with your changes: call it inside "
    "transaction.atomic(), connection.transaction() or BEGIN, and without the isolation level AUTOCOMMIT"
)


def first_time(session: object, call_id: str, /) -> Coroutine[Any, Any, bool]:
    """Record a call in the open transaction of a session. Await it: False means that an earlier attempt has committed.

    Make your changes in the same transaction, and only if the result is True. If another attempt has an open transaction,
    this waits for its end. It neither commits nor rolls back. The first use creates the table ``casty_first_time`` in the
    database of the session, which may be any PostgreSQL or SQLite database. In PostgreSQL, its schema is ``casty_calls``.

    Parameters:
        session: an ``AsyncSession`` or ``AsyncConnection`` of SQLAlchemy, or an async connection of psycopg or asyncpg.
        call_id: ``self.ctx.call_id`` of a step or a method; at most 1 000 bytes. If the step has several transactions, give
            each its own id, such as ``f"{self.ctx.call_id}/2"``.

    Raises:
        SettingsError: the session is synchronous, or an argument is not allowed.
        UsageError: the session is in autocommit mode, and has no open transaction.
        StoreLayoutError: the table is missing, and the role may not create it. The error has the statement that does.

    Examples:
        >>> async with sessions.begin() as session:
        ...     if await first_time(session, self.ctx.call_id):
        ...         session.add(Invoice(order=order.id))
    """
    # No `async def`: in synchronous code, `if first_time(...)` would find a coroutine, which is always true.
    return _record_call(async_driver(session), call_id)


def first_time_sync(session: object, call_id: str, /) -> bool:
    """The form of `first_time` for a step that is a plain ``def``.

    Parameters:
        session: a ``Session`` or ``Connection`` of SQLAlchemy, ``django.db.connection``, or a connection of psycopg or
            sqlite3.
        call_id: see `first_time`.

    Examples:
        >>> with transaction.atomic():
        ...     if first_time_sync(connection, self.ctx.call_id):
        ...         Invoice.objects.create(order=order.id)
    """
    return run_to_end(_record_call(sync_driver(session), call_id))


def prune_calls(session: object, /, *, older_than: timedelta) -> Coroutine[Any, Any, int]:
    """Delete old rows of `first_time`. Await it for their number. It does not commit.

    Parameters:
        session: see `first_time`.
        older_than: the age of the rows, by the clock of the database. If a step runs again after its row was deleted, it
            repeats its changes. So choose more than the longest time for which a workflow may be paused.

    Raises:
        SettingsError: the session is synchronous, or ``older_than`` is not a positive `timedelta`.

    Examples:
        >>> async with sessions.begin() as session:
        ...     await prune_calls(session, older_than=timedelta(days=365))
    """
    return _prune(async_driver(session), older_than)


def prune_calls_sync(session: object, /, *, older_than: timedelta) -> int:
    """The form of `prune_calls` for the sessions of `first_time_sync`."""
    return run_to_end(_prune(sync_driver(session), older_than))


async def _record_call(driver: Driver, call_id: str) -> bool:
    if not call_id or not is_storable(call_id):
        refuse("call_id", call_id, f"self.ctx.call_id, or another string of 1 to {MAX_KEY_BYTES} bytes without NUL")
    if not await driver.in_transaction():
        raise UsageError(NO_TRANSACTION)
    return bool(await _with_table(driver, RECORD, partial(driver.fetch, call_id=call_id)))


async def _prune(driver: Driver, older_than: timedelta) -> int:
    if not isinstance(older_than, timedelta) or older_than <= timedelta(0):
        refuse("older_than", older_than, "a positive timedelta, such as timedelta(days=365)")
    return await _with_table(driver, PRUNE[driver.dialect], partial(driver.execute, seconds=older_than.total_seconds()))


async def _with_table[T](driver: Driver, statement: str, run: Callable[[str], Awaitable[T]]) -> T:
    """Pass ``run`` a statement whose ``{table}`` is filled in, and return its result. A missing table is created."""
    table = TABLE[driver.dialect]
    statement = statement.format(table=table)
    create = CREATE.format(table=table)

    if driver.dialect == "sqlite":
        # The write comes first. After a read, SQLite would not wait for another writer, and fail with "database is locked".
        try:
            return await run(statement)
        except Exception as error:  # each library has its own class
            if f"no such table: {table}" not in str(error):
                raise
    else:
        # In PostgreSQL, a failed statement would abort the application's transaction. So look for the table first.
        [(exists, may_create)] = await driver.fetch(FIND)
        if exists:
            return await run(statement)
        if not may_create:
            raise StoreLayoutError(
                f"the table {table} is missing, and this role may not create it: let an administrator run "
                f"`CREATE SCHEMA IF NOT EXISTS {SCHEMA}; {create}`, and grant the role USAGE on the schema, INSERT on the "
                "table, and SELECT and DELETE for prune_calls"
            )

        # This also waits for another transaction that is creating the table.
        await driver.execute(CREATE_SCHEMA.format(schema=SCHEMA))

    await driver.execute(create)
    return await run(statement)
