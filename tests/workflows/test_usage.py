"""The counts that steps record, such as tokens."""

from contextlib import suppress
from typing import Any

import anyio
import pytest

from casty_trio import RetryAfter
from casty_trio.errors import StepFailedError
from casty_trio.workflows import WorkflowInfo
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.office import DeclinedError, Job, Office, Script, wait_for_approval

pytestmark = [pytest.mark.anyio, long_on_asyncio]


def using(error: Exception | None = None, /, **amounts: Any) -> Script:
    async def action(job: Job) -> None:
        job.ctx.record_usage(**amounts)
        if error is not None:
            raise error

    return action


async def test_usage_of_all_steps_is_summed_once_despite_a_replay(office: Office) -> None:
    async def record_twice(job: Job) -> None:
        job.ctx.record_usage(tokens=1)
        job.ctx.record_usage(tokens=2, pages=0)

    await office.run_twice(lambda job: job.ctx.gather(job.act("a"), job.act("b")), a=using(tokens=10), b=record_twice)
    assert (await office.job.info()).usage == {"tokens": 13, "pages": 0}


async def test_workflow_that_records_nothing_has_no_usage(office: Office) -> None:
    await office.run(lambda job: job.act("a"))
    assert (await office.job.info()).usage == {}


@pytest.mark.parametrize(("error", "attempts"), [(ConnectionError(), 3), (DeclinedError(1), 1)])
async def test_failed_attempts_count(office: Office, error: Exception, attempts: int) -> None:
    with pytest.raises((StepFailedError, DeclinedError)):
        await office.run(lambda job: job.risk("a"), a=using(error, tokens=5))
    assert (await office.job.info()).usage == {"tokens": 5 * attempts}


async def test_postponed_attempt_counts_while_its_step_is_open(office: Office) -> None:
    await office.start(lambda job: job.act("a"), a=using(RetryAfter(3_600), tokens=5))
    assert (await office.job.info()).usage == {"tokens": 5}


async def test_cancelled_attempt_counts(office: Office) -> None:
    async def hang(job: Job) -> None:
        job.ctx.record_usage(tokens=5)
        await anyio.sleep_forever()

    await office.start(lambda job: job.act("a"), a=hang)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert (await office.job.info()).usage == {"tokens": 5}


async def test_usage_after_the_time_limit_counts(office: Office) -> None:
    async def end_late(job: Job) -> None:
        job.ctx.record_usage(tokens=1)
        with anyio.CancelScope(shield=True):
            await anyio.sleep(5)
        job.ctx.record_usage(tokens=10)

    async def script(job: Job) -> None:
        with suppress(StepFailedError):
            await job.ctx.step("late", lambda: end_late(job), replay_key="", timeout=1, attempts=1, on_failure="raise")
        await job.act("next")

    await office.run(script)
    assert (await office.job.info()).usage == {"tokens": 11}


async def test_plain_function_records_usage(office: Office) -> None:
    await office.run(lambda job: job.ctx.step("work", lambda: job.ctx.record_usage(pages=2), replay_key=""))
    assert (await office.job.info()).usage == {"pages": 2}


async def test_usage_in_run_pauses_with_a_remedy(office: Office) -> None:
    await office.start(using(tokens=1))
    assert "call it in the step" in await office.reason()


@pytest.mark.parametrize("amounts", [{"tokens": -1}, {"tokens": 0.5}, {"tokens": None}, {"a b": 1}, {"a" * 41: 1}])
async def test_wrong_amount_or_name_pauses_without_further_attempts(office: Office, amounts: dict[str, Any]) -> None:
    await office.start(lambda job: job.act("a"), a=using(**amounts))
    assert "record_usage must be" in await office.reason()
    assert office.plan.attempts == ["a"]


async def test_limit_of_names_holds_across_steps_and_restarts(office: Office) -> None:
    async def script(job: Job) -> None:
        await job.act("a")
        await wait_for_approval(job)
        await job.act("b")

    await office.start(script, a=using(**{f"n{number}": 1 for number in range(16)}), b=using(n0=1, extra=1))
    await office.replay()
    assert "at most 16 names in one workflow, and extra is a further one" in await office.reason()


async def test_info_with_usage_is_hashable(office: Office) -> None:
    await office.run(lambda job: job.act("a"), a=using(tokens=1))
    infos: set[WorkflowInfo] = {await office.job.info(), await office.job.info()}
    assert len(infos) == 1


async def test_transaction_that_is_rolled_back_does_not_count(office: Office, monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = office.node.store.runs.exchange

    async def overtake_the_first_end(uid: int, commits: Any, *rest: Any) -> Any:
        if office.plan.runs == 1 and any(each.outcome for each in commits):
            await office.job.resume()
        return await exchange(uid, commits, *rest)

    monkeypatch.setattr(office.node.store.runs, "exchange", overtake_the_first_end)
    await office.run(lambda job: job.act("a"), a=using(tokens=5))
    assert (office.plan.runs, office.plan.attempts, (await office.job.info()).usage) == (2, ["a"], {"tokens": 5})
