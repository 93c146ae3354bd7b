"""Cancelling a workflow, and its compensation."""

from contextlib import suppress
from typing import Any

import anyio
import pytest

from casty_trio import WorkflowCancelled
from casty_trio.errors import AwaitedWorkflowCancelledError
from tests.helpers.event_loops import long_on_asyncio
from tests.helpers.long_cases import long_after
from tests.workflows.office import (
    DAY,
    Job,
    Office,
    Script,
    fail,
    take_a_while,
    wait_for_approval,
)

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize(
    "wait",
    long_after(
        1,
        [
            wait_for_approval,
            lambda job: job.ctx.sleep(DAY),
            lambda job: job.act("hang"),
            lambda job: job.act_patiently("fail"),
        ],
    ),
    ids=["receive", "sleep", "step", "delay"],
)
async def test_cancellation_is_raised_where_run_waits(office: Office, wait: Script) -> None:
    """F6."""

    async def script(job: Job) -> None:
        try:
            await wait(job)
        except WorkflowCancelled:
            await job.act("compensate")
            raise
        finally:
            await job.ledger.add("finally")

    await office.start(script, hang=lambda job: anyio.sleep_forever(), fail=fail)
    await office.job.cancel()
    with anyio.fail_after(3):
        await office.wait_until_cancelled()
    assert (office.plan.attempts.count("compensate"), await office.ledger.read()) == (1, ["finally"])


@long_on_asyncio
async def test_replay_raises_the_cancellation_at_the_same_place(office: Office) -> None:
    """F6: the message that has arrived meanwhile does not change this."""

    async def script(job: Job) -> list[str]:
        first = await job.act("a")
        with pytest.raises(WorkflowCancelled):
            await wait_for_approval(job)
        with anyio.CancelScope(shield=True):
            later = [await job.act("b"), await wait_for_approval(job)]
        return [first, *later]

    await office.start(script)
    await office.job.cancel()
    await office.replay()
    assert (await office.result(), office.plan.attempts) == (["A", "B", "bob"], ["a", "b"])


@long_on_asyncio
async def test_swallowed_cancellation_comes_again(office: Office) -> None:
    """F6."""

    async def script(job: Job) -> Any:
        with suppress(WorkflowCancelled):
            await wait_for_approval(job)
        return await job.act("slow")

    await office.start(script, slow=take_a_while)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == []


@long_on_asyncio
async def test_cancellation_reaches_a_workflow_that_has_left_the_memory(office: Office) -> None:
    async def script(job: Job) -> None:
        await job.act("a")
        try:
            await wait_for_approval(job)
        finally:
            await job.act("undo a")

    await office.start(script)
    await office.node.restart_entities()
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["a", "undo a"]


@long_on_asyncio
async def test_cancellation_is_raised_in_each_branch(office: Office) -> None:
    """F6."""

    async def branch(job: Job, name: str) -> None:
        try:
            await job.ctx.sleep(DAY)
        finally:
            await job.act(name)

    async def script(job: Job) -> Any:
        with pytest.raises(WorkflowCancelled):
            await job.ctx.gather(branch(job, "a"), branch(job, "b"))
        with anyio.CancelScope(shield=True):
            return await job.ctx.gather(job.act("c"), job.act("d"))

    await office.start(script)
    await office.job.cancel()
    assert list(await office.result()) == ["C", "D"]
    assert sorted(office.plan.attempts) == ["a", "b", "c", "d"]


@pytest.mark.parametrize("wait", [lambda job: job.ledger.add("a", 3), lambda job: job.pay("slow")], ids=["call", "shield"])
@long_on_asyncio
async def test_sent_call_or_shielded_step_returns_before_the_cancellation(office: Office, wait: Script) -> None:
    """F6: the next step does not start."""

    async def script(job: Job) -> object:
        result = await wait(job)
        with pytest.raises(WorkflowCancelled):
            await job.act("next")
        return result

    await office.start(script, slow=take_a_while)
    await office.job.cancel()
    assert await office.result() in (1, "done")
    assert "next" not in office.plan.attempts


async def test_running_step_is_cancelled_before_the_compensation_starts(office: Office) -> None:
    async def hang(job: Job) -> None:
        try:
            await anyio.sleep_forever()
        finally:
            with anyio.CancelScope(shield=True):
                await anyio.sleep(1)
            job.plan.attempts.append("ended")

    async def script(job: Job) -> None:
        with suppress(WorkflowCancelled):
            async with job.ctx.saga() as saga:
                saga.on_failure(job.act, "compensate")
                await job.act("hang")

    await office.start(script, hang=hang)
    await office.job.cancel()
    await office.result()
    assert office.plan.attempts == ["hang", "ended", "compensate"]


@long_on_asyncio
async def test_forced_cancellation_ends_a_workflow_without_compensation(office: Office) -> None:
    async def script(job: Job) -> None:
        try:
            await job.pay("slow")
        finally:
            await job.act("compensate")

    await office.start(script, slow=take_a_while)
    await office.job.cancel(force=True)
    assert await office.job.status() == "cancelled"
    await anyio.sleep(5)
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["slow"]


@long_on_asyncio
async def test_forced_cancellation_ends_a_paused_workflow(office: Office) -> None:
    await office.start(fail)
    await office.job.cancel(force=True)
    assert await office.job.status() == "cancelled"


@long_on_asyncio
async def test_paused_workflow_keeps_its_cancellation(office: Office) -> None:
    """F7."""
    await office.start(fail)
    await office.job.cancel()
    await office.reason()
    with pytest.raises(AwaitedWorkflowCancelledError):
        await office.correct(wait_for_approval)


@pytest.mark.parametrize("force", long_after(1, [False, True]))
@long_on_asyncio
async def test_cancel_after_the_end_changes_nothing(office: Office, force: bool) -> None:
    await office.run(lambda job: job.act("a"))
    await office.job.cancel(force=force)
    assert await office.result() == "A"


@long_on_asyncio
async def test_paused_workflow_keeps_only_one_cancellation(office: Office) -> None:
    """F6."""

    async def script(job: Job) -> None:
        try:
            await wait_for_approval(job)
        finally:
            await job.act("undo")

    await office.start(fail)
    await office.job.cancel()
    await office.job.cancel()
    with pytest.raises(AwaitedWorkflowCancelledError):
        await office.correct(script)
    assert office.plan.attempts == ["undo"]


@pytest.mark.parametrize("force", [False, True])
async def test_step_does_not_start_if_a_cancellation_overtakes_the_commit_that_opens_it(
    office: Office, monkeypatch: pytest.MonkeyPatch, force: bool
) -> None:
    exchange = office.node.store.runs.exchange

    async def slow_exchange(uid: int, commits: Any, *rest: Any) -> Any:
        await anyio.sleep(1 if commits else 0)
        return await exchange(uid, commits, *rest)

    monkeypatch.setattr(office.node.store.runs, "exchange", slow_exchange)
    await office.start(lambda job: job.act("charge"))
    await office.job.cancel(force=force)
    await office.wait_until_cancelled()
    assert (office.plan.runs, office.plan.attempts) == (1, [])
