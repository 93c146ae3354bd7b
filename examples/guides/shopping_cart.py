"""A cart that ends with its checkout, or expires some time after the last item was added."""

import os

import anyio

from casty_trio import Actor, ActorSystem


class Cart(Actor):
    def __init__(self, lifetime: float) -> None:
        self._lifetime = lifetime
        self._items: list[tuple[str, float]] = []

    async def add(self, name: str, price: float) -> None:
        self._items.append((name, price))
        self.ctx.schedule("expire", self._lifetime, self._expire)  # replaces the previous timer

    async def total(self) -> float:
        return sum(price for _, price in self._items)

    async def check_out(self) -> str:
        self.ctx.stop(self)  # takes effect after this call, and also ends the timer
        return f"{len(self._items)} items, ${await self.total():.2f}"

    async def _expire(self) -> None:
        print("Cart expired — items discarded")
        self.ctx.stop(self)


async def main() -> None:
    async with ActorSystem("shop") as system:
        first = await system.start(Cart, 1800.0)
        await first.add("keyboard", 75)
        await first.add("mouse", 25)
        print(f"Total: ${await first.total():.2f}")
        print(f"Receipt: {await first.check_out()}")

        second = await system.start(Cart, 0.1)
        print("Waiting for cart-2 to expire...")
        await second.add("monitor", 300)
        await system.wait_stopped(second)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
