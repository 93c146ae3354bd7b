"""Sharded accounts that load and save their balances through a pool of database connections. The node restarts once.

pip install "sqlalchemy[asyncio]" aiosqlite
python examples/guides/database_pool.py

For PostgreSQL, install asyncpg, and pass a URL such as postgresql+asyncpg://shop@localhost/shop. SQLAlchemy needs asyncio.
An account is saved only when it stops, so a crash loses its latest deposits. If that must not happen, use an Entity.
With several nodes, also refuse the late save of a node that was paused: see docs/how-to/fence-your-database.md.
"""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from tempfile import TemporaryDirectory

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from casty_trio import Actor, Behaviors, ClusteredActorSystem, resource

CREATE = text("CREATE TABLE IF NOT EXISTS accounts (owner TEXT PRIMARY KEY, amount INTEGER NOT NULL)")
INSERT = text("INSERT INTO accounts VALUES (:owner, 0) ON CONFLICT DO NOTHING")
LOAD = text("SELECT amount FROM accounts WHERE owner = :owner")
SAVE = text("UPDATE accounts SET amount = :amount WHERE owner = :owner")


@dataclass
class Balance:
    amount: int


class Account(Actor):
    def __init__(self, pool: AsyncEngine) -> None:
        self._pool = pool

    @resource
    async def balance(self) -> AsyncIterator[Balance]:
        """Load the balance when the actor starts, and save it when the actor stops."""
        owner = {"owner": self.ctx.id}

        # `begin` borrows a connection for one transaction. The actor keeps none while it runs, or the pool would run out.
        async with self._pool.begin() as connection:
            await connection.execute(INSERT, owner)
            balance = Balance((await connection.execute(LOAD, owner)).scalar_one())

        try:
            yield balance
        finally:
            async with self._pool.begin() as connection:
                await connection.execute(SAVE, {**owner, "amount": balance.amount})

    async def deposit(self, amount: int) -> int:
        self.balance.amount += amount
        return self.balance.amount


@asynccontextmanager
async def open_node(url: str) -> AsyncIterator[ClusteredActorSystem]:
    """Run a node whose accounts share two connections. The pool closes after the node, because the last saves need it."""
    pool = create_async_engine(url, pool_size=2, max_overflow=0)
    try:
        async with pool.begin() as connection:
            await connection.execute(CREATE)
        async with ClusteredActorSystem("bank") as node:
            node.spawn(Behaviors.sharded(Behaviors.of(Account, pool)))
            yield node
    finally:
        await pool.dispose()


async def main(url: str) -> None:
    for start in ("first start", "second start"):
        async with open_node(url) as node:
            accounts = [node.proxy(Account, f"customer-{number}") for number in range(20)]
            balances = await asyncio.gather(*(account.deposit(30) for account in accounts))
            print(f"{start}: {len(accounts)} accounts have {sum(balances)}")


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        asyncio.run(main(sys.argv[1] if sys.argv[1:] else f"sqlite+aiosqlite:///{folder}/bank.db"))
