"""Paused workflows, and new code for running ones."""

from __future__ import annotations

from typing import Any

import pytest

from casty_trio import (
    StepFailedError,
    Workflow,
    WorkflowCancelled,
    step,
)
from casty_trio.testing import TestSystem
from tests.event_loops import long_on_asyncio
from tests.long_cases import long_after
from tests.workflows.jobs import (
    HOUR,
    Approval,
    Job,
    Ledger,
    Office,
    Plan,
    Script,
    fail,
    open_office,
    result_of,
    take_a_while,
    wait_for_approval,
)

pytestmark = [pytest.mark.anyio, long_on_asyncio]


def steps(*calls: str) -> Script:
    """A script that makes calls such as ``"act a"``, and then waits for an approval."""

    async def script(job: Job) -> list[object]:
        methods: dict[str, Any] = {"act": job.act, "pay": job.pay, "add": job.ledger.add}
        results = [await methods[call.split()[0]](call.split()[1]) for call in calls]
        await wait_for_approval(job)
        return results

    return script


async def test_bug_pauses_the_workflow_without_compensation(office: Office, caplog: pytest.LogCaptureFixture) -> None:
    """F7: it keeps its journal and its messages."""

    async def script(job: Job) -> None:
        await job.act("a")
        try:
            await fail(job)
        except (WorkflowCancelled, StepFailedError):
            await job.act("compensate")

    await office.start(script)
    assert "ConnectionError: no route" in await office.reason()
    assert "no route" in caplog.text
    await office.job.send(Approval())
    assert (await office.correct(steps("act a", "act b")), office.plan.attempts) == (["A", "B"], ["a", "b"])


@pytest.mark.long
async def test_workflow_pauses_again_if_the_bug_remains(office: Office) -> None:
    await office.start(fail)
    await office.job.resume()
    await office.reason()
    assert office.plan.runs == 2


@pytest.mark.long
async def test_resume_does_not_disturb_a_running_step(office: Office) -> None:
    await office.start(lambda job: job.act("slow"), slow=take_a_while)
    await office.job.resume()
    assert (await office.result(), office.plan.attempts) == ("done", ["slow"])


@pytest.mark.usefixtures("autojump_clock")
async def test_paused_workflow_continues_within_ten_minutes_after_a_deploy() -> None:
    """F7: the same process does not try it again."""
    async with open_office() as old:
        await old.start(fail)
        await old.node.advance(HOUR)
    assert old.plan.runs == 1
    async with open_office(Plan({"main": lambda job: job.act("a")}), old.node.store) as new:
        await new.node.advance(601)
        assert await new.job.status() == "completed"


async def test_timer_that_fires_during_a_pause_is_not_lost(office: Office) -> None:
    """F7."""

    async def script(job: Job) -> None:
        await job.ctx.sleep(HOUR)

    await office.start(script)
    await office.replay(fail)
    await office.node.advance(2 * HOUR)
    assert await office.correct(script) is None


@pytest.mark.parametrize(
    ("calls", "results", "attempts"),
    long_after(
        1,
        [
            (["act a", "act new", "pay b"], ["A", "NEW", "B"], ["a", "b", "new"]),
            (["pay b"], ["B"], ["a", "b"]),
            (["pay b", "act a"], ["B", "A"], ["a", "b"]),
        ],
    ),
    ids=["add", "remove", "reorder"],
)
async def test_deploy_may_change_the_steps(
    office: Office, calls: list[str], results: list[str], attempts: list[str]
) -> None:
    await office.start(steps("act a", "pay b"))
    await office.replay(steps(*calls))
    assert (await office.result(), office.plan.attempts) == (results, attempts)


@pytest.mark.parametrize("method", ["act", "add"])
async def test_replay_with_other_arguments_pauses(office: Office, method: str) -> None:
    """F7: the former code continues."""
    await office.start(steps(f"{method} a"))
    await office.replay(steps(f"{method} b"))
    reason = await office.reason()
    assert method in reason
    assert "other arguments" in reason
    await office.correct(steps(f"{method} a"))
    assert office.plan.attempts + await office.ledger.read() == ["a"]


@pytest.mark.long
async def test_replay_that_calls_another_entity_pauses(office: Office) -> None:
    """F7."""
    await office.start(steps("add a"))
    await office.replay(lambda job: job.ctx.entity(Ledger, "other").add("a"))
    assert "other arguments" in await office.reason()


async def test_run_cannot_catch_a_pause(office: Office) -> None:
    """F7: a differing replay starts no compensation."""

    async def script(job: Job) -> None:
        try:
            await job.act("b")
        finally:
            await job.pay("compensate")

    await office.start(steps("act a"))
    await office.replay(script)
    await office.reason()
    assert office.plan.attempts == ["a"]


@pytest.mark.long
async def test_step_that_moves_into_gather_runs_again(office: Office) -> None:
    await office.start(steps("act a"))
    await office.replay(lambda job: job.ctx.gather(job.act("a")))
    await office.result()
    assert office.plan.attempts == ["a", "a"]


@pytest.mark.long
async def test_values_are_counted_for_each_kind(office: Office) -> None:
    seen: list[object] = []

    async def script(job: Job) -> None:
        if seen:
            job.ctx.random()
            await job.ctx.sleep(0)
        seen.append(job.ctx.uuid())
        await wait_for_approval(job)

    await office.start(script)
    await office.replay()
    assert seen == [seen[0]] * 2


class Old(Workflow[str, str], name="letter", num_shards=1):
    @step
    async def write(self, name: str) -> str:
        return f"old {name}"

    async def run(self, name: str) -> str:
        await self.write(name)
        await self.ctx.receive(Approval)
        return "never"


class NewParameter(Workflow[str, str], name="letter", num_shards=1):
    @step
    async def write(self, name: str, greeting: str = "new") -> str:
        return f"{greeting} {name}"

    async def run(self, name: str) -> str:
        return await self.write(name=name)


class Renamed(Workflow[str, str], name="letter", num_shards=1):
    @step
    async def compose(self, name: str) -> str:
        return f"new {name}"

    async def run(self, name: str) -> str:
        return await self.compose(name)


class KeptName(Renamed, name="letter", num_shards=1):
    @step(name="write")
    async def compose(self, name: str) -> str:
        return f"new {name}"


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize(
    ("new", "result"), long_after(1, [(NewParameter, "old ann"), (Renamed, "new ann"), (KeptName, "old ann")])
)
async def test_step_of_a_new_class_is_found_by_its_name(new: type[Workflow[str, str]], result: str) -> None:
    async with TestSystem() as node:
        node.serve(Old)
        await node.workflow(Old, "a").start("ann")
        await node.settle()
    async with TestSystem(store=node.store) as node:
        node.serve(new)
        await node.workflow(new, "a").send(Approval())
        assert await result_of(node.workflow(new, "a")) == result
