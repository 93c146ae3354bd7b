"""A node of tests/workflows/test_depot_processes.py: deliveries in one keyed queue, whose children are in another one.

Parents start and cancel their children while these send messages to their parents and to each other. So concurrent
transactions need the same rows and queues in opposite orders.
"""

import logging
import os
import uuid
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import anyio
import msgspec

from casty_trio import ClusteredActorSystem, Entity, Queue, Workflow, step
from casty_trio.errors import WorkflowEndedError

DELIVERIES: Final = Queue(limit=6, limit_per_key=1, name="deliveries")
CRATES: Final = Queue(limit=5, limit_per_key=2, name="crates")
CRATES_PER_DELIVERY: Final = 3


class Attempt(msgspec.Struct, frozen=True):
    """A line in the file of all nodes. Only this attempt returns the token."""

    workflow_id: str
    step: str
    call_id: str
    token: str


@dataclass(frozen=True)
class Note:
    sender: str


@dataclass(frozen=True)
class Signature:
    pass


@dataclass(frozen=True)
class Receipt:
    """The result of a delivery: the tokens of its first step and those of its crates, and the senders of its notes."""

    tokens: list[str]
    senders: list[str]


@dataclass
class Total:
    value: int = 0


def customer_of(workflow_id: str) -> str:
    return workflow_id.partition("-")[0]


def crates_of(delivery: str) -> list[str]:
    return [f"{delivery}/{number}" for number in range(CRATES_PER_DELIVERY)]


async def record(path: Path, workflow_id: str, name: str, call_id: str) -> str:
    attempt = Attempt(workflow_id, name, call_id, uuid.uuid4().hex)
    async with await anyio.open_file(path, "ab", buffering=0) as file:
        await file.write(msgspec.json.encode(attempt) + b"\n")
    await anyio.sleep(0.05)
    return attempt.token


class Account(Entity[Total], num_shards=4):
    async def charge(self, delivery: str) -> None:
        self.state.value += 1
        self.ctx.tell(self.ctx.workflow(Delivery, delivery).send, Note("account"))


class Crate(Workflow[str, str], queue=CRATES):
    def __init__(self, path: Path) -> None:
        self._path = path

    async def run(self, delivery: str) -> str:
        async with self.ctx.saga() as saga:
            saga.always(self.work, "last")
            token = await self.work("first")
            await self.ctx.workflow(Delivery, delivery).send(Note(self.ctx.id))
            crates = crates_of(delivery)
            with suppress(WorkflowEndedError):
                await self.ctx.workflow(Crate, crates[crates.index(self.ctx.id) - 1]).send(Note(self.ctx.id))
            await self.ctx.receive(Note, timeout=0.05)
            return token

    @step
    async def work(self, name: str) -> str:
        return await record(self._path, self.ctx.id, name, self.ctx.call_id)


class Delivery(Workflow[str, Receipt], queue=DELIVERIES):
    def __init__(self, path: Path) -> None:
        self._path = path

    async def run(self, customer: str) -> Receipt:
        ctx = self.ctx
        async with ctx.saga() as saga:
            saga.always(self.work, "last")
            tokens = [await self.work("first")]
            tokens += await ctx.gather(*(ctx.child(Crate, ctx.id, id=each, key=customer) for each in crates_of(ctx.id)))
            await ctx.receive(Signature)
            await ctx.entity(Account, customer).charge(ctx.id)
            senders = [(await ctx.receive(Note)).sender for _ in range(CRATES_PER_DELIVERY + 1)]
            if surplus := await ctx.receive(Note, timeout=0.05):
                senders.append(surplus.sender)
            return Receipt(tokens, sorted(senders))

    @step
    async def work(self, name: str) -> str:
        return await record(self._path, self.ctx.id, name, self.ctx.call_id)


async def run_node(store: str, path: Path) -> None:
    async with ClusteredActorSystem("depot", store=store) as system:
        system.serve(Account)
        system.serve(Crate, path)
        system.serve(Delivery, path)
        os.write(1, b"serving")
        await anyio.sleep_forever()


def main(store: str, path: str, loop: str) -> None:
    logging.basicConfig(level="WARNING", format="%(asctime)s %(process)d %(levelname)s %(message)s")
    anyio.run(run_node, store, Path(path), backend=loop)
