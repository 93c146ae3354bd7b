"""``except`` and ``finally`` blocks are ordinary code, and the warnings about them (F6)."""

import asyncio
from contextlib import suppress

import anyio
import pytest

from casty_trio import WorkflowCancelled
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.office import (
    DAY,
    DeclinedError,
    Job,
    Office,
    Script,
    decline,
    fail,
    hang,
    take_a_while,
    wait_for_approval,
)

pytestmark = [pytest.mark.anyio, long_on_asyncio]


def with_fallback(fallback: Script, work: Script = decline) -> Script:
    async def script(job: Job) -> None:
        try:
            await work(job)
        except DeclinedError:
            await fallback(job)
            await job.act("fee")

    return script


@pytest.mark.parametrize(
    "wait", [lambda job: anyio.sleep(DAY), lambda job: job.act("hang"), wait_for_approval], ids=["sleep", "step", "receive"]
)
async def test_cancel_ends_a_fallback_with_a_warning(office: Office, wait: Script, caplog: pytest.LogCaptureFixture) -> None:
    await office.start(with_fallback(wait), hang=hang)
    await office.job.cancel()
    await office.wait_until_cancelled()
    [warning] = (await office.job.info()).warnings
    assert "handler of DeclinedError. If that is a clean-up, declare it in self.ctx.saga()" in warning
    assert caplog.text.count(warning) == 1
    assert "fee" not in office.plan.attempts


async def test_handler_of_the_cancellation_runs_steps_but_waits_for_no_message(office: Office) -> None:
    async def script(job: Job) -> None:
        try:
            await anyio.sleep(DAY)
        except WorkflowCancelled:
            await job.act("refund")
            await wait_for_approval(job)

    await office.start(script)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["refund"]
    assert "handler of CancelledError" in (await office.job.info()).warnings[0]


async def test_timeout_ends_a_fallback(office: Office) -> None:
    async def script(job: Job) -> None:
        with anyio.move_on_after(1):
            await with_fallback(lambda job: anyio.sleep(DAY))(job)

    await office.run_twice(script)
    assert office.plan.attempts == []


async def test_handler_of_a_late_error_starts_no_step(office: Office) -> None:
    """F6."""

    async def decline_late(job: Job) -> None:
        await anyio.sleep(2)
        await decline(job)

    await office.start(with_fallback(lambda job: job.act("remind"), lambda job: job.pay("card")), card=decline_late)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["card"]


async def test_finally_after_a_result_is_skipped_with_a_warning(office: Office) -> None:
    async def script(job: Job) -> None:
        try:
            await job.pay("save")
        finally:
            await job.ledger.add("release")

    await office.start(script, save=take_a_while)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert "skipped Ledger/ledger.add" in (await office.job.info()).warnings[0]


async def test_timeout_that_a_result_has_beaten_cancels_nothing_later(office: Office) -> None:
    async def script(job: Job) -> list[str]:
        async with asyncio.timeout(1):
            first = await job.pay("slow")
        return [first, await job.act("next")]

    assert await office.run(script, slow=take_a_while) == ["done", "NEXT"]


async def test_info_keeps_the_last_ten_warnings(office: Office) -> None:
    async def script(job: Job) -> None:
        for number in range(12):
            with anyio.CancelScope() as scope, suppress(WorkflowCancelled):
                scope.cancel()
                await job.ctx.child(Job, "main", id=str(number))

    await office.run(script)
    warnings = (await office.job.info()).warnings
    assert len(warnings) == 10
    assert "Job/11" in warnings[-1]


async def test_leaving_the_memory_differs_from_a_cancellation(office: Office, caplog: pytest.LogCaptureFixture) -> None:
    """F5."""
    seen: list[bool] = []

    async def script(job: Job) -> None:
        try:
            await wait_for_approval(job)
        except WorkflowCancelled:
            seen.append(job.ctx.is_unloading)
            job.ctx.log.warning("the order is off")
            raise

    await office.start(script)
    await office.node.restart_entities()
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert seen == [True, False]
    assert caplog.text.count("the order is off") == 1


async def test_bug_in_a_background_task_is_logged_when_it_happens(office: Office, caplog: pytest.LogCaptureFixture) -> None:
    """F7."""

    async def script(job: Job) -> None:
        task = asyncio.create_task(fail(job))
        await anyio.sleep(DAY)
        task.cancel()

    await office.start(script)
    assert 'raise ConnectionError("no route")' in caplog.text
    assert "no route" in (await office.job.info()).warnings[0]
