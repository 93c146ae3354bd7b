"""Accounts that are passivated: after a minute without calls, if there are too many, or at their own request."""

import os
from collections.abc import AsyncIterator
from dataclasses import dataclass

import anyio

from casty_trio import Actor, Behaviors, ClusteredActorSystem, Passivation, resource

SAVED: dict[str, int] = {}
"""Stands in for a database. database_pool.py has a real one, with a pool of connections and transactions."""


@dataclass
class Balance:
    amount: int


class Account(Actor):
    @resource
    async def balance(self) -> AsyncIterator[Balance]:
        """Load the balance when the actor starts, and save it when the actor stops."""
        balance = Balance(SAVED.get(self.ctx.id, 0))
        print(f"{self.ctx.id} starts with {balance.amount}")
        try:
            yield balance
        finally:
            SAVED[self.ctx.id] = balance.amount

    async def deposit(self, amount: int) -> None:
        self.balance.amount += amount

    async def log_out(self) -> None:
        self.ctx.passivate()


async def main() -> None:
    async with ClusteredActorSystem("bank") as system:
        system.spawn(Behaviors.sharded(Account, passivation=Passivation(idle=60.0, limit=2)))
        for name in ("ann", "bob", "ann", "cleo"):
            await system.proxy(Account, name).deposit(30)

        # Cleo was the third account, and bob the least recently used one. So this call starts bob again.
        bob = system.proxy(Account, "bob")
        await bob.deposit(5)

        await bob.log_out()
        await bob.deposit(1)  # waits until bob has stopped, and then goes to a new object
    print("saved:", ", ".join(f"{name} {amount}" for name, amount in sorted(SAVED.items())))


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
