"""Synchronous code, such as a view of Django or a task of Celery, calls an entity of the cluster."""

import os
from concurrent.futures import Future
from threading import Thread

import anyio

from casty_trio import ClusteredActorSystem, Entity, SyncClient
from casty_trio.stores import MemoryStore

SECRET = os.urandom(32).hex()  # usually from a file or the environment


class Cart(Entity[int]):
    async def add(self, price: int) -> int:
        self.state += price
        return self.state


async def run_node(address: Future[tuple[str, int]]) -> None:
    """A node, which usually has its own process."""
    async with ClusteredActorSystem("shop", store=MemoryStore(), secret=SECRET) as system:
        system.serve(Cart)
        address.set_result(system.self_node.address)
        await anyio.sleep_forever()


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    node_address = Future[tuple[str, int]]()
    Thread(target=lambda: anyio.run(run_node, node_address, backend=loop), daemon=True).start()
    with SyncClient([node_address.result()], "shop", secret=SECRET) as client:
        for price in (30, 12):
            print("total:", client.entity(Cart, "ann").call(Cart.add, price))
