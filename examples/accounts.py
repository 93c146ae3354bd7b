"""Accounts on one node, and transfers between them: entities that talk to each other by type and id.

Their balances are in a file, so they are still there after a restart.
"""

from __future__ import annotations

import os
import tempfile
from dataclasses import dataclass
from pathlib import Path

import anyio

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    ShardEnvelope,
)


@dataclass(frozen=True)
class Deposit:
    amount: int


@dataclass(frozen=True)
class Transfer:
    """If the balance is sufficient, the account that receives the money sends the reply."""

    amount: int
    to: ActorRef[AccountMessage]
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Accept:
    amount: int
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class GetBalance:
    reply_to: ActorRef[int]


AccountMessage = Deposit | Transfer | Accept | GetBalance
Accounts = ActorRef[ShardEnvelope[AccountMessage]]


def account(owner: str) -> Behavior[AccountMessage]:
    """An account handles one message at a time, so it never spends the same money twice. Its state is the balance."""

    def on_command(
        ctx: ActorContext[AccountMessage], balance: int, message: AccountMessage
    ) -> int | Behavior[AccountMessage]:
        match message:
            case Deposit(amount):
                return balance + amount
            case Transfer(amount, _, reply_to) if amount > balance:
                reply_to.tell(f"{owner} has only {balance}")
                return Behaviors.same()
            case Transfer(amount, to, reply_to):
                to.tell(Accept(amount, reply_to))  # is sent after the new balance is stored
                return balance - amount
            case Accept(amount, reply_to):
                reply_to.tell(f"{owner} has got {amount}")
                return balance + amount
            case GetBalance(reply_to):
                reply_to.tell(balance)
                return Behaviors.same()

    return Behaviors.durable_state(initial_state=0, on_command=on_command)


async def transfer(system: ClusteredActorSystem, accounts: Accounts) -> None:
    accounts.tell(ShardEnvelope("ann", Deposit(120)))
    bob: ActorRef[AccountMessage] = system.entity_ref("account", "bob")
    for amount in (50, 100):
        print(await system.ask(accounts, lambda r, amount=amount: ShardEnvelope("ann", Transfer(amount, bob, r))))


async def show_balances(system: ClusteredActorSystem, accounts: Accounts) -> None:
    for owner in ("ann", "bob"):
        balance = await system.ask(accounts, lambda r, owner=owner: ShardEnvelope(owner, GetBalance(reply_to=r)))
        print(f"{owner}: {balance}")


async def main(folder: Path) -> None:
    for use in (transfer, show_balances):  # the node starts twice
        async with ClusteredActorSystem("bank", store=folder / "bank.db") as system:
            await use(system, system.spawn(Behaviors.sharded(account, num_shards=100), "account"))


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    with tempfile.TemporaryDirectory() as place:
        anyio.run(main, Path(place), backend=loop)
