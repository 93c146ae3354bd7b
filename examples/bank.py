"""A bank on three nodes. Accounts transfer money while each node is killed once, and the total stays correct.

The program repeats no messages, and no ask fails, because accounts store their outgoing messages together with the balance.
"""

from __future__ import annotations

import logging
import os
import random
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import anyio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope

OWNERS = [f"owner-{number}" for number in range(10)]


@dataclass(frozen=True)
class Transfer:
    to: str
    amount: int
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class Credit:
    amount: int


Command = Transfer | Credit


def account(owner: str) -> Behavior[Command]:
    def on_command(ctx: ActorContext[Command], balance: int, message: Command) -> int | Behavior[Command]:
        match message:
            case Transfer(_, amount, reply_to) if amount > balance:
                reply_to.tell(balance)
                return Behaviors.same()
            case Transfer(to, amount, reply_to):
                ctx.system.entity_ref("account", to).tell(Credit(amount))
                reply_to.tell(balance - amount)
                return balance - amount
            case Credit(amount):
                return balance + amount

    return Behaviors.durable_state(initial_state=100, on_command=on_command)


async def run_node(store: str) -> None:
    async with ClusteredActorSystem("bank", store=store) as system:
        system.spawn(Behaviors.sharded(account, num_shards=12), "account")
        await anyio.sleep_forever()


async def transfer_money(client: ClusterClient, transfers: int) -> None:
    accounts: ActorRef[ShardEnvelope[Command]] = client.entity_ref("account", num_shards=12)
    for _ in range(transfers):
        source, target = random.sample(OWNERS, 2)
        await client.ask(accounts, lambda r, s=source, t=target: ShardEnvelope(s, Transfer(t, 5, r)), timeout=30)


def stop(node: subprocess.Popen[bytes]) -> None:
    node.kill()
    node.wait()


async def main(store: Path) -> None:
    def start() -> subprocess.Popen[bytes]:
        return subprocess.Popen([sys.executable, __file__, store])

    def connect() -> ClusterClient:
        return ClusterClient(system_name="bank", store=store, messages=[Command], connect_timeout=30)

    nodes = [start() for _ in range(3)]
    try:
        async with connect() as client, anyio.create_task_group() as tasks:
            for _ in range(20):
                tasks.start_soon(transfer_money, client, 100)
            for number in range(3):
                await anyio.sleep(1)
                stop(nodes[number])
                nodes[number] = start()
                await anyio.sleep(4)
        print("2000 transfers, and 3 nodes were killed")
        async with connect() as client:
            accounts: ActorRef[ShardEnvelope[Command]] = client.entity_ref("account", num_shards=12)
            total = 0
            while total != 100 * len(OWNERS):  # the last credits may still be on the way
                balances = [await client.ask(accounts, lambda r, o=o: ShardEnvelope(o, Transfer(o, 0, r))) for o in OWNERS]
                total = sum(balances)
        print(f"the total is {total}")
    finally:
        for node in nodes:
            stop(node)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    logging.getLogger("casty_trio").setLevel("CRITICAL")  # otherwise it logs warnings about the killed nodes
    if len(sys.argv) > 1:
        anyio.run(run_node, sys.argv[1], backend=loop)
    else:
        with tempfile.TemporaryDirectory() as place:
            anyio.run(main, Path(place, "bank.db"), backend=loop)
