"""Results, statuses, lists of workflows, and how long they are kept."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import anyio
import pytest

from casty_trio import ClusterClient, ClusteredActorSystem
from casty_trio.errors import StepFailedError, UnknownWorkflowError, WorkflowEndedError
from tests.helpers.event_loops import long_on_asyncio
from tests.stores.postgres import new_database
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
    take_a_while,
    wait_for_approval,
)

pytestmark = [pytest.mark.anyio, long_on_asyncio]


async def test_second_start_changes_nothing(office: Office) -> None:
    """F2: neither while the workflow runs, nor after its end."""
    office.plan.scripts |= {"main": wait_for_approval, "other": decline}
    assert [await office.job.start("main"), await office.job.start("other")] == [True, False]
    await office.job.send(Approval())
    assert await office.result() == "bob"
    assert not await office.job.start("other")
    assert (await office.result(), await office.job.status(), office.plan.runs) == ("bob", "completed", 1)


async def test_application_error_of_run_fails_the_workflow(office: Office) -> None:
    with pytest.raises(DeclinedError) as caught:
        await office.run(decline)
    assert (caught.value.missing, await office.job.status()) == (7, "failed")


async def test_failure_of_a_step_that_run_does_not_catch_fails_the_workflow(office: Office) -> None:
    with pytest.raises(StepFailedError, match="no route"):
        await office.run(lambda job: job.risk("a"), a=fail)
    assert await office.job.status() == "failed"


@pytest.mark.long
async def test_caller_that_stops_waiting_does_not_stop_the_workflow(office: Office) -> None:
    await office.start(lambda job: job.act("slow"), slow=take_a_while)
    with anyio.move_on_after(1) as scope:
        await office.job.result()
    assert scope.cancelled_caught
    assert (await office.result(), office.plan.attempts) == ("done", ["slow"])


async def test_workflow_that_was_not_started_is_unknown(office: Office) -> None:
    job = office.job
    calls: list[Callable[[], Awaitable[object]]] = [office.result, job.status, job.info, job.cancel, job.resume]
    calls.append(lambda: job.send(Approval()))
    for call in calls:
        with pytest.raises(UnknownWorkflowError, match="start"):
            await call()


async def test_message_for_an_ended_workflow_is_refused(office: Office) -> None:
    await office.run(lambda job: job.act("a"))
    with pytest.raises(WorkflowEndedError):
        await office.job.send(Approval())


async def test_find_lists_workflows_by_status(office: Office) -> None:
    scripts: dict[str, Script] = {"running": wait_for_approval, "completed": take_a_step, "failed": decline, "paused": fail}
    office.plan.scripts |= scripts
    for name in scripts:
        await office.node.workflow(Job, name).start(name)
    await office.node.settle()
    for name in scripts:
        assert [(key, info.status) async for key, info in office.node.find(Job, status=name)] == [(name, name)]
    assert ["no route" in str(info.reason) async for _, info in office.node.find(Job, prefix="pa")] == [True]


async def take_a_step(job: Job) -> Any:
    return await job.act("a")


async def test_id_is_free_again_seven_days_after_the_end(office: Office) -> None:
    await office.run(take_a_step)
    await office.node.advance(7 * DAY - HOUR)
    assert await office.result() == "A"
    await office.node.advance(2 * HOUR)
    assert [each async for each in office.node.find(Job)] == []
    assert await office.run(take_a_step) == "A"
    assert len(set(office.plan.call_ids)) == 2


async def test_settle_waits_for_running_steps(office: Office) -> None:
    await office.start(lambda job: job.act("slow"), slow=take_a_while)
    await office.node.settle()
    assert await office.job.status() == "completed"


@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgres", marks=pytest.mark.long)])
async def test_workflow_continues_on_a_new_node_with_the_same_database(database: str, tmp_path: Path) -> None:
    """F1, F3: in real time, and with a client."""
    location = new_database() if database == "postgres" else str(tmp_path / "jobs.db")
    waits = anyio.Event()

    async def script(job: Job) -> list[object]:
        results = await job.ctx.gather(job.act("a"), job.ledger.add("once"))
        await job.act("report")
        return [*results, await wait_for_approval(job)]

    async def report(job: Job) -> None:
        waits.set()

    plan = Plan({"main": script}, {"report": report})
    async with ClusteredActorSystem("office", store=location) as node:
        plan.serve_on(node)
        await node.workflow(Job, "job").start("main")
        await waits.wait()
    async with ClusteredActorSystem("office", store=location) as node:
        plan.serve_on(node)
        async with ClusterClient(system_name="office", store=location) as client:
            job = client.workflow(Job, "job")
            await job.send(Approval())
            assert await job.result() == ["A", 1, "bob"]
            assert [key async for key, _ in client.find(Job, status="completed")] == ["job"]
    assert plan.attempts == ["a", "report"]


async def test_reuse_id_starts_a_new_run_only_after_the_end(office: Office) -> None:
    """F1: the new run has neither the steps, nor the call ids, nor the messages of the previous one."""

    async def script(job: Job) -> list[str]:
        return [await job.act("a"), await wait_for_approval(job), await job.act("slow")]

    await office.start(script, slow=take_a_while)
    assert not await office.job.start("main", reuse_id=True)
    for name in ("ann", "not received"):
        await office.job.send(Approval(name))
    assert await office.result() == ["A", "ann", "done"]
    assert await office.job.start("main", reuse_id=True)
    await office.replay()
    assert await office.result() == ["A", "bob", "done"]
    assert len(set(office.plan.call_ids)) == len(office.plan.attempts) == 4


async def test_retention_of_the_previous_run_does_not_delete_the_new_one(office: Office) -> None:
    await office.run(take_a_step)
    office.plan.scripts["main"] = wait_for_approval
    await office.job.start("main", reuse_id=True)
    await office.node.advance(8 * DAY)
    await office.replay()
    assert await office.result() == "bob"
