"""Ordinary programs that meet a cancellation, a restart or a deploy at an awkward moment."""

import asyncio
from datetime import UTC, datetime, timedelta

import anyio
import pytest

from casty_trio._cli.entity_details import entity_lines
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.office import (
    DAY,
    HOUR,
    Approval,
    DeclinedError,
    Job,
    Office,
    Rejection,
    decline,
    fail,
    hang,
    taking,
    wait_for_approval,
)

pytestmark = [pytest.mark.anyio, long_on_asyncio]


async def test_cancellation_right_after_the_start_leaves_no_child_running(office: Office) -> None:
    office.plan.scripts["child"] = wait_for_approval
    office.plan.scripts["main"] = lambda job: job.ctx.child(Job, "child")
    await office.job.start("main")
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert [each async for each in office.node.find(Job, status="running")] == []


async def test_cancellation_ends_a_loop_of_steps_that_always_finish(office: Office) -> None:
    async def script(job: Job) -> None:
        while True:
            await job.pay("slow")

    await office.start(script, slow=taking(2))
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["slow"]


async def test_cancellation_ends_a_step_a_retry_and_a_child_together(office: Office) -> None:
    office.plan.scripts["child"] = wait_for_approval
    await office.start(
        lambda job: asyncio.gather(job.act("a"), job.act_patiently("b"), job.ctx.child(Job, "child")), a=hang, b=fail
    )
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert [each async for each in office.node.find(Job, status="running")] == []


async def test_cancelled_task_of_a_child_logs_nothing(office: Office, caplog: pytest.LogCaptureFixture) -> None:
    async def script(job: Job) -> bool:
        task = asyncio.create_task(job.ctx.child(Job, "child"))
        await job.ctx.sleep(1)
        task.cancel()
        await asyncio.wait([task])
        return task.cancelled()

    office.plan.scripts["child"] = wait_for_approval
    assert await office.run_twice(script)
    assert caplog.text == ""


async def test_refund_in_a_shield_of_asyncio_is_skipped_with_a_warning(office: Office) -> None:
    async def undo(job: Job) -> None:
        await job.act("refund")
        await job.act("release")

    async def script(job: Job) -> None:
        try:
            await wait_for_approval(job)
        except asyncio.CancelledError:
            await asyncio.shield(undo(job))
            raise

    await office.start(script, refund=taking(1))
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == []
    assert any("skipped act" in each and "saga" in each for each in (await office.job.info()).warnings)


async def test_each_instalment_is_refunded_once_despite_a_restart_and_a_second_cancellation(office: Office) -> None:
    async def script(job: Job) -> None:
        async with job.ctx.saga() as saga:
            while True:
                saga.on_failure(job.ledger.add, await wait_for_approval(job))
                saga.on_failure(anyio.sleep, 2)

    await office.start(script)
    await office.job.send(Approval("a"))
    await office.job.send(Approval("b"))
    await office.job.cancel()
    await office.node.advance(3)
    await office.node.restart_entities()
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert await office.ledger.read() == ["b", "a"]


async def test_cancellation_compensates_a_saga_whose_step_has_no_attempts_left(office: Office) -> None:
    async def script(job: Job) -> None:
        async with job.ctx.saga() as saga:
            saga.on_failure(job.act, "undo")
            await job.act("broken")

    await office.start(script, broken=fail)
    await office.reason()
    await office.job.cancel()
    await office.node.settle()
    await office.wait_until_cancelled()
    assert office.plan.attempts.count("undo") == 1


async def test_deadline_that_passes_during_a_compensation_does_not_cut_it_short(office: Office) -> None:
    async def script(job: Job) -> None:
        async with asyncio.timeout(1), job.ctx.saga() as saga:
            saga.on_failure(job.act, "release")
            saga.on_failure(job.act, "refund")
            await job.act("ship")

    with pytest.raises(DeclinedError):
        await office.run(script, ship=decline, refund=taking(2))
    assert office.plan.attempts == ["ship", "refund", "release"]


async def test_replays_do_not_extend_the_timeout_of_a_receive(office: Office) -> None:
    await office.start(lambda job: job.ctx.receive(Rejection, timeout=3 * HOUR))
    for _ in range(3):
        await office.replay()
        await office.node.advance(HOUR)
    assert await office.job.status() == "completed"


async def test_polling_loop_makes_each_round_once_across_restarts(office: Office) -> None:
    async def script(job: Job) -> None:
        for _ in range(10):
            await job.act("poll")
            await job.ctx.sleep(job.ctx.now() + timedelta(hours=1))

    await office.start(script)
    for _ in range(10):
        await office.node.restart_entities()
        await office.node.advance(HOUR + 1)
    assert (await office.result(), office.plan.attempts) == (None, ["poll"] * 10)


@pytest.mark.parametrize("limit", [400 * DAY, timedelta.max, datetime.max.replace(tzinfo=UTC)], ids=str)
async def test_timeout_may_be_very_far_away(office: Office, limit: float | timedelta | datetime) -> None:
    async def script(job: Job) -> bool:
        return await job.ctx.receive(Approval, timeout=limit) is not None

    await office.start(script)
    await office.node.advance(HOUR)
    assert (await office.job.info()).status == "running"
    assert "due at" in "".join(entity_lines(await office.node.inspector.entity("Job", "job")))
    await office.replay()
    assert await office.result()


async def test_sets_of_asyncio_wait_have_the_same_order_in_a_replay(office: Office) -> None:
    async def script(job: Job) -> list[str]:
        done, _ = await asyncio.wait([asyncio.create_task(job.act(name)) for name in "abcdefgh"])
        return [task.result() for task in done]

    await office.run_twice(script)


async def test_sets_of_gathering_tasks_have_the_same_order_in_a_replay(office: Office) -> None:
    async def script(job: Job) -> list[str]:
        done, _ = await asyncio.wait([asyncio.create_task(job.ctx.gather(job.act(name))) for name in "abcdefgh"])
        return [task.result()[0] for task in done]

    await office.run_twice(script)


async def test_replay_keeps_the_order_of_messages_and_results(office: Office) -> None:
    async def script(job: Job) -> list[bool]:
        task = asyncio.create_task(job.act("slow"))
        seen: list[bool] = []
        for _ in range(3):
            await wait_for_approval(job)
            seen.append(task.done())
        return seen

    await office.start(script, slow=taking(2))
    await office.job.send(Approval())
    await office.node.settle()
    await office.job.send(Approval())
    await office.replay()
    assert await office.result() == [False, True, True]


async def test_deploy_that_shifts_the_id_of_a_child_starts_no_second_one(office: Office) -> None:
    async def old(job: Job) -> None:
        await job.ctx.child(Job, "child", id=str(job.ctx.uuid()))
        await wait_for_approval(job)

    async def new(job: Job) -> None:
        job.ctx.uuid()
        await old(job)

    office.plan.scripts["child"] = lambda job: job.act("ship")
    await office.start(old)
    await office.replay(new)
    await office.reason()
    assert office.plan.attempts == ["ship"]
