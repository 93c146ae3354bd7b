"""``limit_per_node=`` of steps, and `WorkflowSettings.max_steps`."""

import threading
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress

import anyio
import pytest

from casty_trio import Rate, Workflow, step
from casty_trio.errors import StepFailedError
from casty_trio.settings import WorkflowSettings
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.limited import DAY, Calls, Service, start_all, statuses, step_report

pytestmark = pytest.mark.anyio
on_virtual_time = pytest.mark.usefixtures("autojump_clock")


class Other(Workflow[None, None]):
    @step
    async def work(self) -> None: ...

    async def run(self, _: None) -> None:
        await self.work()


@asynccontextmanager
async def node(service: Service, max_steps: int = 3) -> AsyncGenerator[TestSystem]:
    async with TestSystem(settings=WorkflowSettings(max_steps=max_steps)) as system:
        system.serve(Calls, service)
        system.serve(Other)
        yield system


async def take_a_second(_: Calls) -> None:
    await anyio.sleep(1)


async def run_other(system: TestSystem, workflow_id: str = "a") -> None:
    await system.workflow(Other, workflow_id).start(None)
    await system.workflow(Other, workflow_id).result()


@long_on_asyncio
@on_virtual_time
@pytest.mark.parametrize(("limit_per_node", "label", "limit"), [(2, "limit_per_node", 2), (None, "max_steps", 3)])
async def test_so_many_attempts_run_and_the_others_wait_in_order(limit_per_node: int | None, label: str, limit: int) -> None:
    """J5: the wait is not part of the timeout."""
    service = Service({"limit_per_node": limit_per_node, "timeout": 1.5, "attempts": 1}, work=take_a_second)
    async with node(service) as system:
        ids = [str(number) for number in range(12)]
        for each in ids:
            await system.workflow(Calls, each).start(1)
            await anyio.sleep(0.07)  # workflows that start together call their steps in any order
        await system.settle()
        assert (service.max_running, await statuses(system, ids)) == (limit, ["completed"] * 12)
        assert service.callers == ids
        assert not step_report(system).waiting.get(label)


@on_virtual_time
@pytest.mark.parametrize("shield", [False, True])
async def test_step_that_waits_for_a_place_can_be_cancelled(shield: bool) -> None:
    service = Service({"limit_per_node": 1, "shield": shield}, work=take_a_second)
    async with node(service) as system:
        for each in "abc":
            await system.workflow(Calls, each).start(1)
            await anyio.sleep(0.001)
        await system.workflow(Calls, "b").cancel()
        await system.settle()
        assert (service.callers, await statuses(system, "abc")) == (["a", "c"], ["completed", "cancelled", "completed"])


@long_on_asyncio
@on_virtual_time
@pytest.mark.parametrize("options", [{"rate": Rate(1, per=DAY)}, {"limit_per_node": 1}])
async def test_waiting_steps_take_no_place_from_others(options: dict[str, object]) -> None:
    """J5."""
    async with node(Service(options, work=lambda _: anyio.sleep(100))) as system:
        await system.workflow(Calls, "a").start(10)
        await anyio.sleep(1)
        with anyio.fail_after(1):
            await run_other(system)


@on_virtual_time
async def test_step_that_awaits_a_workflow_gives_its_place_to_that_one() -> None:
    service = Service(work=lambda caller: run_other(system, caller.ctx.id))
    async with node(service, max_steps=1) as system:
        with anyio.fail_after(5):
            assert await statuses(system, await start_all(system, 4)) == ["completed"] * 4


@long_on_asyncio
@on_virtual_time
async def test_steps_that_wait_for_each_other_get_further_places(caplog: pytest.LogCaptureFixture) -> None:
    """J5."""
    all_run = anyio.Event()

    async def meet(_: Calls) -> None:
        if service.running == 7:
            all_run.set()
        await all_run.wait()

    service = Service(work=meet)
    async with node(service) as system:
        await start_all(system, 1, 7)
        assert [round((each - service.times[0]) / 30) for each in service.times] == [0, 0, 0, 1, 1, 1, 2]
        assert "raise WorkflowSettings.max_steps" in caplog.text
        service.work, service.max_running = take_a_second, 0
        await start_all(system, 1, 7, prefix="later")
        assert service.max_running == 3


@long_on_asyncio
@on_virtual_time
async def test_limit_per_node_holds_if_nothing_ends_and_the_log_says_why(caplog: pytest.LogCaptureFixture) -> None:
    service = Service({"limit_per_node": 1}, work=lambda _: anyio.sleep(40))
    async with node(service) as system:
        await start_all(system, 1, 2)
    assert service.max_running == 1
    assert "1 attempts of the step Calls.call wait for its limit_per_node=1" in caplog.text


class Export(Workflow[None, None]):
    def __init__(self, events: list[str]) -> None:
        self.events = events

    @step(limit_per_node=1, timeout=0.05, attempts=1, on_failure="raise")
    def write(self) -> None:
        self.events.append("start")
        threading.Event().wait(0.3)
        self.events.append("end")

    async def run(self, _: None) -> None:
        with suppress(StepFailedError):
            await self.write()


async def test_thread_keeps_its_place_after_its_timeout(entity_system: TestSystem) -> None:
    """J5, in real time."""
    entity_system.serve(Export, events := list[str]())
    for each in "ab":
        await entity_system.workflow(Export, each).start(None)
    await entity_system.settle()
    assert events == ["start", "end"] * 2
