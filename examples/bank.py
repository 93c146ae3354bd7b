"""A bank on three nodes. Accounts transfer money while each node is killed once, and the total stays correct.

The program repeats no calls, and no call is lost, because an account stores its tells together with its balance.
"""

import logging
import os
import random
import subprocess
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import anyio

from casty_trio import ApplicationError, ClusterClient, ClusteredActorSystem, Entity

OWNERS = [f"owner-{number}" for number in range(10)]
TOTAL = 100 * len(OWNERS)


@dataclass
class Balance:
    amount: int = 100


class NotEnoughMoney(ApplicationError):
    pass


class Account(Entity[Balance], num_shards=12):
    async def balance(self) -> int:
        return self.state.amount

    async def deposit(self, amount: int) -> None:
        self.state.amount += amount

    async def transfer(self, to: str, amount: int) -> None:
        if amount > self.state.amount:
            raise NotEnoughMoney(self.state.amount)
        self.state.amount -= amount
        self.ctx.tell(self.ctx.entity(Account, to).deposit, amount)


async def run_node(store: str) -> None:
    async with ClusteredActorSystem("bank", store=store) as system:
        system.serve(Account)
        await anyio.sleep_forever()


async def transfer_money(client: ClusterClient, transfers: int) -> None:
    for _ in range(transfers):
        source, target = random.sample(OWNERS, 2)
        with suppress(NotEnoughMoney):
            await client.entity(Account, source, call_timeout=30).transfer(target, 5)


async def check_total(client: ClusterClient) -> None:
    # The last deposits may still be on the way, so a wrong total gets some time to become right.
    deadline = anyio.current_time() + 60
    while True:
        total = sum([await client.entity(Account, owner, call_timeout=30).balance() for owner in OWNERS])
        if total == TOTAL:
            print(f"the total is {total}")
            return
        if anyio.current_time() > deadline:
            raise RuntimeError(f"the total is {total}, but should be {TOTAL}")
        await anyio.sleep(1)


def stop(node: subprocess.Popen[bytes]) -> None:
    node.kill()
    node.wait()


async def main(store: Path) -> None:
    def start() -> subprocess.Popen[bytes]:
        return subprocess.Popen([sys.executable, __file__, store])

    def connect() -> ClusterClient:
        return ClusterClient(system_name="bank", store=store, connect_timeout=30)

    print("starting 3 nodes, for 2000 transfers")
    nodes = [start() for _ in range(3)]
    try:
        async with connect() as client, anyio.create_task_group() as tasks:
            for _ in range(20):
                tasks.start_soon(transfer_money, client, 100)
            for number in range(3):
                await anyio.sleep(1)
                stop(nodes[number])
                nodes[number] = start()
                print(f"killed node {number + 1} of 3, and started a new one")
                await anyio.sleep(4)
        print("all transfers are done")
        async with connect() as client:
            await check_total(client)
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
