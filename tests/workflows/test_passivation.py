"""Workflows that only wait leave the memory."""

from contextlib import suppress
from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio.stores import MemoryStore
from tests.helpers.event_loops import long_on_asyncio
from tests.helpers.long_cases import long_after
from tests.workflows.office import (
    DAY,
    Approval,
    DeclinedError,
    Job,
    Office,
    Plan,
    open_office,
    taking,
    wait_for_approval,
)

pytestmark = pytest.mark.anyio


async def test_waiting_workflow_leaves_the_memory_without_running_its_finally_block(office: Office) -> None:
    """F5: Python runs the block, but its steps and calls raise the cancellation again."""
    ended: list[str] = []

    async def script(job: Job) -> str:
        try:
            return await wait_for_approval(job)
        finally:
            ended.append("run")
            try:
                await job.act("clean up")
            finally:
                await job.ledger.add("clean up")

    await office.start(script)
    await anyio.sleep(6)
    assert (ended, office.plan.attempts, await office.ledger.read()) == (["run"], [], [])
    await office.job.send(Approval())
    assert await office.result() == "bob"
    assert (office.plan.attempts, await office.ledger.read()) == (["clean up"], ["clean up"])


@pytest.mark.parametrize("ending", long_after(1, ["step", "return", "raise"]))
async def test_run_that_catches_its_passivation_stores_nothing(office: Office, ending: str) -> None:
    """F5."""

    async def script(job: Job) -> Any:
        with suppress(BaseException):
            return await wait_for_approval(job)
        if ending == "raise":
            raise DeclinedError(1)
        with anyio.CancelScope(shield=True):
            return await job.act("compensate") if ending == "step" else "interrupted"

    await office.start(script)
    await office.replay()
    assert (await office.result(), office.plan.attempts) == ("bob", [])


@long_on_asyncio
async def test_waiting_workflow_is_not_replayed_by_time_or_by_questions(office: Office) -> None:
    await office.start(wait_for_approval)
    await office.node.advance(30 * DAY)
    assert "Approval" in str(await office.job.info())
    assert (await office.job.status(), office.plan.runs) == ("running", 1)


async def test_last_node_finishes_the_running_step_and_starts_no_other(autojump_clock: MockClock) -> None:
    async def script(job: Job) -> None:
        await job.act("first")
        await job.act("second")

    plan, store = Plan(), MemoryStore()
    async with open_office(plan, store) as office:
        await office.start(script, first=taking(0.6), second=taking(5))
    assert plan.attempts == ["first"]
    async with open_office(plan, store) as office:
        await office.result()
    assert plan.attempts == ["first", "second"]
