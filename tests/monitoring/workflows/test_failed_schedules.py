"""A schedule whose last run has failed is a problem."""

import anyio
import pytest

from casty_trio import ApplicationError, Every, Workflow
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.monitoring.workflows.test_jobs import SAMPLED
from tests.web.dashboard.test_pages import browser, words

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock"), long_on_asyncio]


class Export(Workflow[str, None]):
    async def run(self, outcome: str) -> None:
        if outcome == "fails":
            raise ApplicationError("no space")
        if outcome == "waits":
            await self.ctx.receive(str)


async def run(system: TestSystem, name: str, outcome: str) -> None:
    await system.schedules.set(name, Export, Every(hours=24), argument=outcome)
    await system.schedules.trigger(name)
    await anyio.sleep(1)


async def is_problem(system: TestSystem, name: str) -> bool:
    await anyio.sleep(SAMPLED)
    async with browser(system) as http:
        return f"{name} has failed in its last run, Export/{name}@" in words(await http.get(""))


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [("fails", True), ("fails works", False), ("works fails waits", True), ("fails works waits", False)],
)
async def test_schedule_is_a_problem_until_its_own_run_succeeds(outcomes: str, expected: bool) -> None:
    async with TestSystem() as system:
        system.serve(Export)
        for outcome in outcomes.split():
            await run(system, "ann", outcome)
        await run(system, "ann@example.org", "works")
        assert await is_problem(system, "ann") == expected


async def test_failed_schedule_among_many_is_a_problem_until_it_is_deleted() -> None:
    async with TestSystem() as system:
        system.serve(Export)
        for number in range(101):
            await system.schedules.set(f"ann-{number}", Export, Every(hours=24), argument="works")
        await run(system, "zoe", "fails")
        assert await is_problem(system, "zoe")
        await system.schedules.delete("zoe")
        assert not await is_problem(system, "zoe")


async def test_failed_schedule_among_many_stays_reported_after_newer_failures() -> None:
    async with TestSystem() as system:
        system.serve(Export)
        for number in range(101):
            await system.schedules.set(f"ann-{number}", Export, Every(hours=24), argument="works")
        await run(system, "zoe", "fails")
        for outcome in ["fails"] * 21 + ["works"]:
            await run(system, "ann-0", outcome)
        await anyio.sleep(SAMPLED)
        assert list(system.report().failed_schedules["Export"]) == ["zoe"]
