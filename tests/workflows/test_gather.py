"""Branches that run side by side."""

import anyio
import pytest

from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.office import (
    Approval,
    DeclinedError,
    Job,
    Office,
    decline,
    fail,
    take_a_while,
    wait_for_approval,
)

pytestmark = [pytest.mark.anyio, long_on_asyncio]


async def test_branches_run_side_by_side_and_return_in_the_order_of_the_arguments(office: Office) -> None:
    async def script(job: Job) -> list[object]:
        return list(await job.ctx.gather(job.act("slow"), job.act("slow"), job.act("a"), job.ledger.add("line")))

    start = anyio.current_time()
    assert await office.run(script, slow=take_a_while) == ["done", "done", "A", 1]
    assert anyio.current_time() - start < 4


async def test_steps_of_nested_branches_are_found_in_a_replay(office: Office) -> None:
    """F1."""

    async def branch(job: Job, first: str, second: str) -> list[str]:
        return [await job.act(first), *await job.ctx.gather(job.act(second), job.act(second * 2))]

    async def script(job: Job) -> list[object]:
        results = await job.ctx.gather(branch(job, "slow", "a"), branch(job, "b", "c"))
        return [*results, await wait_for_approval(job)]

    await office.start(script, slow=take_a_while)
    await office.replay()
    assert await office.result() == [["done", "A", "AA"], ["B", "C", "CC"], "bob"]
    assert len(set(office.plan.call_ids)) == len(office.plan.attempts) == 6


async def test_first_failure_in_the_order_of_the_arguments_is_raised_after_all_have_ended(office: Office) -> None:
    async def decline_late(job: Job) -> None:
        await anyio.sleep(1)
        raise DeclinedError(1)

    async def script(job: Job) -> int:
        with pytest.raises(DeclinedError) as caught:
            await job.ctx.gather(job.act("late"), job.act("early"), job.ledger.add("slow", 2))
        assert await job.ledger.add("after") == 2
        return caught.value.missing

    assert await office.run(script, late=decline_late, early=decline) == 1


@pytest.mark.long
async def test_gather_without_arguments_returns_nothing(office: Office) -> None:
    assert list(await office.run(lambda job: job.ctx.gather())) == []


@pytest.mark.long
async def test_two_branches_receive_different_messages(office: Office) -> None:
    """F4."""
    await office.start(lambda job: job.ctx.gather(wait_for_approval(job), wait_for_approval(job)))
    await office.job.send(Approval("ann"))
    await office.replay()
    assert sorted(await office.result()) == ["ann", "bob"]


async def test_bug_in_a_branch_pauses_although_an_earlier_branch_has_failed(office: Office) -> None:
    """F7: otherwise, the failure would hide the bug."""
    await office.start(lambda job: job.ctx.gather(job.act("a"), fail(job)), a=decline)
    assert "no route" in await office.reason()
