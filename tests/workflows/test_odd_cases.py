"""Rare combinations and values with which a workflow must neither stall nor take a wrong way."""

from contextlib import suppress
from datetime import timedelta

import anyio
import pytest

from casty_trio import ApplicationError, WorkflowCancelled
from casty_trio.errors import StepFailedError
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.office import DAY, Approval, DeclinedError, Job, Office, Script, decline, result_of, wait_for_approval

pytestmark = [pytest.mark.anyio, long_on_asyncio]

HUGE = 5_000_000


def raising(error: BaseException) -> Script:
    async def script(job: Job) -> None:
        raise error

    return script


async def test_failure_of_a_branch_does_not_hide_the_cancellation(office: Office) -> None:
    """F6."""

    async def script(job: Job) -> None:
        with suppress(DeclinedError):
            await job.ctx.gather(job.act("coupon"), job.ctx.sleep(DAY))
        await job.act("charge")

    await office.start(script, coupon=decline)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["coupon"]


@pytest.mark.parametrize("place", ["run", "branch", "new branch"])
async def test_step_that_a_deploy_has_added_does_not_move_the_cancellation(office: Office, place: str) -> None:
    """F6, F8: otherwise, the finished steps after it would not be compensated."""
    is_deployed = False

    async def order(job: Job) -> None:
        if is_deployed:
            await (job.ctx.gather(job.pay("new"), job.ledger.add("new")) if place == "new branch" else job.ledger.add("new"))
        await job.act("charge")
        try:
            await wait_for_approval(job)
        finally:
            await job.act("refund")

    await office.start((lambda job: job.ctx.gather(order(job), job.ctx.sleep(DAY))) if place == "branch" else order)
    await office.node.restart_entities()
    is_deployed = True
    await office.job.cancel()
    await office.reason()
    is_deployed = False
    await office.job.resume()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["charge", "refund"]


async def test_deadline_that_has_passed_ends_a_wait_immediately(office: Office) -> None:
    async def script(job: Job) -> object:
        due = job.ctx.now() - timedelta(hours=1)
        await job.ctx.sleep(due - job.ctx.now())
        return await job.ctx.receive(Approval, timeout=due - job.ctx.now())

    assert await office.run(script) is None


async def test_gather_may_be_nested_deeply(office: Office) -> None:
    async def nest(job: Job, levels: int = 100) -> object:
        return (await job.ctx.gather(nest(job, levels - 1)))[0] if levels else await job.act("a")

    assert await office.run_twice(nest) == "A"


async def test_reason_that_is_no_unicode_is_stored(office: Office) -> None:
    await office.start(raising(ValueError("\ud800")))
    assert "ud800" in await office.reason()


async def test_cancellation_that_nobody_has_requested_pauses(office: Office) -> None:
    """F7."""
    await office.start(raising(WorkflowCancelled()))
    assert "nobody has cancelled" in await office.reason()


async def test_reason_is_short_enough_to_be_sent(office: Office) -> None:
    await office.start(raising(ValueError("x" * HUGE)))
    assert len(await office.reason()) < 10_000


async def test_failure_of_a_step_is_short_enough_to_be_sent(office: Office) -> None:
    with pytest.raises(StepFailedError) as caught:
        await office.run(lambda job: job.risk("a"), a=raising(ValueError("x" * HUGE)))
    assert len(str(caught.value)) < 10_000


@pytest.mark.parametrize("in_step", [False, True])
async def test_application_error_that_is_too_large_pauses(office: Office, in_step: bool) -> None:
    fail = raising(ApplicationError("x" * HUGE))
    await office.start((lambda job: job.act("a")) if in_step else fail, a=fail)
    assert "the limit is" in await office.reason()


class BriefJob(Job, retention=1):
    pass


async def test_new_workflow_does_not_get_the_step_of_a_previous_one_with_its_id(office: Office) -> None:
    async def ignore_cancellation(job: Job) -> None:
        with anyio.CancelScope(shield=True):
            await anyio.sleep(3)

    office.node.serve(BriefJob, office.plan)
    office.plan.actions["old"] = ignore_cancellation
    office.plan.scripts |= {"old": lambda job: job.act("old"), "new": lambda job: job.act("new")}
    job = office.node.workflow(BriefJob, "job")
    await job.start("old")
    await anyio.sleep(0.5)
    await job.cancel(force=True)
    with anyio.fail_after(10):
        while not await job.start("new"):  # noqa: ASYNC110 - nothing reports that an id is free
            await anyio.sleep(0.5)
    assert await result_of(job) == "NEW"
