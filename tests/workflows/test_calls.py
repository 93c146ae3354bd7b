"""Calls between workflows and entities."""

from typing import Any

import anyio
import pytest

from casty_trio.errors import AwaitedWorkflowCancelledError, StepFailedError, UnknownWorkflowError
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.helpers.long_cases import long_after
from tests.workflows.office import (
    DAY,
    HOUR,
    Approval,
    DeclinedError,
    Job,
    Office,
    Plan,
    Script,
    decline,
    fail,
    open_office,
    wait_for_approval,
)

pytestmark = [pytest.mark.anyio, long_on_asyncio]


async def test_call_of_an_entity_is_not_repeated_in_a_replay(office: Office) -> None:
    """F3."""

    async def script(job: Job) -> list[object]:
        return [await job.ledger.add("a"), await job.ledger.add("a"), await wait_for_approval(job)]

    await office.start(script)
    await office.replay()
    assert await office.result() == [1, 2, "bob"]
    assert await office.ledger.read() == ["a", "a"]


async def test_application_error_of_an_entity_is_raised_in_run(office: Office) -> None:
    async def script(job: Job) -> int:
        with pytest.raises(DeclinedError) as caught:
            await job.ledger.decline()
        await wait_for_approval(job)
        return caught.value.missing

    await office.start(script)
    await office.replay()
    assert await office.result() == 7


@pytest.mark.usefixtures("autojump_clock")
async def test_call_that_was_sent_takes_effect_once_after_an_outage() -> None:
    """F3: the first node does not serve the entity. A replay sends no second call."""

    async def script(job: Job) -> list[object]:
        return list(await job.ctx.gather(job.ledger.add("once"), wait_for_approval(job)))

    plan = Plan({"main": script})
    async with TestSystem() as node:
        node.serve(Job, plan)
        await node.workflow(Job, "job").start("main")
        await anyio.sleep(6)
    async with TestSystem(store=node.store) as node:
        node.serve(Job, plan)
        await node.workflow(Job, "job").send(Approval())
        await anyio.sleep(1)
    async with open_office(plan, node.store) as office:
        assert await office.result() == [1, "bob"]
        await office.node.settle()
        assert await office.ledger.read() == ["once"]


@pytest.mark.usefixtures("autojump_clock")
async def test_call_that_is_set_aside_pauses_the_workflow_until_it_is_handled() -> None:
    """F3."""
    async with open_office(Plan(is_ledger_broken=True)) as office:
        await office.start(lambda job: job.ledger.add("once"))
        await office.node.advance(3 * HOUR)
        reason = await office.reason()
        assert "set aside" in reason
        assert "Ledger" in reason
        office.plan.is_ledger_broken = False
        await office.job.resume()
        assert await office.result() == 1
        await office.node.advance(HOUR)
        assert await office.ledger.read() == ["once"]


async def test_workflow_starts_another_one_and_gets_its_result(office: Office) -> None:
    """F3."""

    async def parent(job: Job) -> list[object]:
        child = job.ctx.workflow(Job, f"{job.ctx.id}/child")
        started = [await child.start("child"), await child.start("child")]
        await child.send(Approval("parent"))
        return [*started, await child.result(), await wait_for_approval(job)]

    async def child(job: Job) -> list[object]:
        await job.ctx.sleep(DAY)
        return [await wait_for_approval(job), await job.ctx.receive(Approval, timeout=1)]

    office.plan.scripts["child"] = child
    await office.start(parent)
    await office.node.advance(2 * DAY)
    await office.replay()
    assert await office.result() == [True, False, ["parent", None], "bob"]


@pytest.mark.long
async def test_result_of_another_workflow_that_has_ended_is_returned_immediately(office: Office) -> None:
    async def parent(job: Job) -> Any:
        child = job.ctx.workflow(Job, "child")
        await child.start("child")
        await job.ctx.sleep(2)
        return [await child.status(), await child.result()]

    office.plan.scripts["child"] = lambda job: job.act("a")
    assert await office.run(parent) == ["completed", "A"]


@pytest.mark.parametrize(("action", "error"), long_after(1, [(decline, DeclinedError), (fail, StepFailedError)]))
async def test_failure_of_an_awaited_workflow_is_raised_in_run(
    office: Office, action: Script, error: type[Exception]
) -> None:
    async def parent(job: Job) -> None:
        child = job.ctx.workflow(Job, "child")
        await child.start("child")
        with pytest.raises(error):
            await child.result()

    office.plan.scripts["child"] = lambda job: job.risk("a")
    await office.run(parent, a=action)


@pytest.mark.long
async def test_workflow_waits_while_the_awaited_one_is_paused(office: Office) -> None:
    async def parent(job: Job) -> Any:
        child = job.ctx.workflow(Job, "child")
        await child.start("child")
        return await child.result()

    office.plan.scripts["child"] = fail
    await office.start(parent)
    assert await office.job.status() == "running"
    office.plan.scripts["child"] = lambda job: job.act("a")
    await office.node.workflow(Job, "child").resume()
    assert await office.result() == "A"


@pytest.mark.long
async def test_workflow_cancels_another_one(office: Office) -> None:
    async def parent(job: Job) -> None:
        child = job.ctx.workflow(Job, "child")
        await child.start("child")
        await child.cancel()
        with pytest.raises(AwaitedWorkflowCancelledError):
            await child.result()

    office.plan.scripts["child"] = wait_for_approval
    await office.run(parent)


async def test_entity_starts_a_workflow_and_sends_to_it(office: Office) -> None:
    office.plan.scripts["main"] = wait_for_approval
    await office.ledger.order("start")
    await office.ledger.order("send")
    await office.node.settle()
    assert await office.result() == "ledger"


@pytest.mark.long
async def test_entity_cancels_a_workflow(office: Office) -> None:
    await office.start(wait_for_approval)
    await office.ledger.order("cancel")
    await office.node.settle()
    assert await office.job.status() == "cancelled"


@pytest.mark.long
async def test_entity_resumes_a_workflow(office: Office) -> None:
    await office.start(fail)
    office.plan.scripts["main"] = lambda job: job.act("a")
    await office.ledger.order("resume")
    await office.node.settle()
    assert await office.job.status() == "completed"


async def test_method_that_raises_starts_no_workflow(office: Office) -> None:
    with pytest.raises(DeclinedError):
        await office.ledger.order("start", is_declined=True)
    await office.node.settle()
    with pytest.raises(UnknownWorkflowError):
        await office.job.status()
