"""Steps: stored results, attempts, and their ids."""

from __future__ import annotations

import anyio
import pytest

from casty_trio import (
    StepFailedError,
    Workflow,
    step,
)
from casty_trio.testing import TestProbe
from tests.event_loops import long_on_asyncio
from tests.workflows.jobs import (
    HOUR,
    TIME_LIMIT,
    DeclinedError,
    Job,
    Office,
    decline,
    fail,
    open_office,
    result_of,
    wait_for_approval,
)

pytestmark = [pytest.mark.anyio, long_on_asyncio]


async def test_finished_step_does_not_run_in_a_replay(office: Office) -> None:
    """F1."""

    async def script(job: Job) -> list[str]:
        return [await job.act("a"), await job.act("b"), await wait_for_approval(job), await job.act("a")]

    await office.start(script)
    await office.replay()
    assert await office.result() == ["A", "B", "bob", "A"]
    assert office.plan.attempts == ["a", "b", "a"]
    assert len(set(office.plan.call_ids)) == 3


@pytest.mark.long
async def test_steps_of_different_workflows_have_different_ids(office: Office) -> None:
    await office.run(lambda job: job.act("a"))
    other = office.node.workflow(Job, "other")
    await other.start("main")
    await result_of(other)
    assert len(set(office.plan.call_ids)) == 2


@pytest.mark.usefixtures("autojump_clock")
async def test_interrupted_step_runs_again_with_the_same_id() -> None:
    """F1, F2: nobody sends a message to the second node."""
    async with open_office() as first:
        await first.start(lambda job: job.pay("a"), a=lambda job: anyio.sleep_forever())
    del first.plan.actions["a"]
    async with open_office(first.plan, first.node.store) as second:
        assert await second.result() == "A"
    assert second.plan.call_ids == [second.plan.call_ids[0]] * 2


class Sorter(Workflow[list[int], list[list[int]]], num_shards=1):
    def __init__(self, kept: list[int]) -> None:
        self.kept = kept

    @step
    async def sort(self, numbers: list[int]) -> list[int]:
        numbers.sort()
        self.kept += numbers
        return self.kept

    async def run(self, numbers: list[int]) -> list[list[int]]:
        result = await self.sort(numbers)
        result.append(0)
        return [numbers, result]


async def test_arguments_and_results_of_a_step_are_copies(office: Office) -> None:
    kept: list[int] = []
    office.node.serve(Sorter, kept)
    sorter = office.node.workflow(Sorter, "a")
    await sorter.start([2, 1])
    assert await result_of(sorter) == [[2, 1], [1, 2, 0]]
    assert kept == [1, 2]


async def test_application_error_of_a_step_is_stored_and_not_retried(office: Office) -> None:
    """F1."""

    async def script(job: Job) -> int:
        with pytest.raises(DeclinedError) as caught:
            await job.act("a")
        await wait_for_approval(job)
        return caught.value.missing

    await office.start(script, a=decline)
    await office.replay()
    assert (await office.result(), office.plan.attempts) == (7, ["a"])


async def test_failed_step_is_logged_and_tried_again_after_a_delay(office: Office, caplog: pytest.LogCaptureFixture) -> None:
    times: list[float] = []

    async def fail_twice(job: Job) -> None:
        times.append(anyio.current_time())
        if len(times) < 3:
            await fail(job)

    await office.run(lambda job: job.act("a"), a=fail_twice)
    assert [times[1] - times[0], times[2] - times[1]] == pytest.approx([1, 2], abs=0.3)
    assert len(set(office.plan.call_ids)) == 1
    assert "no route" in caplog.text


async def test_last_failure_of_a_step_is_stored_and_raised_in_run(office: Office) -> None:
    async def script(job: Job) -> None:
        with pytest.raises(StepFailedError, match=r"act.*no route"):
            await job.act("a")
        await wait_for_approval(job)

    await office.start(script, a=fail)
    await anyio.sleep(4)
    await office.replay()
    await office.result()
    assert office.plan.attempts == ["a"] * 3


async def test_step_that_exceeds_its_timeout_is_tried_again(office: Office) -> None:
    async def hang_once(job: Job) -> None:
        del job.plan.actions["a"]
        await anyio.sleep_forever()

    start = anyio.current_time()
    assert await office.run(lambda job: job.act("a"), a=hang_once) == "A"
    assert anyio.current_time() - start == pytest.approx(TIME_LIMIT + 1, abs=1)


@pytest.mark.long
async def test_step_has_five_attempts_by_default(office: Office) -> None:
    await office.start(lambda job: job.pay("a"), a=fail)
    await office.node.advance(HOUR)
    with pytest.raises(StepFailedError):
        await office.result()
    assert len(office.plan.attempts) == 5


async def test_delay_and_number_of_attempts_are_stored(office: Office) -> None:
    await office.start(lambda job: job.act_patiently("a"), a=fail)
    await office.node.restart_entities()
    await office.node.advance(HOUR - 60)
    assert len(office.plan.attempts) == 1
    await office.node.advance(120)
    with pytest.raises(StepFailedError):
        await office.result()
    assert len(office.plan.attempts) == 2


async def test_entity_call_of_a_step_takes_effect_once(office: Office) -> None:
    async def add_and_fail(job: Job) -> int:
        count = await job.ledger.add("once")
        if len(job.plan.attempts) < 3:
            await fail(job)
        return count

    assert await office.run(lambda job: job.act("a"), a=add_and_fail) == 1
    assert await office.ledger.read() == ["once"]


@pytest.mark.long
async def test_equal_entity_calls_of_two_steps_both_take_effect(office: Office) -> None:
    async def script(job: Job) -> list[int]:
        return [await job.act("a"), await job.act("a")]

    assert await office.run(script, a=lambda job: job.ledger.add("line")) == [1, 2]


async def test_step_publishes_before_it_ends(office: Office) -> None:
    async def publish(job: Job) -> None:
        job.ctx.system.pubsub.publish("tokens", "one")
        await probe.expect("one")

    probe = TestProbe[str](office.node)
    office.node.pubsub.subscribe("tokens", probe.ref)
    await office.run(lambda job: job.act("a"), a=publish)
