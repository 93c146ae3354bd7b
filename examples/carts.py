"""Shopping carts on one node: an actor for each user, started by the first message that names the user.

Their items are in a file, so they are still there after a restart.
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
class Add:
    sku: str


@dataclass(frozen=True)
class View:
    reply_to: ActorRef[tuple[str, ...]]


CartMessage = Add | View
Carts = ActorRef[ShardEnvelope[CartMessage]]


Items = tuple[str, ...]


def cart(user: str) -> Behavior[CartMessage]:
    def on_command(ctx: ActorContext[CartMessage], items: Items, message: CartMessage) -> Items | Behavior[CartMessage]:
        match message:
            case Add(sku):
                return (*items, sku)
            case View(reply_to):
                reply_to.tell(items)
                return Behaviors.same()

    return Behaviors.durable_state(initial_state=(), on_command=on_command)


async def shop(system: ClusteredActorSystem, carts: Carts) -> None:
    carts.tell(ShardEnvelope("user-42", Add("book-1")))
    carts.tell(ShardEnvelope("user-42", Add("pen-3")))
    carts.tell(ShardEnvelope("user-7", Add("lamp-2")))
    for user in ("user-42", "user-7", "user-1"):
        items = await system.ask(carts, lambda r, user=user: ShardEnvelope(user, View(reply_to=r)))
        print(f"{user}: {', '.join(items) or 'nothing yet'}")
    report = system.report().type("cart")
    print(f"{report.running} carts in {report.num_shards} shards")


async def shop_again(system: ClusteredActorSystem, carts: Carts) -> None:
    one: ActorRef[CartMessage] = system.entity_ref("cart", "user-7")  # the same actor, without an envelope
    one.tell(Add("bulb-5"))
    print(f"user-7: {', '.join(await system.ask(one, View))}")


async def main(folder: Path) -> None:
    for use in (shop, shop_again):  # the node starts twice
        async with ClusteredActorSystem("shop", store=folder / "shop.db") as system:
            await use(system, system.spawn(Behaviors.sharded(cart, num_shards=100), "cart"))


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    with tempfile.TemporaryDirectory() as place:
        anyio.run(main, Path(place), backend=loop)
