"""Looks after Django's database connections in steps and methods, as Django does in requests.

Django keeps one connection in each thread, and replaces a broken or old one only at the start and the end of a request. A
node has no requests. So after a restart of the database, all queries in a thread would fail forever.

Django is not imported here. A program that does not use it pays for a look-up in `sys.modules`.
"""

import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

import sniffio

from casty_trio._base.failures import leaf_errors


@contextmanager
def working_connections() -> Generator[None]:
    """Close this thread's broken or expired connections of Django before and after the block."""
    _close_broken_connections()
    try:
        yield
    finally:
        for connection in _idle_connections():
            connection.close_if_unusable_or_obsolete()


async def close_broken_async_connections(failure: BaseException) -> None:
    """Close Django's broken connections in the thread in which it runs the queries of async code.

    This happens only on asyncio, and only if ``failure`` contains a database error of Django.
    """
    database_error = getattr(sys.modules.get("django.db"), "Error", ())
    errors = [each for leaf in leaf_errors(failure) for each in (leaf, leaf.__context__)]
    if any(isinstance(each, database_error) for each in errors) and sniffio.current_async_library() == "asyncio":
        await sys.modules["asgiref.sync"].sync_to_async(_close_broken_connections)()


def _close_broken_connections() -> None:
    for connection in _idle_connections():
        if connection.is_usable():
            connection.close_if_unusable_or_obsolete()
        else:
            connection.close()
    # A pool's own health check doubles its delay after each broken connection, and so times out at the sixth.
    for pool in _open_pools():
        pool.check()


def _open_pools() -> list[Any]:
    if (connections := _connections()) is None:
        return []
    pooled = [connections[alias] for alias, settings in connections.settings.items() if settings["OPTIONS"].get("pool")]
    return [each.pool for each in pooled if each.vendor == "postgresql" and not each.pool.closed]


def _idle_connections() -> list[Any]:
    """The open connections of this thread that are not inside ``atomic()``."""
    # A connection in ``atomic()`` belongs to a test, which runs steps in its own thread.
    if (connections := _connections()) is None:
        return []
    return [each for each in connections.all(initialized_only=True) if each.connection and not each.in_atomic_block]


def _connections() -> Any:
    """Return ``django.db.connections``; None if the program has not configured Django."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    return connections if connections is not None and sys.modules["django.conf"].settings.configured else None
