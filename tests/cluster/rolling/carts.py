"""Sharded actors that save to PostgreSQL through a small pool when they stop. As a program, it runs one of their nodes."""

from collections.abc import AsyncIterator
from typing import Any

import anyio
import psycopg

from casty_trio import Actor, Behaviors, ClusteredActorSystem, message, resource
from tests.cluster.membership.chaos.child import Child

POOL_SIZE = 2
SAVE_SECONDS = 0.05


class Pool:
    """A few connections. Its statements run in threads, so it works on each event loop."""

    def __init__(self, database: str) -> None:
        self._idle = [psycopg.connect(database, autocommit=True) for _ in range(POOL_SIZE)]
        self._limiter = anyio.CapacityLimiter(POOL_SIZE)

    async def fetch(self, statement: str, *values: object) -> Any:
        """Wait for a free connection, run a statement, and return the first value of its result."""

        def run() -> Any:
            connection = self._idle.pop()
            try:
                return connection.execute(statement.encode(), values).fetchall()[0][0]
            finally:
                self._idle.append(connection)

        return await anyio.to_thread.run_sync(run, limiter=self._limiter)


# The explicit name is the same in the test and in the program, where this module is `__main__`.
@message("tests:Cart")
class Cart(Actor):
    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._items = 0

    @resource
    async def row(self) -> AsyncIterator[None]:
        self._items = await self._pool.fetch("SELECT items FROM carts WHERE id = %s", self.ctx.id)
        try:
            yield
        finally:
            save = "UPDATE carts SET items = %s WHERE id = %s RETURNING pg_sleep(%s)"
            await self._pool.fetch(save, self._items, self.ctx.id, SAVE_SECONDS)

    async def add(self) -> int:
        self._items += 1
        return self._items


class CartNode(Child):
    def populate(self, system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(Behaviors.of(Cart, Pool(self.options["database"])), num_shards=4))


if __name__ == "__main__":
    CartNode.main()
