"""Sleeps, messages, and the values that a replay gets again."""

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import anyio
import pytest

from casty_trio.errors import WorkflowEndedError
from tests.helpers.event_loops import long_on_asyncio
from tests.helpers.long_cases import long_after
from tests.workflows.office import (
    DAY,
    HOUR,
    Approval,
    Job,
    Office,
    Rejection,
    wait_for_approval,
)

pytestmark = [pytest.mark.anyio, long_on_asyncio]


@pytest.mark.parametrize(
    "when",
    long_after(1, [lambda now: DAY, lambda now: timedelta(days=1), lambda now: now + timedelta(days=1)]),
    ids=["s", "delta", "time"],
)
async def test_sleep_ends_at_its_stored_time(office: Office, when: Callable[[datetime], Any]) -> None:
    """F4."""
    await office.start(lambda job: job.ctx.gather(job.ctx.sleep(when(job.ctx.now())), wait_for_approval(job)))
    await office.node.advance(DAY / 2)
    await office.replay()
    await office.node.advance(DAY / 2 - 60)
    assert await office.job.status() == "running"
    await office.node.advance(120)
    assert await office.job.status() == "completed"


@pytest.mark.long
async def test_sleep_until_a_past_time_ends_immediately(office: Office) -> None:
    await office.start(lambda job: job.ctx.sleep(datetime(2000, 1, 1, tzinfo=UTC)))
    assert await office.job.status() == "completed"


async def test_messages_are_received_once_and_in_order(office: Office) -> None:
    """F4, F18: a replay gets the same ones."""

    async def script(job: Job) -> list[str]:
        await job.ctx.sleep(10)
        return [await wait_for_approval(job) for _ in range(4)]

    await office.start(script)
    for name in ("ann", "eve", "ann"):
        await office.job.send(Approval(name))
    await office.node.advance(20)
    await office.replay()
    assert await office.result() == ["ann", "eve", "ann", "bob"]


async def test_message_is_kept_until_receive_asks_for_its_class(office: Office) -> None:
    async def script(job: Job) -> list[str]:
        first = await job.ctx.receive(Approval)
        return [repr(each) for each in (first, await job.ctx.receive(Approval, Rejection))]

    await office.start(script)
    await office.job.send(Rejection())
    await office.job.send(Approval())
    assert await office.result() == [repr(Approval()), repr(Rejection())]


async def test_timeout_that_has_won_wins_in_each_replay(office: Office) -> None:
    """F4: the late message is kept for the next `receive`."""

    async def script(job: Job) -> list[object]:
        return [await job.ctx.receive(Approval, timeout=timedelta(days=1)), await wait_for_approval(job)]

    await office.start(script)
    await office.node.advance(DAY + 1)
    await office.replay()
    assert await office.result() == [None, "bob"]


async def test_message_that_has_won_wins_in_each_replay(office: Office) -> None:
    """F4."""

    async def script(job: Job) -> list[object]:
        return [repr(await job.ctx.receive(Rejection, timeout=HOUR)), await wait_for_approval(job)]

    await office.start(script)
    await office.job.send(Rejection())
    await office.node.advance(DAY)
    await office.replay()
    assert await office.result() == [repr(Rejection()), "bob"]


async def test_time_and_random_values_are_the_same_in_each_replay(office: Office) -> None:
    """F4."""
    seen: list[list[object]] = []

    async def script(job: Job) -> None:
        seen.append([job.ctx.now(), job.ctx.random(), job.ctx.random(), job.ctx.uuid(), job.ctx.uuid()])
        await wait_for_approval(job)

    await office.start(script)
    await office.node.advance(HOUR)
    await office.replay()
    assert seen == [seen[0]] * 2
    assert len(set(seen[0])) == 5


@pytest.mark.long
async def test_now_moves_with_the_time_of_the_system(office: Office) -> None:
    async def script(job: Job) -> float:
        start = job.ctx.now()
        await job.ctx.sleep(DAY)
        return (job.ctx.now() - start).total_seconds()

    await office.start(script)
    await office.node.advance(DAY)
    assert await office.result() == pytest.approx(DAY, abs=5)


async def test_confirmed_message_is_received_by_a_run_that_empties_its_inbox(office: Office) -> None:
    """F4: the last empty `receive` and the end are in one commit."""

    async def script(job: Job) -> list[str]:
        await anyio.sleep(1)
        names: list[str] = []
        while (approval := await job.ctx.receive(Approval, timeout=0)) is not None:
            names.append(approval.by)
        return names

    async def send(name: str) -> None:
        with suppress(WorkflowEndedError):
            await office.job.send(Approval(name))
            confirmed.append(name)

    confirmed: list[str] = []
    await office.start(script)
    async with anyio.create_task_group() as group:
        for number in range(20):
            group.start_soon(send, str(number))
            await anyio.sleep(0.1)
    assert await office.result() == confirmed
    assert 0 < len(confirmed) < 20


async def test_log_is_silent_in_a_replay(office: Office, caplog: pytest.LogCaptureFixture) -> None:
    async def script(job: Job) -> None:
        job.ctx.log.warning("before the wait")
        await wait_for_approval(job)
        job.ctx.log.warning("after the wait")

    await office.start(script)
    await office.replay()
    assert [caplog.text.count(f"{when} the wait") for when in ("before", "after")] == [1, 1]
