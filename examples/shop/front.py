"""The front node. It starts three other nodes, restarts each of them under load, and kills one.

It is a member of the cluster without entities, and sends messages to those of other nodes. From the root of the checkout:

python -m examples.shop.front
"""

from __future__ import annotations

import logging
import os
import sys
import tempfile
from collections.abc import Collection
from functools import partial
from pathlib import Path

import anyio
from anyio.abc import Process

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope
from casty_trio.errors import AskError
from examples.shop.entities import (
    NUM_SHARDS,
    OPEN_ACCOUNTS,
    ROLE,
    SETTINGS,
    STATE,
    SYSTEM,
    AccountMessage,
    AddItem,
    AddPoints,
    CartMessage,
    Deposit,
    GetBalance,
    GetPoints,
    LoyaltyMessage,
    ViewCart,
    account,
    cart,
    loyalties,
)

ROOT = Path(__file__).parents[2]
NODES = ("back-1", "back-2", "back-3")
USERS = tuple(f"user-{number}" for number in range(1, 31))
TIMEOUT = 30.0
"""Seconds for one step, also on a slow machine."""


class Shop:
    """The front node, and the processes of the other nodes."""

    def __init__(self, system: ClusteredActorSystem, folder: Path) -> None:
        self.system = system
        self.processes: dict[str, Process] = {}
        self.folder = folder
        sharded = partial(Behaviors.sharded, num_shards=NUM_SHARDS, role=ROLE, proxy=True)
        self.carts: ActorRef[ShardEnvelope[CartMessage]] = system.spawn(sharded(cart), "cart")
        self.accounts: ActorRef[ShardEnvelope[AccountMessage]] = system.spawn(sharded(account), "account")
        self.loyalty: ActorRef[ShardEnvelope[LoyaltyMessage]] = system.spawn(loyalties(proxy=True), "loyalty")

    async def start(self, name: str) -> None:
        """Start a node."""
        command = [sys.executable, "-m", "examples.shop.node", name, str(self.folder)]
        self.processes[name] = await anyio.open_process(command, cwd=ROOT, stdin=None, stdout=None, stderr=None)

    async def deposit(self, user: str, amount: int) -> int:
        """Deposit coins, and return the new balance."""
        return await self.system.ask(self.accounts, lambda r: ShardEnvelope(user, Deposit(amount, r)), timeout=TIMEOUT)

    async def balance(self, user: str) -> int:
        return await self.system.ask(self.accounts, lambda r: ShardEnvelope(user, GetBalance(r)), timeout=TIMEOUT)

    async def items(self, user: str) -> tuple[str, ...]:
        return await self.system.ask(self.carts, lambda r: ShardEnvelope(user, ViewCart(r)), timeout=TIMEOUT)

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
        ended = anyio.Event()

        def watch(ctx: ActorContext[None]) -> Behavior[None]:
            ctx.watch(self.system.entity_ref("loyalty", user))
            return Behaviors.receive(lambda ctx, message: None, lambda ctx, signal: ended.set())

        with anyio.fail_after(TIMEOUT):
            watcher = self.system.spawn(Behaviors.setup(watch))
            await ended.wait()
            await self.system.stop(watcher)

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
    shop.carts.tell(ShardEnvelope("user-1", AddItem("book")))
    shop.carts.tell(ShardEnvelope("user-1", AddItem("pen")))
    print(f"{len(USERS)} accounts on {len(NODES)} nodes, with {await shop.coins()} coins")
    print(f"The cart of user-1: {', '.join(await shop.items('user-1'))}")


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
        shop.carts.tell(ShardEnvelope(user, AddItem("stamp")))
        await shop.items(user)
    lost = await shop.node_of("user-1")
    shop.processes[lost].kill()
    await shop.wait_for_hosts([name for name in NODES if name != lost])
    await shop.wait_for_restart(lost)
    print("Its accounts run on the other two nodes again, without a new message")
    print(f"Coins that were lost: {coins - await shop.coins()}")
    print(f"Carts that were lost: {sum(['stamp' not in await shop.items(user) for user in USERS])}")


async def use_client(shop: Shop) -> None:
    print("\n── A client, over TCP ──")
    async with ClusterClient(system_name=SYSTEM, store=shop.folder / STATE) as client:
        points: ActorRef[LoyaltyMessage] = client.entity_ref("loyalty", "user-1")
        points.tell(AddPoints(100))
        points.tell(AddPoints(50))
        ask = partial(client.ask, points, GetPoints, timeout=TIMEOUT)
        print(f"user-1 has {await ask()} points")
        await shop.wait_for_passivation("user-1")
        print(f"After a second without messages, they are passivated. user-1 still has {await ask()} points")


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
