"""Replays that compute other waits or arguments than the journal has, and their repair (F4, F8)."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

import anyio
import pytest
from pydantic import SecretStr

from casty_trio import Workflow, message, step
from casty_trio.errors import WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.office import HOUR, Approval, Job, Office, Rejection, Script, wait_for_approval

pytestmark = [pytest.mark.anyio, long_on_asyncio]


async def anyio_timeout(job: Job, seconds: float) -> None:
    with suppress(TimeoutError), anyio.fail_after(seconds):
        await job.ctx.receive(Rejection)


async def asyncio_timeout(job: Job, seconds: float) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(job.ctx.receive(Rejection), seconds)


WAITS: dict[str, Callable[[Job, float], Awaitable[object]]] = {
    "until": lambda job, seconds: job.ctx.sleep(job.ctx.now() + timedelta(seconds=seconds)),
    "sleep": lambda job, seconds: asyncio.sleep(seconds),
    "receive": lambda job, seconds: job.ctx.receive(Rejection, timeout=seconds),
    "scope": anyio_timeout,
    "wait_for": asyncio_timeout,
}


@pytest.mark.parametrize(("name", "seconds"), [("until", -1), *((name, each) for name in WAITS for each in (60, 2 * HOUR))])
async def test_wait_keeps_its_end(office: Office, name: str, seconds: float) -> None:
    """F4."""
    await office.start(lambda job: WAITS[name](job, HOUR))
    await office.replay(lambda job: WAITS[name](job, seconds))
    await office.node.advance(HOUR - 60)
    assert await office.job.status() == "running"
    await office.node.advance(120)
    assert await office.job.status() == "completed"


def sleeps(*lengths: float) -> Script:
    async def script(job: Job) -> None:
        for each in lengths:
            await job.ctx.sleep(each)

    return script


@pytest.mark.parametrize("added", [(10,), (10, 20)])
async def test_sleep_before_a_running_one_pauses_instead_of_starting_that_again(
    office: Office, added: tuple[int, ...]
) -> None:
    """F8: only a forced resume starts it."""
    await office.start(sleeps(HOUR))
    await office.replay(sleeps(*added, HOUR))
    await office.node.advance(HOUR + 60)
    await office.job.resume()
    assert "sleep of 3600 s" in await office.reason()
    await office.job.resume(force=True)
    await office.node.advance(HOUR + 60)
    assert await office.job.status() == "completed"


@pytest.mark.parametrize("lengths", [(300, 400, 500), (300,)])
async def test_replay_that_cannot_tell_the_waits_apart_pauses(office: Office, lengths: tuple[int, ...]) -> None:
    """F8."""
    await office.start(lambda job: job.ctx.gather(*map(anyio.sleep, (100, 200))))
    await office.replay(lambda job: job.ctx.gather(*map(anyio.sleep, lengths)))
    assert "timer of 100 s" in await office.reason()


@step
async def log_in(names: list[str], password: SecretStr) -> None:
    pass


@pytest.mark.parametrize(
    ("name", "password", "text"),
    [("eve", "hush", "names[0] was 'ann', and is now 'eve'"), ("ann", "hush!", "password was **********, and is now ***")],
)
async def test_reason_shows_both_values_but_no_secret(office: Office, name: str, password: str, text: str) -> None:
    """F8."""
    await office.start(lambda job: job.ctx.gather(log_in(["ann"], SecretStr("hush")), wait_for_approval(job)))
    await office.replay(lambda job: job.ctx.gather(log_in([name], SecretStr(password)), wait_for_approval(job)))
    reason = await office.reason()
    assert text in reason
    assert "hush" not in reason


def approved(name: str, times: int) -> Script:
    async def script(job: Job) -> list[object]:
        return [await job.act(name), *[await wait_for_approval(job) for _ in range(times)]]

    return script


async def test_accepted_result_serves_all_later_replays(office: Office) -> None:
    """F8: an argument from the real clock differs each time."""
    await office.start(approved("a", 2))
    await office.replay(approved("b", 2))
    await office.job.resume(accept_stored=True)
    await office.replay(approved("c", 2))
    assert (await office.result(), office.plan.attempts) == (["A", "bob", "bob"], ["a"])


async def test_accept_stored_that_does_not_fit_changes_nothing(office: Office) -> None:
    await office.start(approved("a", 1))
    await office.replay(approved("b", 0))
    await office.job.resume(accept_stored=True)
    await office.replay(approved("b", 1))
    assert "other arguments" in await office.reason()


@pytest.mark.parametrize("classes", [(Approval,), (Approval, Rejection)])
async def test_forced_resume_drops_no_message(office: Office, classes: tuple[type, ...]) -> None:
    """F4, F18: one message was received by the previous code, and one is in the inbox."""

    async def script(job: Job) -> int:
        await job.act("b")
        count = 0
        while await job.ctx.receive(*classes, timeout=1) is not None:
            count += 1
        return count

    await office.start(approved("a", 2))
    await office.job.send(Approval())
    await office.replay(script)
    await office.job.resume(force=True)
    assert await office.result() == 2


@message("repairs:Address")
@dataclass
class OldAddress:
    zip: str


@message("repairs:NewAddress", upcasters=[lambda fields: {"postcode": fields["zip"]}])
@dataclass
class NewAddress:
    postcode: str


class OldParcel(Workflow[None, None], name="parcel"):
    @step
    async def label(self, address: OldAddress) -> None:
        pass

    async def run(self, _: None) -> None:
        await self.label(OldAddress("1"))
        await self.ctx.receive(Approval)


class NewParcel(Workflow[None, None], name="parcel"):
    def __init__(self, postcode: str) -> None:
        self.postcode = postcode

    @step
    async def label(self, address: NewAddress) -> None:
        pass

    async def run(self, _: None) -> None:
        await self.label(NewAddress(self.postcode))
        await self.ctx.receive(Approval)


@pytest.mark.usefixtures("autojump_clock")
@pytest.mark.parametrize(("postcode", "status"), [("1", "completed"), ("2", "paused")])
async def test_stored_argument_is_compared_after_its_upcasters(
    actor_failures: ActorFailures, postcode: str, status: str
) -> None:
    """F8."""
    actor_failures.allow(WorkflowPausedError)
    async with TestSystem() as node:
        node.serve(OldParcel)
        await node.workflow(OldParcel, "a").start()
        await node.settle()
    async with TestSystem(store=node.store) as node:
        node.serve(NewParcel, postcode)
        await node.workflow(NewParcel, "a").send(Approval())
        await node.settle()
        assert await node.workflow(NewParcel, "a").status() == status


async def test_interrupted_step_continues_behind_a_step_that_a_forced_resume_has_added(office: Office) -> None:
    async def script(job: Job) -> list[object]:
        return [await job.pay("new"), await job.act("a")]

    await office.start(lambda job: job.act("a"), a=lambda job: anyio.sleep_forever())
    office.plan.actions.clear()
    office.plan.scripts["main"] = script
    await office.node.restart_entities()
    await office.job.resume()
    await office.reason()
    await office.job.resume(force=True)
    assert await office.result() == ["NEW", "A"]
