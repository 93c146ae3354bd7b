"""The entities, the workflow and the jobs of a busy shop. Each node serves all of them."""

import random
from dataclasses import dataclass, field
from datetime import timedelta

import anyio

from casty_trio import ApplicationError, Entity, Every, Queue, Workflow, job, step

PRICES = {"tea": 4, "coffee": 7, "honey": 6, "bread": 3, "cheese": 9, "apples": 2, "olives": 5, "pasta": 2}


class EmptyCart(ApplicationError):
    pass


class SoldOut(ApplicationError):
    pass


@dataclass
class Contents:
    items: list[str] = field(default_factory=list)
    orders: int = 0


class Cart(Entity[Contents], num_shards=30):
    async def add(self, product: str) -> int:
        await self.ctx.entity(Stock, product).reserve()
        self.state.items.append(product)
        self.ctx.schedule("expiry", 600, self.clear)
        return len(self.state.items)

    async def total(self) -> int:
        return sum(PRICES[product] for product in self.state.items)

    async def checkout(self) -> None:
        if not self.state.items:
            raise EmptyCart
        self.state.orders += 1
        self.ctx.tell(self.ctx.entity(Order, f"{self.ctx.id}-{self.state.orders}").place, self.state.items)
        self.state.items = []
        self.ctx.unschedule("expiry")

    async def order_again(self, product: str) -> None:
        # Nobody waits for a tell. So if the product is sold out, the dashboard offers to retry or discard the message.
        self.ctx.tell(self.ctx.entity(Stock, product).reserve)

    async def clear(self) -> None:
        self.state.items = []

    async def redeem(self, coupon: str) -> int:
        return int(coupon.removeprefix("SAVE"))  # a bug: it raises a ValueError for other coupons


@dataclass
class Shelf:
    available: int = 40


@dataclass
class Restocked:
    count: int


class Stock(Entity[Shelf], num_shards=12):
    async def reserve(self) -> None:
        if self.state.available == 0 or self.ctx.id not in PRICES:
            raise SoldOut(self.ctx.id)
        self.state.available -= 1
        if self.state.available == 5:
            self.ctx.schedule("delivery", 8, self.restock, 40)

    async def restock(self, count: int) -> None:
        self.state.available += count
        self.ctx.emit(Restocked(count))


@dataclass
class Parcel:
    items: list[str] = field(default_factory=list)
    status: str = "new"


@dataclass
class StatusChanged:
    status: str


class Order(Entity[Parcel], num_shards=30):
    async def place(self, items: list[str]) -> None:
        await anyio.sleep(random.uniform(0.02, 0.2))  # the request to a payment service
        self.state.items = items
        self._change("paid")
        self.ctx.schedule("shipping", 20, self.ship)

    async def ship(self) -> None:
        self._change("shipped")
        self.ctx.schedule("removal", 600, self.remove)

    async def remove(self) -> None:
        self.ctx.delete()

    def _change(self, status: str) -> None:
        self.state.status = status
        self.ctx.emit(StatusChanged(status))


@dataclass
class Requests:
    count: int = 0


class Supplier(Entity[Requests], num_shards=6, timeout=3600):
    async def quote(self, seconds: float) -> None:
        await anyio.sleep(seconds)  # the request to the supplier
        self.state.count += 1


@dataclass
class Complaint:
    product: str
    reason: str


@dataclass
class Returned:
    condition: str


class Refund(Workflow[Complaint, str], retention=timedelta(minutes=10)):
    @step(shield=True)
    async def print_label(self, product: str) -> str:
        await anyio.sleep(random.uniform(0.1, 1))  # the request to a parcel service
        return f"{product.upper()}-{random.randrange(10_000)}"

    @step
    async def void_label(self, label: str) -> None:
        await anyio.sleep(random.uniform(0.1, 1))

    @step(shield=True)
    async def pay_back(self, amount: int) -> str:
        await anyio.sleep(random.uniform(1, 4))  # the request to a payment service
        if random.random() < 0.4:
            raise ConnectionError("the payment service has closed the connection")
        return f"paid back {amount}"

    async def run(self, complaint: Complaint) -> str:
        async with self.ctx.saga() as saga:  # cancel a waiting refund on the dashboard to see its compensation
            label = await self.print_label(complaint.product)
            saga.on_failure(self.void_label, label)
            if await self.ctx.receive(Returned, timeout=timedelta(minutes=2)) is None:
                return "never returned"
        price = PRICES[complaint.product]  # a bug: an unknown product pauses the workflow
        _, receipt = await self.ctx.gather(self.ctx.entity(Stock, complaint.product).restock(1), self.pay_back(price))
        return receipt


@job(queue=Queue(name="mail", limit=2), retention=timedelta(minutes=10))
async def send_receipt(customer: str) -> None:
    await anyio.sleep(random.uniform(0.5, 2))  # the request to a mail server


@job(schedule=Every(minutes=1), retention=timedelta(minutes=10))
async def count_sales() -> None:
    await anyio.sleep(random.uniform(1, 3))  # the query of a report
