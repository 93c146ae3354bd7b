"""Workflows: steps, handles, branches, messages and lists. No call needs an annotation."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import assert_type
from uuid import UUID

import anyio

from casty_trio import Backoff, ClusterClient, ClusteredActorSystem, Entity, Workflow, WorkflowHandle, current_workflow, step
from casty_trio.workflows import WorkflowInfo


@dataclass
class Order:
    total: int = 0


@dataclass
class Approval:
    by: str


@dataclass
class Rejection:
    reason: str


class Checkout(Workflow[Order, str]):
    def __init__(self, fee: int) -> None:
        self.fee = fee

    @step
    async def price(self, order: Order) -> int:
        assert_type(self.ctx.call_id, str)
        return order.total + self.fee

    @step(attempts=3, timeout=30, backoff=Backoff(1, 60), shield=True, name="pay")
    async def charge(self, amount: int, note: str = "") -> str:
        return f"{amount} {note}"

    async def run(self, order: Order) -> str:
        assert_type(await self.price(order), int)
        assert_type(await self.ctx.entity(Cart, "ann").count(), int)
        assert_type(await self.ctx.workflow(Checkout, "next").result(), str)
        assert_type(await self.ctx.gather(self.price(order), self.charge(1)), tuple[int, str])
        assert_type(await self.ctx.gather(self.charge(1), self.ctx.sleep(1), self.price(order)), tuple[str, None, int])
        prices = await self.ctx.gather(*[self.price(each) for each in [order]])
        assert_type(prices[0], int)
        return await self.charge(amount=1, note="piano")

    async def wait(self) -> None:
        await self.ctx.sleep(timedelta(days=1))
        await self.ctx.sleep(datetime(2040, 1, 1, tzinfo=UTC))
        assert_type(await self.ctx.receive(Approval), Approval)
        assert_type(await self.ctx.receive(Approval, timeout=60), Approval | None)
        decision: Approval | Rejection | None = await self.ctx.receive(Approval, Rejection, timeout=timedelta(days=1))
        print(decision)
        assert_type(self.ctx.now(), datetime)
        assert_type(self.ctx.random(), float)
        assert_type(self.ctx.uuid(), UUID)

    async def make_mistakes(self) -> None:
        await self.price(1)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
        await self.charge()  # type: ignore[call-arg] # pyright: ignore[reportCallIssue]
        self.charge(1)  # type: ignore[unused-coroutine] # pyright: ignore[reportUnusedCoroutine]
        self.ctx.sleep(1)  # type: ignore[unused-coroutine] # pyright: ignore[reportUnusedCoroutine]
        await self.ctx.sleep("long")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
        decision = await self.ctx.receive(Approval, timeout=60)
        print(decision.by)  # type: ignore[union-attr] # pyright: ignore[reportOptionalMemberAccess]


class WrongResult(Workflow[Order, str]):
    async def run(self, order: Order) -> int:  # type: ignore[override] # pyright: ignore[reportIncompatibleMethodOverride]
        return order.total


class Cart(Entity[Order]):
    async def count(self) -> int:
        return self.state.total

    async def order(self) -> None:
        checkout = self.ctx.workflow(Checkout, self.ctx.id)
        self.ctx.tell(checkout.start, self.state)
        self.ctx.tell(checkout.send, Approval("bob"))
        self.ctx.tell(checkout.cancel, force=True)
        self.ctx.tell(checkout.start, 5)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


def serve(system: ClusteredActorSystem) -> None:
    system.serve(Checkout, 5)
    system.serve(Checkout)  # type: ignore[arg-type] # pyright: ignore[reportCallIssue]
    system.serve(Checkout, "high")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


async def call(system: ClusteredActorSystem, client: ClusterClient) -> None:
    checkout = system.workflow(Checkout, "order-17")
    assert_type(checkout, WorkflowHandle[Order, str])
    assert_type(await checkout.start(Order()), bool)
    assert_type(await checkout.info(), WorkflowInfo)
    assert_type(await client.workflow(Checkout, "order-17").result(), str)
    await checkout.start("piano")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    print(await checkout.status() == "finished")  # type: ignore[comparison-overlap] # pyright: ignore[reportUnnecessaryComparison]
    async for found in system.find(Checkout, status="paused"):
        assert_type(found, tuple[str, WorkflowInfo])
    async for found in client.find(Checkout):
        assert_type(found, tuple[str, WorkflowInfo])


@step(attempts=3, on_failure="raise")
async def look_up(name: str) -> int:
    assert_type(current_workflow().attempt, int)
    return len(name)


@step
def render(order: Order) -> bytes:
    return bytes(order.total)


class Printing(Workflow[Order, None], retired=["fax"], journal_limit=100):
    @step(timeout=10)
    def count_pages(self, order: Order) -> int:
        return order.total

    async def run(self, order: Order) -> None:
        async def approve() -> Approval:
            return Approval("bob")

        assert_type(await look_up("ann"), int)
        assert_type(await render(order), bytes)
        assert_type(await self.count_pages(order), int)
        assert_type(await self.ctx.step("approve", approve, replay_key="bob"), Approval)
        assert_type(await self.ctx.child(Checkout, order, id="order-17"), str)
        assert_type(await self.ctx.gather(self.ctx.child(Checkout, order), render(order)), tuple[str, bytes])
        assert_type(self.ctx.patched("fax"), bool)
        await look_up(5)  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
        await self.ctx.step("approve", approve)  # type: ignore[call-overload] # pyright: ignore[reportCallIssue]
        await self.ctx.child(Checkout, "piano")  # type: ignore[misc] # pyright: ignore[reportArgumentType]


COURIERS = ("bicycle", "van")


@dataclass
class Parcel:
    grams: int


@dataclass(order=True)
class Offer:
    price: int
    courier: str


class Delivery(Workflow[Offer, str]):
    async def run(self, offer: Offer) -> str:
        return offer.courier


class Shipping(Workflow[Parcel, str]):
    @step
    async def quote(self, courier: str, parcel: Parcel) -> Offer:
        return Offer(len(courier) * parcel.grams, courier)

    async def run(self, parcel: Parcel) -> str:
        offers: list[Offer] = []

        async def ask(courier: str) -> None:
            offers.append(await self.quote(courier, parcel))  # a step

        with anyio.move_on_after(3600):  # survives crashes and deploys
            async with anyio.create_task_group() as group:
                for courier in COURIERS:
                    group.start_soon(ask, courier)
        return await self.ctx.child(Delivery, min(offers))
