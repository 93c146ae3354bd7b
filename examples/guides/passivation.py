"""Accounts that are passivated: after a minute without messages, if there are too many, or at their own request."""

from __future__ import annotations

import os
from dataclasses import dataclass

import anyio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, Passivation

SAVED: dict[str, int] = {}
"""Stands in for a database. With a real one, use fencing tokens: see docs/how-to/fence-your-database.md."""


@dataclass(frozen=True)
class Deposit:
    account: str
    amount: int


@dataclass(frozen=True)
class GetBalance:
    account: str
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class Close:
    """The stop message. The account saves its balance and stops."""

    account: str = ""


AccountMsg = Deposit | GetBalance | Close


def account(entity_id: str) -> Behavior[AccountMsg]:
    def holding(balance: int) -> Behavior[AccountMsg]:
        async def receive(ctx: ActorContext[AccountMsg], msg: AccountMsg) -> Behavior[AccountMsg]:
            match msg:
                case Deposit():
                    return holding(balance + msg.amount)
                case GetBalance(reply_to=reply_to):
                    reply_to.tell(balance)
                    if balance >= 100:
                        ctx.passivate()  # the next incarnation handles later messages
                    return Behaviors.same()
                case Close():
                    SAVED[entity_id] = balance
                    print(f"{entity_id} stops with {balance}")
                    return Behaviors.stopped()

        return Behaviors.receive(receive)

    return holding(SAVED.get(entity_id, 0))


def account_of(msg: AccountMsg) -> str:
    return msg.account


async def main() -> None:
    async with ClusteredActorSystem(name="bank", host="127.0.0.1", port=0, node_id="node-1") as system:
        accounts = system.spawn(
            Behaviors.sharded(
                account,
                num_shards=10,
                extract_entity_id=account_of,  # messages contain the entity id
                passivation=Passivation(idle=60.0, limit=2),
                stop_message=Close(),
            ),
            "account",
        )
        for name in ("ann", "bob", "ann", "cleo"):  # cleo is the third account, so bob is passivated
            accounts.tell(Deposit(name, 30))
            await anyio.sleep(0.05)
        accounts.tell(Deposit("ann", 40))
        total = await system.ask(accounts, GetBalance, "ann")
        print(f"ann has {total}")
        accounts.tell(Deposit("ann", 1))  # ann is being passivated: the message waits until she runs again
        total = await system.ask(accounts, GetBalance, "ann")
        print(f"ann has {total}")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
