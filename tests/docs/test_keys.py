"""The samples whose jobs or tools change an entity or start work have each effect once, wherever their node crashes."""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, TypeAlias
from unittest.mock import AsyncMock

import pytest

from casty_trio import Entity, Workflow, current_workflow, job
from casty_trio.testing import CrashingSystem, check_workflow
from tests.docs.blocks import blocks

pytestmark = pytest.mark.extended

DOCS = Path(__file__).parents[2] / "docs"

Load: TypeAlias = Callable[..., Any]


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch) -> Load:
    """Imports the block of a page that defines a function, with the names that the block takes for granted."""

    def load_block(page: str, function: str, module_name: str = "sample", **names: object) -> ModuleType:
        [block] = [each for each in blocks(DOCS / page) if f"def {function}(" in each.code]
        module = ModuleType(module_name)
        vars(module).update(names)
        monkeypatch.setitem(sys.modules, module_name, module)
        exec(compile("\n" * block.line + block.code, block.page, "exec"), vars(module))  # noqa: S102 - our own page
        return module

    return load_block


def test_tool_gives_one_voucher(load: Load) -> None:
    sample = load("how-to/run-agents.md", "give_voucher")

    async def scenario(system: CrashingSystem) -> None:
        system.serve(sample.Account)
        system.serve(sample.Support)
        await system.workflow(sample.Support, "1").start("My parcel is late.")
        assert await system.workflow(sample.Support, "1").result() == '{"give_voucher":10}'

    check_workflow(scenario)


def test_job_of_the_tutorial_starts_one_offer_for_each_customer(load: Load) -> None:
    load("tutorials/jobs.md", "send_offer", "mail")
    sample = load("tutorials/jobs.md", "send_offers")

    async def scenario(system: CrashingSystem) -> None:
        system.serve(sample.send_offer)
        system.serve(sample.send_offers)
        await system.workflow(sample.send_offers, "1").start(sample.send_offers.arguments(["Ann", "Bob"]))
        await system.settle()
        assert len([each async for each in system.find(sample.send_offer)]) == 2

    check_workflow(scenario, orders=1)


class Stock(Entity[int]):
    async def take(self, count: int) -> int:
        self.state += count
        return self.state


@dataclass
class Shipped:
    pass


class Checkout(Workflow[None, int]):
    async def run(self, _: None) -> int:
        count = 0
        while await self.ctx.receive(Shipped, timeout=3600):
            count += 1
        return count


@job
async def send_invoice(order_id: str) -> None:
    pass


def test_loop_over_open_orders_ships_each_once(load: Load) -> None:
    names = {each.__name__: each for each in (Stock, Shipped, Checkout, send_invoice, job, current_workflow)}
    sample = load("how-to/run-background-jobs.md", "ship_orders", **names)

    async def scenario(system: CrashingSystem) -> None:
        orders = [SimpleNamespace(id=each, item="tea") for each in "ab"]
        sample.open_orders, sample.mark_done = AsyncMock(side_effect=orders.copy), AsyncMock(side_effect=orders.remove)
        for served in (Stock, Checkout, send_invoice, sample.ship_orders):
            system.serve(served)
        checkouts = [system.workflow(Checkout, each.id) for each in orders]
        for checkout in checkouts:
            await checkout.start(None)
        await (await system.job(sample.ship_orders, id="1").start()).result()
        await system.advance(7200)
        assert [await each.result() for each in checkouts] == [1, 1]
        assert await system.entity(Stock, "tea").take(0) == 2
        assert len([each async for each in system.find(send_invoice)]) == 2

    check_workflow(scenario, orders=1, cancel=False)
