"""A bug in one task of a group must not undo the work of the others (F7)."""

import asyncio

import anyio
import pytest

from casty_trio import ApplicationError, Workflow, WorkflowCancelled, step
from casty_trio.errors import WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem


class Shipment(Workflow[None, None]):
    async def run(self, _: None) -> None:
        await self.ctx.sleep(3600)


class Order(Workflow[str, str]):
    def __init__(self, prices: dict[str, int], effects: list[str]) -> None:
        self.prices, self.effects = prices, effects

    @step
    async def act(self, what: str) -> None:
        self.effects.append(what)

    async def ship(self) -> None:
        try:
            await self.ctx.child(Shipment, id="parcel")
        except WorkflowCancelled:
            await self.act("refund")
            raise

    async def bill(self) -> None:
        await self.act("look up")
        await self.act(f"charge {self.prices['piano']}")

    async def run(self, style: str) -> str:
        if style == "asyncio":
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.ship())
                tasks.create_task(self.bill())
            return "done"
        handled = KeyError if style == "handled" else OSError
        try:
            async with anyio.create_task_group() as group:
                group.start_soon(self.ship)
                if style == "body":
                    await self.bill()
                else:
                    group.start_soon(self.bill)
        except* handled:
            await self.act("apologize")
        return "done"


@pytest.mark.parametrize("style", ["anyio", "asyncio", "body"])
async def test_bug_in_a_group_pauses_before_siblings_are_cancelled(style: str, actor_failures: ActorFailures) -> None:
    actor_failures.allow(WorkflowPausedError)
    prices, effects = dict[str, int](), list[str]()
    async with TestSystem() as system:
        system.serve(Shipment)
        system.serve(Order, prices, effects)
        order = system.workflow(Order, "1")
        await order.start(style)
        await system.settle()
        assert "KeyError" in (await order.info()).reason
        prices["piano"] = 4000
        await order.resume()
        await system.advance(3601)
        assert await order.result() == "done"
    assert effects == ["look up", "charge 4000"]


async def test_exception_that_run_handles_cancels_the_siblings() -> None:
    effects = list[str]()
    async with TestSystem() as system:
        system.serve(Shipment)
        system.serve(Order, {}, effects)
        await system.workflow(Order, "1").start("handled")
        assert await system.workflow(Order, "1").result() == "done"
    assert effects == ["look up", "refund", "apologize"]


class DeclinedError(ApplicationError):
    pass


class Catching(Workflow[None, str]):
    async def work(self) -> None:
        try:
            await anyio.sleep_forever()
        except WorkflowCancelled:
            raise DeclinedError from None

    async def run(self, _: None) -> str:
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.work())
        except* DeclinedError:
            pass
        await anyio.sleep(60)
        return "not cancelled"


async def test_error_of_a_group_of_asyncio_does_not_swallow_the_cancellation() -> None:
    """F6."""
    async with TestSystem() as system:
        system.serve(Catching)
        workflow = system.workflow(Catching, "1")
        await workflow.start()
        await workflow.cancel()
        await system.advance(61)
        assert await workflow.status() == "cancelled"


class Continuing(Workflow[None, None]):
    def __init__(self, effects: list[str]) -> None:
        self.effects = effects

    @step
    async def act(self) -> None:
        self.effects.append("acted")

    async def end_slowly(self) -> None:
        with anyio.CancelScope(shield=True):
            await anyio.sleep(60)

    async def work(self) -> None:
        try:
            async with anyio.create_task_group() as group:
                group.start_soon(self.end_slowly)
                await anyio.sleep(1)
                raise DeclinedError
        except* DeclinedError:  # the group raises this, and not the cancellation that has arrived while it waited
            pass
        await self.act()

    async def run(self, _: None) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.work())


async def test_task_of_an_asyncio_group_continues_if_an_error_replaces_its_cancellation() -> None:
    """A known limit of F6: this group cancels only once."""
    effects: list[str] = []
    async with TestSystem() as system:
        system.serve(Continuing, effects)
        workflow = system.workflow(Continuing, "1")
        await workflow.start()
        await system.advance(2)
        await workflow.cancel()
        await system.advance(61)
        assert (effects, await workflow.status()) == (["acted"], "cancelled")
