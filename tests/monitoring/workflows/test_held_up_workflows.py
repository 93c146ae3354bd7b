"""Operators see what a cancellation waits for, and what a paused child holds up."""

from typing import Literal

import anyio
import pytest

from casty_trio import Backoff, Every, Queue, Workflow, step
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.monitoring.workflows.test_jobs import SAMPLED
from tests.web.dashboard.test_pages import browser, words

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class Trip(Workflow[str, None]):
    @step(shield=True, backoff=Backoff(200, 200))
    async def book(self, trouble: str) -> None:
        if trouble == "failing step":
            raise ConnectionError
        await anyio.sleep(15 if trouble == "slow step" else 0)

    @step
    async def refund(self) -> None:
        await anyio.sleep(15)

    async def run(self, trouble: str) -> None:
        if trouble == "bug":
            raise KeyError(trouble)
        async with self.ctx.saga() as saga:
            await self.book(trouble)
            saga.on_failure(self.refund)
            await self.ctx.receive(str)


class Folder(Workflow[int, None]):
    async def run(self, depth: int) -> None:
        if not depth:
            raise KeyError(depth)
        await self.ctx.child(Folder, depth - 1, id=str(depth - 1))


class Backup(Workflow[int, None], queue=Queue(limit=1, name="backups")):
    async def run(self, depth: int) -> None:
        await self.ctx.child(Folder, depth, id=str(depth))


@long_on_asyncio
@pytest.mark.parametrize(
    ("trouble", "wait"),
    [("failing step", "attempt 2 of book"), ("slow step", "step book"), ("slow refund", "step refund"), ("bug", "a resume")],
)
async def test_pending_cancellation_shows_what_it_waits_for(trouble: str, wait: str) -> None:
    async with TestSystem() as system, browser(system) as http:
        system.serve(Trip)
        trip = system.workflow(Trip, "1")
        await trip.start(trouble)
        await anyio.sleep(1)
        assert not (await trip.info()).is_cancelling
        await trip.cancel()
        await anyio.sleep(1)
        info = await trip.info()
        assert (info.is_cancelling, info.waits_for) == (True, (wait,))
        notice = "It cannot end while it is paused" if trouble == "bug" else f"It waits for {wait}"
        assert notice in words(await http.get("entity?type=Trip&id=1"))
        await trip.cancel(force=True)
        assert not (await trip.info()).is_cancelling


async def test_cancellation_that_no_node_takes_is_shown() -> None:
    async with TestSystem() as old:
        old.serve(Trip)
        await old.workflow(Trip, "1").start("none")
        await old.settle()
    async with TestSystem(store=old.store) as system:
        await system.workflow(Trip, "1").cancel()
        info = await system.workflow(Trip, "1").info()
    assert (info.is_cancelling, info.waits_for[0]) == (True, "a node that takes the cancellation")


@pytest.mark.parametrize(("depth", "overlap"), [(0, "skip"), (2, "skip"), (0, "allow")])
async def test_paused_child_is_a_problem_of_the_queue_and_the_schedule(
    depth: int, overlap: Literal["skip", "allow"]
) -> None:
    """J4."""
    async with TestSystem() as system, browser(system) as http:
        system.serve(Folder)
        system.serve(Backup)
        await system.schedules.set("daily", Backup, Every(hours=24, overlap=overlap), argument=depth)
        parent = system.workflow(Backup, await system.schedules.trigger("daily"))
        await anyio.sleep(SAMPLED)
        overview = words(await http.get(""))
        of_queue = "backups has a workflow that keeps its place while the child Folder/0 is paused"
        of_schedule = "daily skips its runs, because an earlier one stays an overlap while the child Folder/0 is paused"
        assert of_queue in overview
        assert of_queue in words(await http.get("queues"))
        assert (of_schedule in overview) == (overlap == "skip")
        await parent.cancel(force=True)
        await anyio.sleep(SAMPLED)
        assert "Folder/0" not in words(await http.get(""))
