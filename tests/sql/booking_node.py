"""A node whose steps write into the user's tables. Run it with the store and the name of an event loop."""

import os
import signal
import sqlite3
import sys
from contextlib import closing
from typing import Any

import anyio
import psycopg

from casty_trio import ClusteredActorSystem, Entity, Workflow, step
from casty_trio.sql import first_time_sync
from casty_trio.sql._drivers import run_to_end, sync_driver

FATAL = "fatal"
"""The booking whose step kills its node, after its own commit and before that of its result."""


class Tally(Entity[list[str]], num_shards=4):
    """Shows a message that was delivered twice, which a second start of a workflow would not."""

    async def add(self, name: str) -> None:
        self.state.append(name)

    async def names(self) -> list[str]:
        return self.state


class Booking(Workflow[str, bool]):
    """Returns whether the last attempt of its step was the first to commit."""

    def __init__(self, database: str) -> None:
        self.database = database

    @step
    def book(self, name: str) -> bool:
        is_postgres = self.database.startswith("postgresql:")
        connection: Any = psycopg.connect(self.database) if is_postgres else sqlite3.connect(self.database, timeout=30)
        with closing(connection), connection:
            if is_first := first_time_sync(connection, self.ctx.call_id):
                run_to_end(sync_driver(connection).execute("INSERT INTO booked VALUES (:name)", name=name))
        if is_first and name == FATAL:
            os.kill(os.getpid(), signal.SIGKILL)
        return is_first

    async def run(self, name: str) -> bool:
        return await self.book(name)


async def serve(store: str) -> None:
    async with ClusteredActorSystem("hotel", store=store) as system:
        system.serve(Tally)
        system.serve(Booking, store)
        await anyio.sleep_forever()


def main() -> None:
    anyio.run(serve, sys.argv[1], backend=sys.argv[2])
