"""A checkout as a workflow: it reserves the goods, waits for an approval, charges the card, and has a child deliver.

If the card is declined or the order is cancelled, it undoes what it has done. The node stops while two orders wait, and
the next one continues them.
"""

import os
import tempfile
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import anyio

from casty_trio import ApplicationError, ClusteredActorSystem, Entity, Workflow, step

NEEDS_APPROVAL = 1000
COURIERS = {"bike": 0, "van": 60}  # the seconds until each one replies


@dataclass
class Order:
    item: str
    total: int
    card: str


@dataclass
class Approval:
    by: str


@dataclass
class Shelf:
    count: int = 5


class SoldOut(ApplicationError):
    pass


class CardDeclined(ApplicationError):
    pass


class NotApproved(ApplicationError):
    pass


class Payments:
    """Stands in for a payment service. It charges once for each key."""

    def __init__(self) -> None:
        self.charges: dict[str, int] = {}

    async def charge(self, card: str, amount: int, key: str) -> str:
        if card == "expired":
            raise CardDeclined(card)
        self.charges.setdefault(key, amount)
        return key

    async def refund(self, payment: str) -> None:
        self.charges[payment] = 0


class Stock(Entity[Shelf]):
    async def count(self) -> int:
        return self.state.count

    async def reserve(self) -> None:
        if self.state.count == 0:
            raise SoldOut(self.ctx.id)
        self.state.count -= 1

    async def release(self) -> None:
        self.state.count += 1


class Delivery(Workflow[str, str]):
    """Asks all couriers, and takes the first one that has time."""

    @step
    async def wait_until_free(self, courier: str) -> None:
        await anyio.sleep(COURIERS[courier])  # the request to the courier

    async def run(self, item: str) -> str:
        free: list[str] = []

        async def ask(courier: str) -> None:
            await self.wait_until_free(courier)
            free.append(courier)
            race.cancel_scope.cancel()

        async with anyio.create_task_group() as race:  # each replay has the same winner
            for courier in COURIERS:
                race.start_soon(ask, courier)
        return f"the {item} comes by {free[0]}"


class Checkout(Workflow[Order, str]):
    def __init__(self, payments: Payments) -> None:
        self.payments = payments

    @step(timeout=30, shield=True)  # a cancellation waits for the outcome of the payment
    async def charge(self, order: Order) -> str:
        return await self.payments.charge(order.card, order.total, key=self.ctx.call_id)

    @step
    async def refund(self, payment: str) -> None:
        await self.payments.refund(payment)

    async def run(self, order: Order) -> str:
        stock = self.ctx.entity(Stock, order.item)
        async with self.ctx.saga() as saga:  # compensates in reverse order, after an error or a cancellation
            await stock.reserve()  # takes effect exactly once
            saga.on_failure(stock.release)
            if order.total >= NEEDS_APPROVAL and await self.ctx.receive(Approval, timeout=timedelta(days=1)) is None:
                raise NotApproved(self.ctx.id)
            payment = await self.charge(order)
            saga.on_failure(self.refund, payment)
            return await self.ctx.child(Delivery, order.item)  # a cancellation of the checkout cancels it, too


@asynccontextmanager
async def open_shop(store: Path, payments: Payments) -> AsyncGenerator[ClusteredActorSystem]:
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(Stock)
        system.serve(Delivery)
        system.serve(Checkout, payments)
        yield system


async def show_result(system: ClusteredActorSystem, order_id: str) -> None:
    try:
        print(f"{order_id}: {await system.workflow(Checkout, order_id).result()}")
    except ApplicationError as error:
        print(f"{order_id}: {type(error).__name__}")


async def main(store: Path) -> None:
    payments = Payments()
    async with open_shop(store, payments) as system:
        await system.workflow(Checkout, "order-1").start(Order("piano", 4000, "valid"))
        await system.workflow(Checkout, "order-2").start(Order("piano", 4000, "valid"))
        await system.workflow(Checkout, "order-3").start(Order("flute", 300, "valid"))
        await system.workflow(Checkout, "order-4").start(Order("flute", 300, "expired"))
        await show_result(system, "order-3")
        await show_result(system, "order-4")

    print("the node has stopped, and another one starts")
    async with open_shop(store, payments) as system:
        print("still running:", *[order_id async for order_id, _ in system.find(Checkout, status="running")])
        await system.workflow(Checkout, "order-1").send(Approval(by="bob"))
        await system.workflow(Checkout, "order-2").cancel()
        await show_result(system, "order-1")
        await show_result(system, "order-2")
        for item in ("piano", "flute"):
            print(f"{item}: {await system.entity(Stock, item).count()} of 5 are left")
    print(f"charged in total: {sum(payments.charges.values())}")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    with tempfile.TemporaryDirectory() as place:
        anyio.run(main, Path(place, "shop.db"), backend=loop)
