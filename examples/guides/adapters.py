"""An adapter: a ref that converts the replies of a service into messages of the actor that uses it."""

import os
from dataclasses import dataclass
from functools import partial

import anyio

from casty_trio import ActorContext, ActorRef, ActorSystem, Behavior, Behaviors


@dataclass(frozen=True)
class GetPrice:
    item: str
    reply_to: ActorRef[int]


def prices(known: dict[str, int]) -> Behavior[GetPrice]:
    """A service that replies with numbers."""

    def receive(ctx: ActorContext[GetPrice], msg: GetPrice) -> None:
        msg.reply_to.tell(known[msg.item])

    return Behaviors.receive(receive)


@dataclass(frozen=True)
class Order:
    items: tuple[str, ...]
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Priced:
    item: str
    price: int


ShopMsg = Order | Priced


def shop(service: ActorRef[GetPrice]) -> Behavior[ShopMsg]:
    def idle(ctx: ActorContext[ShopMsg], msg: ShopMsg) -> Behavior[ShopMsg]:
        if not isinstance(msg, Order):
            return Behaviors.unhandled()
        for item in msg.items:
            adapter: ActorRef[int] = ctx.adapter(partial(Priced, item))  # turns a price into a Priced message
            service.tell(GetPrice(item, adapter))
        return collecting(msg, {})

    def collecting(order: Order, found: dict[str, int]) -> Behavior[ShopMsg]:
        def receive(ctx: ActorContext[ShopMsg], msg: ShopMsg) -> Behavior[ShopMsg]:
            if not isinstance(msg, Priced):
                ctx.stash.add(msg)  # one order at a time
                return Behaviors.same()
            prices_so_far = {**found, msg.item: msg.price}
            if len(prices_so_far) < len(order.items):
                return collecting(order, prices_so_far)
            order.reply_to.tell(" + ".join(prices_so_far) + f" = {sum(prices_so_far.values())}")
            ctx.stash.unstash_all()
            return Behaviors.receive(idle)

        return Behaviors.receive(receive)

    return Behaviors.receive(idle)


async def main() -> None:
    async with ActorSystem("shop") as system:
        service = system.spawn(prices({"tea": 4, "cake": 6, "soup": 9}), "prices")
        ref = system.spawn(shop(service), "shop")
        for items in (("tea", "cake"), ("soup",)):
            bill = await system.ask(ref, Order, items)
            print(bill)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
