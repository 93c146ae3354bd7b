"""A cart that ends with its checkout, or expires some time after the last item was added."""

from __future__ import annotations

import os
from dataclasses import dataclass

import anyio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors


@dataclass(frozen=True)
class AddItem:
    name: str
    price: float


@dataclass(frozen=True)
class GetTotal:
    reply_to: ActorRef[float]


@dataclass(frozen=True)
class Checkout:
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Expire:
    pass


CartMsg = AddItem | GetTotal | Checkout | Expire


def cart(lifetime: float, items: tuple[AddItem, ...] = ()) -> Behavior[CartMsg]:
    """A cart with these items. The arguments contain its complete state."""
    total = sum(item.price for item in items)

    def receive(ctx: ActorContext[CartMsg], msg: CartMsg) -> Behavior[CartMsg]:
        match msg:
            case AddItem():
                ctx.timers.once("expire", lifetime, Expire())  # replaces the previous timer
                return cart(lifetime, (*items, msg))
            case GetTotal(reply_to):
                reply_to.tell(total)
                return Behaviors.same()
            case Checkout(reply_to):
                reply_to.tell(f"{len(items)} items, ${total:.2f}")
                return Behaviors.stopped()  # also ends the timer
            case Expire():
                print("Cart expired — items discarded")
                return Behaviors.stopped()

    return Behaviors.receive(receive)


async def main() -> None:
    async with ActorSystem("shop") as system:
        first = system.spawn(cart(lifetime=1800.0), "cart-1")
        first.tell(AddItem("keyboard", 75))
        first.tell(AddItem("mouse", 25))
        total = await system.ask(first, GetTotal)
        print(f"Total: ${total:.2f}")
        receipt = await system.ask(first, Checkout)
        print(f"Receipt: {receipt}")

        second = system.spawn(cart(lifetime=0.1), "cart-2")
        second.tell(AddItem("monitor", 300))
        print("Waiting for cart-2 to expire...")
        await system.wait_stopped(second)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
