"""Declared compensation (F6). `test_clean_up` has the waits inside a compensation."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import anyio
import pytest

from casty_trio import Saga
from tests.event_loops import long_on_asyncio
from tests.workflows.jobs import DAY, DeclinedError, Job, Office, Script, decline, fail, take_a_while, wait_for_approval

pytestmark = [pytest.mark.anyio, long_on_asyncio]

UNDONE = ["refund", "unlock", "release"]


def in_a_saga(work: Script, refund: Script = lambda job: job.act("refund")) -> Script:
    async def script(job: Job) -> None:
        async with job.ctx.saga() as saga:
            saga.on_failure(job.act, name="release")
            saga.always(job.act, "unlock")
            saga.on_failure(refund, job)
            await work(job)

    return script


async def test_success_runs_only_what_is_always_due(office: Office) -> None:
    await office.run_twice(in_a_saga(lambda job: job.act("work")))
    assert office.plan.attempts == ["work", "unlock"]


@pytest.mark.parametrize("work", [decline, lambda job: asyncio.wait_for(anyio.sleep(DAY), 1)], ids=["error", "timeout"])
async def test_failure_compensates_in_reverse_order(office: Office, work: Script) -> None:
    async def script(job: Job) -> None:
        with suppress(DeclinedError, TimeoutError):
            await in_a_saga(work)(job)

    await office.run_twice(script)
    assert office.plan.attempts == UNDONE


async def test_bug_compensates_nothing(office: Office) -> None:
    """F6, F7."""
    await office.start(in_a_saga(fail))
    assert "no route" in await office.reason()
    assert office.plan.attempts == []


@pytest.mark.parametrize("refund", [lambda job: job.act("refund"), lambda job: anyio.sleep(1)], ids=["step", "sleep"])
async def test_bug_in_a_group_compensates_nothing_in_its_tasks(office: Office, refund: Script) -> None:
    """F7."""

    async def branch(job: Job) -> None:
        await in_a_saga(lambda job: anyio.sleep(DAY), refund)(job)

    async def script(job: Job) -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(branch, job)
            await anyio.sleep(1)
            await fail(job)

    await office.start(script)
    assert "no route" in await office.reason()
    assert office.plan.attempts == []


async def test_leaving_the_memory_compensates_nothing(office: Office) -> None:
    """F5."""
    await office.start(in_a_saga(wait_for_approval))
    await office.replay()
    await office.result()
    assert office.plan.attempts == ["unlock"]


async def test_failed_compensation_is_raised_after_the_others(office: Office) -> None:
    await office.start(in_a_saga(wait_for_approval), refund=decline)
    await office.job.cancel()
    with pytest.raises(DeclinedError):
        await office.result()
    assert office.plan.attempts == UNDONE


async def test_corrected_compensation_keeps_its_place_in_the_order(office: Office) -> None:
    await office.start(in_a_saga(decline, refund=fail))
    await office.reason()
    with pytest.raises(DeclinedError):
        await office.correct(in_a_saga(decline))
    assert office.plan.attempts == UNDONE


async def in_a_group(work: Any) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(work)


@pytest.mark.parametrize("place", [lambda work: work, in_a_group, asyncio.gather], ids=["run", "group", "gather"])
async def test_result_wins_and_is_compensated(office: Office, place: Callable[[Any], Awaitable[object]]) -> None:
    """F6."""

    async def buy(job: Job) -> None:
        async with job.ctx.saga() as saga:
            await job.pay("charge")
            saga.on_failure(job.act, "refund")
            await job.act("ship")

    await office.start(lambda job: place(buy(job)), charge=take_a_while)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["charge", "refund"]
    assert (await office.job.info()).warnings == ()


async def test_compensation_that_is_declared_after_the_failure_runs(office: Office) -> None:
    """F10: the branch outlives the block, and ``run``."""

    async def buy(job: Job, saga: Saga) -> None:
        await job.pay("charge")
        saga.on_failure(job.act, "refund")

    async def script(job: Job) -> None:
        async with job.ctx.saga() as saga:
            await asyncio.gather(buy(job, saga), job.ledger.decline())

    with pytest.raises(DeclinedError):
        await office.run(script, charge=take_a_while)
    assert office.plan.attempts == ["charge", "refund"]


async def declare_outside_the_block(job: Job) -> None:
    job.ctx.saga().always(job.act, "unlock")


async def declare_a_coroutine(job: Job) -> None:
    coroutine: Any = job.act("unlock")
    async with job.ctx.saga() as saga:
        saga.always(coroutine)


async def declare_in_a_step(job: Job) -> None:
    async def lock() -> None:
        saga.always(job.act, "unlock")

    async with job.ctx.saga() as saga:
        await job.ctx.step("lock", lock, key="")


async def enter_twice(job: Job) -> None:
    async with job.ctx.saga() as saga, saga:
        pass


@pytest.mark.parametrize(
    ("script", "remedy"),
    [
        (declare_outside_the_block, "async with"),
        (declare_a_coroutine, "a function and its arguments"),
        (declare_in_a_step, "declare it in run"),
        (enter_twice, "for each block"),
    ],
)
async def test_misuse_pauses_with_a_remedy(office: Office, script: Script, remedy: str) -> None:
    await office.start(script)
    assert remedy in await office.reason()
