"""Paused workflows, and new code for running ones."""

import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import anyio
import pytest

from casty_trio import ApplicationError, Workflow, WorkflowCancelled, step
from casty_trio.errors import StepFailedError, WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.helpers.long_cases import long_after
from tests.workflows.office import (
    DAY,
    HOUR,
    Approval,
    Job,
    Ledger,
    Office,
    Plan,
    Rejection,
    Script,
    decline,
    fail,
    hang,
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
        except WorkflowCancelled, StepFailedError:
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
    ("calls", "names"),
    long_after(
        2,
        [
            (["act a", "add new", "pay b"], ["add", "pay"]),
            (["pay b"], ["act"]),
            (["act a", "act b"], ["act", "pay"]),
        ],
    ),
    ids=["add", "remove", "replace"],
)
async def test_deploy_that_changes_finished_steps_pauses_until_it_is_rolled_back(
    office: Office, calls: list[str], names: list[str]
) -> None:
    """F8: nothing new starts, and the reason names both sides and the remedies."""
    await office.start(steps("act a", "pay b"))
    await office.replay(steps(*calls))
    reason = await office.reason()
    assert [name for name in (*names, "patched", "retired", "force=True") if name not in reason] == []
    assert await office.correct(steps("act a", "pay b")) == ["A", "B"]
    assert office.plan.attempts + await office.ledger.read() == ["a", "b"]


async def test_deploy_may_reorder_steps(office: Office) -> None:
    """F8."""
    await office.start(steps("act a", "pay b"))
    await office.replay(steps("pay b", "act a"))
    assert (await office.result(), office.plan.attempts) == (["B", "A"], ["a", "b"])


async def test_deploy_that_ends_run_early_pauses(office: Office) -> None:
    """F8."""
    await office.start(steps("act a"))
    await office.replay(decline)
    assert "has ended" in await office.reason()


@pytest.mark.usefixtures("autojump_clock")
async def test_interrupted_step_has_to_be_found_again() -> None:
    """F8: its call id would serve another operation."""
    async with open_office() as old:
        await old.start(steps("pay ann"), ann=hang)
    async with open_office(Plan({"main": steps("pay eve")}), old.node.store) as new:
        assert "other arguments" in await new.reason()
    assert new.plan.attempts == []


async def test_deploy_that_gives_a_message_to_another_task_pauses(office: Office) -> None:
    """F8: Eve would get the vote that was meant for Ann."""

    def voting(*names: str) -> Script:
        async def script(job: Job) -> None:
            for name in names:
                await job.act(name)
                await job.ctx.receive(Rejection)
            await wait_for_approval(job)

        return script

    async def swapped(job: Job) -> None:
        await job.act("ann")
        await job.act("eve")
        await job.ctx.receive(Rejection)
        await job.ctx.receive(Rejection)
        await wait_for_approval(job)

    await office.start(voting("ann", "eve"))
    for _ in range(2):
        await office.job.send(Rejection())
    await office.replay(swapped)
    assert "Rejection" in await office.reason()


async def patched(job: Job) -> list[object]:
    await job.act("a")
    if job.ctx.patched("check"):
        await job.act("check")
    return [await job.pay("b"), await wait_for_approval(job)]


async def test_patched_is_false_for_a_workflow_that_has_passed_the_place(office: Office) -> None:
    """F8."""
    await office.start(steps("act a", "pay b"))
    await office.replay(patched)
    assert (await office.result(), office.plan.attempts) == (["B", "bob"], ["a", "b"])


async def test_patched_stays_true_for_a_new_workflow(office: Office) -> None:
    """F8."""
    await office.start(patched)
    await office.replay()
    assert (await office.result(), office.plan.attempts) == (["B", "bob"], ["a", "check", "b"])


async def test_patched_is_true_for_a_workflow_that_has_not_reached_the_place(office: Office) -> None:
    """F8."""

    async def script(job: Job) -> bool:
        await wait_for_approval(job)
        return job.ctx.patched("check")

    await office.start(steps())
    await office.replay(script)
    assert await office.result() is True


async def test_forced_resume_continues_with_the_new_code_also_in_later_replays(office: Office) -> None:
    """F8: the steps that are found keep their results."""

    async def script(job: Job) -> list[object]:
        return [await job.act("new"), await job.pay("b"), await wait_for_approval(job), await wait_for_approval(job)]

    await office.start(steps("act a", "pay b"))
    await office.replay(script)
    await office.reason()
    await office.job.resume(force=True)
    await office.replay()
    assert (await office.result(), office.plan.attempts) == (["NEW", "B", "bob", "bob"], ["a", "b", "new"])


def trial(before: float | None, length: float) -> Script:
    async def script(job: Job) -> None:
        if before is not None:
            await anyio.sleep(before)
        await job.act("welcome")
        await anyio.sleep(length)
        await job.act("charge")

    return script


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (trial(1, 30 * DAY), trial(None, 30 * DAY)),
        (trial(None, 30 * DAY), trial(HOUR, 30 * DAY)),
        (trial(1, 30 * DAY), trial(HOUR, 30 * DAY)),
        (trial(1, 30 * DAY), trial(1, 10 * DAY)),
        (trial(1, 30 * DAY), trial(1, 40 * DAY)),
    ],
    ids=["remove past", "add past", "lengthen past", "shorten running", "lengthen running"],
)
async def test_running_sleep_keeps_its_end_after_a_deploy(office: Office, old: Script, new: Script) -> None:
    """F8."""
    await office.start(old)
    await office.node.advance(DAY)
    await office.replay(new)
    await office.node.advance(29 * DAY - 60)
    assert (await office.job.status(), office.plan.attempts) == ("running", ["welcome"])
    await office.node.advance(120)
    assert (await office.job.status(), office.plan.attempts) == ("completed", ["welcome", "charge"])


@pytest.mark.parametrize(("days", "warnings"), [((1, 1), 0), ((30, 31), 1)], ids=["same", "changed"])
async def test_running_sleep_with_another_length_warns_once(
    office: Office, caplog: pytest.LogCaptureFixture, days: tuple[int, ...], warnings: int
) -> None:
    """F8."""
    await office.start(trial(None, DAY))
    for each in days:
        await office.replay(trial(None, each * DAY))
    assert len((await office.job.info()).warnings) == caplog.text.count("sleep of 86400 s keeps its end") == warnings


async def test_deploy_that_removes_a_running_sleep_pauses(office: Office) -> None:
    """F8."""
    await office.start(trial(None, DAY))
    await office.replay(steps("act welcome", "act charge"))
    assert "timer" in await office.reason()
    assert office.plan.attempts == ["welcome"]


async def test_shorter_timeout_does_not_cancel_a_step_that_has_finished(office: Office) -> None:
    """F8."""

    def limited(seconds: float) -> Script:
        async def script(job: Job) -> list[object]:
            with anyio.fail_after(seconds):
                result = await job.act("slow")
            return [result, await wait_for_approval(job)]

        return script

    await office.start(limited(10), slow=take_a_while)
    await office.replay(limited(1))
    assert await office.result() == ["done", "bob"]


@pytest.mark.parametrize("method", ["act", "add"])
async def test_replay_with_other_arguments_pauses(office: Office, method: str) -> None:
    """F8: the previous code continues."""
    await office.start(steps(f"{method} a"))
    await office.replay(steps(f"{method} b"))
    reason = await office.reason()
    assert method in reason
    assert "other arguments" in reason
    await office.correct(steps(f"{method} a"))
    assert office.plan.attempts + await office.ledger.read() == ["a"]


@pytest.mark.long
async def test_replay_that_calls_another_entity_pauses(office: Office) -> None:
    """F8."""
    await office.start(steps("add a"))
    await office.replay(lambda job: job.ctx.entity(Ledger, "other").add("a"))
    assert re.search("Ledger/other.add.*Ledger/ledger.add", await office.reason())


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


async def test_steps_may_move_into_a_gather(office: Office) -> None:
    """F1."""
    await office.start(steps("act a", "pay b"))
    await office.replay(lambda job: job.ctx.gather(job.pay("b"), job.act("a"), wait_for_approval(job)))
    assert (list(await office.result()), office.plan.attempts) == (["B", "A", "bob"], ["a", "b"])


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


class Old(Workflow[str, str], name="letter"):
    @step
    async def write(self, name: str) -> str:
        return f"old {name}"

    async def run(self, name: str) -> str:
        await self.write(name)
        await self.ctx.receive(Approval)
        return "never"


class Letter(Workflow[str, str], name="letter"):
    async def start_letter(self, name: str) -> str:
        return "no step"

    async def run(self, name: str) -> str:
        text = await self.start_letter(name)
        await self.ctx.receive(Approval)
        return text


class NewParameter(Letter, name="letter"):
    @step
    async def write(self, name: str, greeting: str = "new") -> str:
        return f"{greeting} {name}"

    async def start_letter(self, name: str) -> str:
        return await self.write(name=name)


class Renamed(Letter, name="letter"):
    @step
    async def start_letter(self, name: str) -> str:
        return f"new {name}"


class KeptName(Letter, name="letter"):
    @step(name="write")
    async def start_letter(self, name: str) -> str:
        return f"new {name}"


class Retired(Letter, name="letter", retired=["write"]):
    pass


async def deploy(old: type[Workflow[str, str]], new: type[Workflow[str, str]]) -> str:
    """Start a workflow with one class, and return its result with another one."""
    async with TestSystem() as node:
        node.serve(old)
        await node.workflow(old, "a").start("ann")
        await node.settle()
    async with TestSystem(store=node.store) as node:
        node.serve(new)
        await node.workflow(new, "a").send(Approval())
        return str(await result_of(node.workflow(new, "a")))


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize("new", [NewParameter, KeptName])
async def test_step_of_a_new_class_is_found_by_its_name(new: type[Letter]) -> None:
    """F1."""
    assert await deploy(Old, new) == "old ann"


@pytest.mark.usefixtures("autojump_clock")
async def test_renamed_step_pauses(actor_failures: ActorFailures) -> None:
    """F8."""
    actor_failures.allow(WorkflowPausedError)
    with pytest.raises(WorkflowPausedError, match=r"start_letter.*write"):
        await deploy(Old, Renamed)


@pytest.mark.usefixtures("autojump_clock")
async def test_retired_step_does_not_have_to_be_found() -> None:
    """F8."""
    assert await deploy(Old, Retired) == "no step"


@dataclass
class AddressWithFax:
    name: str
    fax: str = ""


@dataclass
class Address:
    name: str


class WithFax(Letter, name="letter"):
    @step
    async def write(self, address: AddressWithFax) -> str:
        return "with fax"

    async def start_letter(self, name: str) -> str:
        return await self.write(AddressWithFax(name, "123"))


class WithoutFax(Letter, name="letter"):
    @step
    async def write(self, address: Address) -> str:
        return "without fax"

    async def start_letter(self, name: str) -> str:
        return await self.write(Address(name))


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize(("old", "new", "result"), [(WithFax, WithoutFax, "with fax"), (WithoutFax, WithFax, "without fax")])
async def test_field_of_an_argument_may_be_removed_or_added(old: type[Letter], new: type[Letter], result: str) -> None:
    """F8."""
    assert await deploy(old, new) == result


@step(replay_key=lambda name, text: name)
async def write_to(name: str, text: str) -> str:
    return text


async def test_key_identifies_a_step_in_place_of_its_arguments(office: Office) -> None:
    """F8."""
    await office.start(lambda job: job.ctx.gather(write_to("ann", "old"), wait_for_approval(job)))
    await office.replay(lambda job: job.ctx.gather(write_to("ann", "new"), wait_for_approval(job)))
    assert list(await office.result()) == ["old", "bob"]


async def test_large_arguments_are_compared_too(office: Office) -> None:
    """F8."""
    large = "a" * 20_000
    await office.start(steps(f"act {large}1"))
    await office.replay(steps(f"act {large}2"))
    assert "other arguments" in await office.reason()
    assert await office.correct(steps(f"act {large}1")) == [f"{large}1".upper()]


@pytest.mark.usefixtures("autojump_clock")
async def test_stored_error_whose_class_is_gone_pauses(actor_failures: ActorFailures) -> None:
    """F8: its base class would pass the ``except`` clause, and fail the workflow."""

    class MovedError(ApplicationError):
        pass

    async def refuse(job: Job) -> None:
        raise MovedError

    async def script(job: Job) -> None:
        with suppress(MovedError):
            await job.act("a")
        await wait_for_approval(job)

    actor_failures.allow(WorkflowPausedError)
    async with open_office() as old:
        await old.start(script, a=refuse)
    MovedError.__qualname__ = "Elsewhere"
    async with open_office(old.plan, old.node.store) as new:
        await new.replay()
        assert "MovedError" in await new.reason()
