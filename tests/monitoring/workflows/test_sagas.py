"""Compensations and warnings in the inspector, in ``inspect`` and on the dashboard."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import anyio
import pytest

from casty_trio import Workflow, step
from casty_trio._cli.entity_details import entity_lines
from casty_trio.testing import TestSystem
from tests.web.dashboard.test_pages import browser, words

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class Trip(Workflow[None, None]):
    @step
    async def book(self, item: str) -> None:
        pass

    @step
    async def refund(self, item: str) -> None:
        await anyio.sleep(2 if item == "flight" else 0)

    async def run(self, _: None) -> None:
        async with self.ctx.saga() as saga:
            for item in ("flight", "hotel"):
                await self.book(item)
                saga.on_failure(self.refund, item)
            try:
                raise TimeoutError
            except TimeoutError:
                await self.ctx.sleep(3600)


@asynccontextmanager
async def cancelled_trip(seconds_ago: float) -> AsyncGenerator[TestSystem]:
    async with TestSystem() as system:
        system.serve(Trip)
        trip = system.workflow(Trip, "ann")
        await trip.start()
        await system.settle()
        await trip.cancel()
        await anyio.sleep(seconds_ago)
        yield system


async def test_finished_and_running_compensations_are_marked() -> None:
    async with cancelled_trip(1) as system, browser(system) as http:
        entity = await system.inspector.entity("Trip", "ann")
        page = words(await http.get("entity?type=Trip&id=ann"))
    assert entity.workflow is not None
    marked = [(each.name, each.status) for each in (*entity.workflow.journal, *entity.workflow.open) if each.is_compensation]
    assert marked == [("refund", "ok"), ("refund", "running")]
    assert "\n".join(entity_lines(entity)).count("compensation refund") == 2
    assert page.count("refund Compensation") == page.count("Compensation") == 2


async def test_warnings_are_shown() -> None:
    async with cancelled_trip(3) as system, browser(system) as http:
        [warning] = (await system.workflow(Trip, "ann").info()).warnings
        assert f"warning   {warning}" in entity_lines(await system.inspector.entity("Trip", "ann"))
        assert warning in words(await http.get("entity?type=Trip&id=ann"))
