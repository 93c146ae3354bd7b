"""The outbox checks the argument of a workflow, and those of a method."""

from typing import assert_type

from casty_trio import Entity, Workflow
from casty_trio.sql import Outbox


class Checkout(Workflow[int, str]):
    async def run(self, total: int) -> str:
        return str(total)


class Sweep(Workflow[None, None]):
    async def run(self, argument: None) -> None: ...


class Account(Entity[int]):
    async def deposit(self, amount: int) -> int:
        return amount


async def calls(outbox: Outbox, session: object) -> None:
    assert_type(await outbox.start(session, Checkout, "17", 30, key="acme", delay=5), None)
    await outbox.start(session, Sweep, "daily")
    await outbox.tell(session, outbox.entity(Account, "ann").deposit, 30)
    outbox.start_sync(session, Checkout, "17", 30)
    outbox.tell_sync(session, outbox.workflow(Checkout, "17").cancel, force=True)


async def mistakes(outbox: Outbox, session: object) -> None:
    await outbox.start(session, Checkout, "17", "30")  # type: ignore[misc] # pyright: ignore[reportArgumentType]
    outbox.start_sync(session, Checkout, "17")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    outbox.start_sync(session, Sweep, "17", keys="a")  # type: ignore[call-overload] # pyright: ignore[reportCallIssue]
    ann = outbox.entity(Account, "ann")
    await outbox.tell(session, ann.deposit, "30")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
