"""A node that runs checkouts. Its steps write into a file, which stands for the services outside and survives a kill."""

from __future__ import annotations

import logging
import os
import random
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

import anyio
import msgspec

from casty_trio import ApplicationError, Backoff, ClusteredActorSystem, Entity, Workflow, WorkflowCancelled, step

APPROVAL_SECONDS: Final = 8.0
"""Long enough for a waiting workflow to leave the memory."""

Plan = Literal["plain", "approved", "unanswered", "cancelled", "declined", "undeliverable"]


@dataclass
class Order:
    item: str
    count: int
    total: int
    plan: Plan


@dataclass
class Approval:
    pass


@dataclass
class Count:
    value: int = 0


class RefusedError(ApplicationError):
    pass


class Attempt(msgspec.Struct, frozen=True):
    """The beginning of a step. The step returns `token`, or raises it, so the journal shows which attempt has finished.

    Attributes:
        amount: the money that the attempt has moved. The payment service counts it once for each `call_id`.
    """

    order_id: str
    step: str
    call_id: str
    token: str
    amount: int


class Services:
    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    async def call(self, order_id: str, name: str, call_id: str, amount: int = 0) -> str:
        """Record an attempt, and take some time, so that kills interrupt steps."""
        attempt = Attempt(order_id, name, call_id, f"token-{uuid.uuid4().hex}", amount)
        os.write(self._file, msgspec.json.encode(attempt) + b"\n")
        await anyio.sleep(random.uniform(0, 0.6))
        return attempt.token


class Stock(Entity[Count], num_shards=12):
    """Counts the goods that were taken."""

    async def take(self, count: int) -> None:
        self.state.value += count


class Till(Entity[Count], num_shards=12):
    async def book(self, amount: int) -> None:
        self.state.value += amount


class Shipment(Workflow[Order, bool], num_shards=12):
    def __init__(self, services: Services) -> None:
        self.services = services

    @step(backoff=Backoff(0.1, 1), attempts=20)
    async def label(self) -> str:
        token = await self.services.call(self.ctx.id, "label", self.ctx.call_id)
        if random.random() < 0.03:
            raise ConnectionError("the printer is busy")
        return token

    @step()
    async def pack(self) -> str:
        return await self.services.call(self.ctx.id, "pack", self.ctx.call_id)

    async def run(self, order: Order) -> bool:
        await self.ctx.gather(self.label(), self.pack())
        await self.ctx.sleep(1)
        return order.plan != "undeliverable"


class Checkout(Workflow[Order, int], num_shards=12):
    """Returns the money that it has kept."""

    def __init__(self, services: Services) -> None:
        self.services = services

    @step(shield=True)
    async def charge(self, order: Order) -> str:
        if order.plan == "declined":
            raise RefusedError(await self.services.call(self.ctx.id, "charge", self.ctx.call_id))
        await self.ctx.entity(Till, order.item).book(order.total)  # an attempt that is interrupted below must not book again
        return await self.services.call(self.ctx.id, "charge", self.ctx.call_id, order.total)

    @step()
    async def refund(self, order: Order) -> str:
        return await self.services.call(self.ctx.id, "refund", self.ctx.call_id, -order.total)

    async def run(self, order: Order) -> int:
        stock = self.ctx.entity(Stock, order.item)
        await stock.take(order.count)
        try:
            await self._sell(order)
        except (RefusedError, WorkflowCancelled):
            await stock.take(-order.count)
            raise
        return order.total

    async def _sell(self, order: Order) -> None:
        if order.plan in ("approved", "cancelled"):
            await self.ctx.receive(Approval)
        elif order.plan == "unanswered" and await self.ctx.receive(Approval, timeout=APPROVAL_SECONDS) is None:
            raise RefusedError("not approved")
        await self.charge(order)
        shipment = self.ctx.workflow(Shipment, f"{self.ctx.id}/shipment")
        await shipment.start(order)
        if not await shipment.result():
            await self.refund(order)
            await self.ctx.entity(Till, order.item).book(-order.total)
            raise RefusedError("not delivered")


async def run_node(store: str, path: Path) -> None:
    services = Services(path)
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(Stock)
        system.serve(Till)
        system.serve(Shipment, services)
        system.serve(Checkout, services)
        await anyio.sleep_forever()


def main(store: str, path: str, loop: str) -> None:
    logging.basicConfig(level="WARNING", format="%(asctime)s %(process)d %(levelname)s %(message)s")
    anyio.run(run_node, store, Path(path), backend=loop)
