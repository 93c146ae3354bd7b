"""The front node. It starts three other nodes, restarts each of them under load, and kills one.

It is a member of the cluster without entities, and calls those of other nodes. From the root of the checkout:

python -m examples.shop.front
"""

import logging
import os
import sys
import tempfile
from collections.abc import Collection
from pathlib import Path

import anyio
from anyio.abc import Process

from casty_trio import Actor, ActorRef, Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope, Terminated
from casty_trio.errors import AskError
from examples.shop.entities import (
    NUM_SHARDS,
    OPEN_ACCOUNTS,
    ROLE,
    SETTINGS,
    STATE,
    SYSTEM,
    AccountMessage,
    Cart,
    Deposit,
    GetBalance,
    Loyalty,
    account,
)

ROOT = Path(__file__).parents[2]
NODES = ("back-1", "back-2", "back-3")
USERS = tuple(f"user-{number}" for number in range(1, 31))
TIMEOUT = 30.0
"""Seconds for one step, also on a slow machine."""


class Watcher(Actor):
    """Stops when the loyalty entity of a user has stopped."""

    def __init__(self, user: str) -> None:
        self.ctx.watch(self.ctx.cluster.entity_ref("Loyalty", user))

    async def on_terminated(self, signal: Terminated) -> None:
        self.ctx.stop(self)


class Shop:
    """The front node, and the processes of the other nodes."""

    def __init__(self, system: ClusteredActorSystem, folder: Path) -> None:
        self.system = system
        self.processes: dict[str, Process] = {}
        self.folder = folder
        accounts = Behaviors.sharded(account, num_shards=NUM_SHARDS, role=ROLE, proxy=True)
        self.accounts: ActorRef[ShardEnvelope[AccountMessage]] = system.spawn(accounts, "account")

    async def start(self, name: str) -> None:
        """Start a node."""
        command = [sys.executable, "-m", "examples.shop.node", name, str(self.folder)]
        self.processes[name] = await anyio.open_process(command, cwd=ROOT, stdin=None, stdout=None, stderr=None)

    async def deposit(self, user: str, amount: int) -> int:
        """Deposit coins, and return the new balance."""
        return await self.system.ask(self.accounts, lambda r: ShardEnvelope(user, Deposit(amount, r)), timeout=TIMEOUT)

    async def balance(self, user: str) -> int:
        return await self.system.ask(self.accounts, lambda r: ShardEnvelope(user, GetBalance(r)), timeout=TIMEOUT)

    def cart(self, user: str) -> Cart:
        return self.system.entity(Cart, user, call_timeout=TIMEOUT)

    async def coins(self) -> int:
        """The number of coins in all accounts."""
        return sum([await self.balance(user) for user in USERS])

    async def wait_for_hosts(self, names: Collection[str]) -> None:
        """Wait until all of these nodes have accounts, and no others."""
        with anyio.fail_after(TIMEOUT):
            while {await self.node_of(user) for user in USERS} != set(names):  # noqa: ASYNC110 - the inspector has no events
                await anyio.sleep(0.2)

    async def wait_for_restart(self, lost: str) -> None:
        """Wait until all accounts of the lost node run on other nodes."""
        with anyio.fail_after(TIMEOUT):
            async with self.system.subscribe(OPEN_ACCOUNTS) as listings:
                async for listing in listings:
                    nodes = [member.address for member in self.system.members if member.node_id != lost]
                    if {each.ref.address.name for each in listing.instances if each.node in nodes} == set(USERS):
                        return

    async def wait_for_passivation(self, user: str) -> None:
        """Wait until the loyalty entity of a user is passivated."""
        with anyio.fail_after(TIMEOUT):
            watcher = await self.system.start(Watcher, user)
            await self.system.wait_stopped(watcher)

    async def node_of(self, user: str) -> str:
        """The node with the account of a user."""
        return (await self.system.inspector.entity("account", user)).node or ""


async def open_shop(shop: Shop) -> None:
    print("── Three nodes ──")
    for name in NODES:
        await shop.start(name)
    await shop.system.wait_for(1 + len(NODES))
    for user in USERS:
        await shop.deposit(user, 100)
    await shop.wait_for_hosts(NODES)
    await shop.cart("user-1").add("book")
    await shop.cart("user-1").add("pen")
    print(f"{len(USERS)} accounts on {len(NODES)} nodes, with {await shop.coins()} coins")
    print(f"The cart of user-1: {', '.join(await shop.cart('user-1').items())}")


async def restart_all(shop: Shop) -> None:
    print("\n── Each node is restarted, while accounts are in use ──")
    balances = dict.fromkeys(USERS, 100)
    failed: list[AskError] = []

    async def use(user: str) -> None:
        while True:
            try:
                balances[user] = await shop.deposit(user, 1)
            except AskError as error:
                failed.append(error)
            await anyio.sleep(0.1)

    async with anyio.create_task_group() as tasks:
        for user in USERS:
            tasks.start_soon(use, user)
        for name in NODES:
            shop.processes[name].terminate()
            code = await shop.processes[name].wait()
            print(f"{name} has handed over its entities and ended with {code}; it is started again")
            await shop.start(name)
            await shop.system.wait_for(1 + len(NODES))
        await shop.wait_for_hosts(NODES)
        tasks.cancel_scope.cancel()
    print(f"Failed asks: {len(failed)}")
    print(f"Accounts that lost a confirmed deposit: {sum([await shop.balance(user) < balances[user] for user in USERS])}")


async def kill_one(shop: Shop) -> None:
    print("\n── The node with the account of user-1 is killed ──")
    coins = await shop.coins()
    for user in USERS:
        await shop.cart(user).add("stamp")
    lost = await shop.node_of("user-1")
    shop.processes[lost].kill()
    await shop.wait_for_hosts([name for name in NODES if name != lost])
    await shop.wait_for_restart(lost)
    print("Its accounts run on the other two nodes again, without a new message")
    print(f"Coins that were lost: {coins - await shop.coins()}")
    print(f"Carts that were lost: {sum(['stamp' not in await shop.cart(user).items() for user in USERS])}")


async def use_client(shop: Shop) -> None:
    print("\n── A client, over TCP ──")
    async with ClusterClient(system_name=SYSTEM, store=shop.folder / STATE) as client:
        loyalty = client.entity(Loyalty, "user-1", call_timeout=TIMEOUT)
        await loyalty.earn(100)
        await loyalty.earn(50)
        print(f"user-1 has {await loyalty.points()} points")
        await shop.wait_for_passivation("user-1")
        print(f"After a second without calls, they are passivated. user-1 still has {await loyalty.points()} points")


async def main(folder: Path) -> None:
    system = ClusteredActorSystem(SYSTEM, node_id="front", settings=SETTINGS, store=folder / STATE)
    async with system:
        shop = Shop(system, folder)
        try:
            await open_shop(shop)
            await restart_all(shop)
            await kill_one(shop)
            await use_client(shop)
        finally:
            for process in shop.processes.values():
                if process.returncode is None:
                    process.terminate()
            for process in shop.processes.values():
                await process.wait()


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    logging.getLogger("casty_trio").setLevel("ERROR")  # otherwise it logs warnings about the killed node
    with tempfile.TemporaryDirectory() as place:
        anyio.run(main, Path(place), backend=loop)
