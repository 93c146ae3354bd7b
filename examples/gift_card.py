"""A gift card is an `Entity`. Its balance is stored in SQLite, so the card still has it after a restart of the node."""

import os
import tempfile
from pathlib import Path

import anyio

from casty_trio import ApplicationError, ClusteredActorSystem, Entity


class BalanceTooLow(ApplicationError):
    pass


class GiftCard(Entity[int]):
    """The state is the balance, and starts at 0. A call returns when its change is stored."""

    async def top_up(self, amount: int) -> int:
        self.state += amount
        return self.state

    async def pay(self, price: int) -> int:
        if price > self.state:
            raise BalanceTooLow(f"only {self.state} left")
        self.state -= price
        return self.state


async def main(store: Path) -> None:
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(GiftCard)
        card = system.entity(GiftCard, "ann")
        print(f"Ann gets a card with {await card.top_up(50)}")
        print(f"she pays 20, and has {await card.pay(20)} left")

    print("the node restarts")
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(GiftCard)
        try:
            await system.entity(GiftCard, "ann").pay(40)
        except BalanceTooLow as error:
            print(f"she cannot pay 40: {error}")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    with tempfile.TemporaryDirectory() as place:
        anyio.run(main, Path(place, "shop.db"), backend=loop)
