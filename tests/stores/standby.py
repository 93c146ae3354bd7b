"""Imitates a failover to an asynchronous standby."""

import sqlite3
from collections.abc import Callable
from contextlib import closing

from casty_trio.stores import MemoryStore


def stop_replication(store: MemoryStore) -> Callable[[], None]:
    """Return a function for the failover, in which the store loses all commits from now until then."""
    primary = store._database.connection
    content = primary.serialize()

    def fail_over() -> None:
        with closing(sqlite3.connect(":memory:")) as standby:
            standby.deserialize(content)
            standby.backup(primary)

    return fail_over
