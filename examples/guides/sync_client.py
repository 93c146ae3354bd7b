"""Synchronous code, such as a view of Django or a task of Celery, asks an entity of the cluster."""

from __future__ import annotations

import atexit
import os
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache
from threading import Lock, Thread

import anyio
from anyio.from_thread import BlockingPortal, start_blocking_portal

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem


@dataclass(frozen=True)
class Add:
    price: int
    reply_to: ActorRef[int]


lock = Lock()


@cache
def connect(node: tuple[str, int]) -> tuple[BlockingPortal, ClusterClient]:
    """Open the client of this process, and a thread with an event loop for it."""
    with ExitStack() as stack:
        portal = stack.enter_context(start_blocking_portal())
        block = ClusterClient([node], "shop")
        client = stack.enter_context(portal.wrap_async_context_manager(block))
        atexit.register(stack.pop_all().close)
        return portal, client


def add_to_cart(node: tuple[str, int], user: str, price: int) -> int:
    """Return the new total. Any thread may call this."""
    with lock:  # the first calls of two threads may come at the same time
        portal, client = connect(node)
    own_cart: ActorRef[Add] = portal.call(client.entity_ref, "cart", user)
    total: int = portal.call(client.ask, own_cart, lambda reply_to: Add(price, reply_to))
    return total


def cart(user: str, total: int = 0) -> Behavior[Add]:
    def receive(ctx: ActorContext[Add], message: Add) -> Behavior[Add]:
        message.reply_to.tell(total + message.price)
        return cart(user, total + message.price)

    return Behaviors.receive(receive)


async def run_node(address: Future[tuple[str, int]]) -> None:
    """A node, which usually has its own process."""
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "node-1") as system:
        system.spawn(Behaviors.sharded(cart), "cart")
        address.set_result(system.self_node.address)
        await anyio.sleep_forever()


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    node_address = Future[tuple[str, int]]()
    Thread(target=lambda: anyio.run(run_node, node_address, backend=loop), daemon=True).start()
    for price in (30, 12):
        print("total:", add_to_cart(node_address.result(), "ann", price))
