"""Children: workflows that belong to their parent."""

from contextlib import suppress
from typing import Any

import anyio
import pytest

from casty_trio import WorkflowCancelled, WorkflowHandle
from casty_trio.errors import AwaitedWorkflowCancelledError, WorkflowExistsError
from tests.helpers.event_loops import long_on_asyncio
from tests.typing.workflows import Delivery, Parcel, Shipping
from tests.workflows.office import (
    DAY,
    Approval,
    DeclinedError,
    Job,
    Office,
    decline,
    fail,
    result_of,
    taking,
    wait_for_approval,
)

pytestmark = [pytest.mark.anyio, long_on_asyncio]


async def ship(job: Job) -> str:
    async with job.ctx.saga() as saga:
        saga.on_failure(job.act, "recall")
        saga.on_failure(anyio.sleep, 2)
        return await wait_for_approval(job)


async def order(job: Job) -> Any:
    try:
        return await job.ctx.child(Job, "ship", id="child")
    except WorkflowCancelled:
        await job.act("refund")
        raise


@pytest.fixture
def child(office: Office) -> WorkflowHandle[str, Any]:
    office.plan.scripts["ship"] = ship
    return office.node.workflow(Job, "child")


async def test_children_run_concurrently_and_a_replay_starts_none(office: Office) -> None:
    """F3: equal children have different ids."""

    async def work(job: Job) -> str:
        await job.act("slow")
        return job.ctx.id

    office.plan.scripts["work"] = work
    start = anyio.current_time()
    ids = await office.run_twice(lambda job: job.ctx.gather(*[job.ctx.child(Job, "work") for _ in range(3)]), slow=taking(4))
    assert anyio.current_time() - start < 10
    assert (len(set(ids)), office.plan.attempts) == (3, ["slow"] * 3)


async def test_child_names_its_parent(office: Office, child: WorkflowHandle[str, Any]) -> None:
    await office.start(order)
    assert [(await child.info()).parent, (await office.job.info()).parent] == ["Job/job", None]


async def test_application_error_of_a_child_is_raised_in_its_parent(office: Office) -> None:
    office.plan.scripts["ship"] = decline
    with pytest.raises(DeclinedError):
        await office.run(order)


async def test_child_with_a_taken_id_raises(office: Office, child: WorkflowHandle[str, Any]) -> None:
    """F10: the parent does not adopt the other workflow."""

    async def script(job: Job) -> None:
        with pytest.raises(WorkflowExistsError):
            await order(job)

    await child.start("ship")
    await office.run_twice(script)
    assert await child.status() == "running"


@pytest.mark.parametrize("is_in_memory", [True, False])
async def test_cancelled_parent_waits_for_the_compensation_of_its_child(
    office: Office, child: WorkflowHandle[str, Any], is_in_memory: bool
) -> None:
    """F10."""
    await office.start(order)
    if not is_in_memory:
        await office.node.restart_entities()
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert (await child.status(), office.plan.attempts) == ("cancelled", ["recall", "refund"])


async def test_scope_around_a_child_cancels_it(office: Office, child: WorkflowHandle[str, Any]) -> None:
    """F10."""

    async def script(job: Job) -> None:
        with anyio.move_on_after(1):
            await order(job)

    await office.run_twice(script)
    assert (await child.status(), office.plan.attempts) == ("cancelled", ["recall", "refund"])


async def test_child_that_completes_despite_the_cancellation_returns_its_result(office: Office) -> None:
    """F10: the parent has to know that the work is done."""

    async def script(job: Job) -> Any:
        with anyio.move_on_after(1):
            return await order(job)

    office.plan.scripts["ship"] = lambda job: job.pay("slow")
    assert await office.run(script, slow=taking(3)) == 3


async def test_forced_cancellation_reaches_children_and_grandchildren(
    office: Office, child: WorkflowHandle[str, Any]
) -> None:
    """F10."""
    office.plan.scripts["order"] = order
    await office.start(lambda job: job.ctx.child(Job, "order"))
    await office.node.settle()
    await office.job.cancel(force=True)
    await office.node.settle()
    assert ([info.status async for _, info in office.node.find(Job)], office.plan.attempts) == (["cancelled"] * 3, [])


async def test_child_that_somebody_else_cancels_fails_its_parent(office: Office, child: WorkflowHandle[str, Any]) -> None:
    """F10: the parent does not take it for its own cancellation."""
    await office.start(order)
    await child.cancel()
    with pytest.raises(AwaitedWorkflowCancelledError):
        await office.result()
    assert (await office.job.status(), office.plan.attempts) == ("failed", ["recall"])


async def test_parent_waits_for_its_paused_child(office: Office, child: WorkflowHandle[str, Any]) -> None:
    """F7."""
    office.plan.scripts["ship"] = fail
    await office.start(order)
    assert [await child.status(), await office.job.status()] == ["paused", "running"]
    office.plan.scripts["ship"] = lambda job: job.act("a")
    await child.resume()
    assert await office.result() == "A"


class BriefJob(Job, retention=1):
    pass


async def test_result_of_a_child_outlasts_its_retention(office: Office) -> None:
    """F10."""
    office.node.serve(BriefJob, office.plan)
    office.plan.scripts["work"] = lambda job: job.act("a")
    await office.start(lambda job: job.ctx.gather(job.ctx.child(BriefJob, "work"), wait_for_approval(job)))
    await office.node.advance(DAY)
    await office.replay()
    assert (list(await office.result()), office.plan.attempts) == (["A", "bob"], ["a"])


async def test_started_workflow_outlives_the_one_that_has_started_it(
    office: Office, child: WorkflowHandle[str, Any]
) -> None:
    async def script(job: Job) -> None:
        other = job.ctx.workflow(Job, "child")
        await other.start("ship")
        with suppress(WorkflowCancelled):
            await other.result()

    await office.start(script)
    await office.job.cancel()
    await office.result()
    await child.send(Approval())
    assert await child.result() == "bob"


async def test_child_gets_the_best_offer_of_concurrent_steps(office: Office) -> None:
    office.node.serve(Shipping)
    office.node.serve(Delivery)
    await office.node.workflow(Shipping, "a").start(Parcel(100))
    assert await result_of(office.node.workflow(Shipping, "a")) == "van"
