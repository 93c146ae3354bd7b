"""Workflows in a `TestSystem`, and in its fixture."""

import threading
from dataclasses import dataclass, field
from datetime import timedelta

import anyio
import pytest

from casty_trio import Backoff, Workflow, WorkflowHandle, step
from casty_trio.errors import UnknownWorkflowError, WaitTimeoutError, WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem, UnexpectedFailureError, virtual_time
from tests.helpers.event_loops import long_on_asyncio

pytestmark = pytest.mark.anyio

HOUR = 3600.0


@dataclass
class Mailer:
    outages: int = 0
    sent: list[str] = field(default_factory=list)
    replays: int = 0


@dataclass
class Answer:
    text: str


class Survey(Workflow[str, str]):
    def __init__(self, mailer: Mailer) -> None:
        self.mailer = mailer
        mailer.replays += 1

    @step(backoff=Backoff(HOUR, HOUR, jitter=0))
    async def mail(self, text: str) -> None:
        for _ in range(30):
            await anyio.lowlevel.checkpoint()
        if self.mailer.outages:
            self.mailer.outages -= 1
            raise ConnectionError
        self.mailer.sent.append(text)

    async def run(self, question: str) -> str:
        await self.ctx.gather(self.mail(question), self.mail(question))
        if question == "bug?":
            raise ZeroDivisionError
        answer = await self.ctx.receive(Answer, timeout=timedelta(days=1))
        await self.mail("thanks" if answer else "too late")
        return answer.text if answer else ""


async def start(system: TestSystem, mailer: Mailer, question: str = "why?") -> WorkflowHandle[str, str]:
    system.serve(Survey, mailer)
    survey = system.workflow(Survey, "ann")
    await survey.start(question)
    return survey


async def test_settle_waits_until_a_workflow_waits_or_has_ended(entity_system: TestSystem) -> None:
    survey = await start(entity_system, mailer := Mailer())
    await entity_system.settle()
    assert (mailer.sent, (await survey.info()).waits_for) == (["why?", "why?"], ("receive Answer",))
    await survey.send(Answer("because"))
    await entity_system.settle()
    assert await survey.status() == "completed"


async def test_advance_ends_the_wait_of_a_workflow(entity_system: TestSystem) -> None:
    survey = await start(entity_system, mailer := Mailer())
    await entity_system.advance(timedelta(hours=23))
    assert await survey.status() == "running"
    await entity_system.advance(timedelta(hours=1))
    assert (mailer.sent[2:], await survey.status()) == (["too late"], "completed")


async def test_restart_entities_lets_a_workflow_replay(entity_system: TestSystem) -> None:
    survey = await start(entity_system, mailer := Mailer())
    await entity_system.restart_entities()
    await survey.send(Answer("because"))
    assert (await survey.result(), mailer.sent, mailer.replays) == ("because", ["why?", "why?", "thanks"], 2)


async def test_result_skips_the_delays_of_failed_attempts_which_do_not_fail_the_test(entity_system: TestSystem) -> None:
    started = entity_system.now()
    survey = await start(entity_system, Mailer(outages=3))
    await survey.send(Answer("because"))
    assert await survey.result() == "because"
    assert round((entity_system.now() - started) / timedelta(hours=1)) == 2


async def test_result_says_what_the_workflow_waits_for(entity_system: TestSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("casty_trio.testing._system.RESULT_TIMEOUT", 0.0)
    survey = await start(entity_system, Mailer())
    await entity_system.settle()
    with pytest.raises(WaitTimeoutError, match=r"still waits for receive Answer.*advance\(\)"):
        await survey.result()


class Unlucky(Workflow[None, None]):
    @step
    async def connect(self) -> None:
        raise ConnectionError

    async def run(self, argument: None) -> None:
        await self.connect()


@long_on_asyncio
async def test_advance_passes_a_day_of_back_offs(entity_system: TestSystem, actor_failures: ActorFailures) -> None:
    actor_failures.allow(WorkflowPausedError)
    entity_system.serve(Unlucky)
    unlucky = entity_system.workflow(Unlucky, "u")
    await unlucky.start()
    await entity_system.advance(timedelta(hours=12))
    assert await unlucky.status() == "running"
    await entity_system.advance(timedelta(days=2))
    assert await unlucky.status() == "paused"


async def test_advance_ends_the_retention(entity_system: TestSystem) -> None:
    survey = await start(entity_system, Mailer())
    await entity_system.advance(timedelta(days=7.9))
    assert await survey.status() == "completed"
    await entity_system.advance(timedelta(days=0.2))
    with pytest.raises(UnknownWorkflowError):
        await survey.status()


async def test_workflows_have_the_time_of_the_system(entity_system: TestSystem) -> None:
    await entity_system.advance(timedelta(days=30))
    before = entity_system.now()
    survey = await start(entity_system, Mailer())
    assert before <= (await survey.info()).started <= entity_system.now()


async def test_result_of_a_class_that_is_not_served_says_so(
    entity_system: TestSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("casty_trio.testing._system.RESULT_TIMEOUT", 0.0)
    await entity_system.workflow(Unlucky, "u").start()
    with pytest.raises(WaitTimeoutError, match="waits for a node that serves it"):
        await entity_system.workflow(Unlucky, "u").result()


class Blocking(Workflow[None, bool]):
    @step
    def is_in_main_thread(self) -> bool:
        return threading.current_thread() is threading.main_thread()

    async def run(self, argument: None) -> bool:
        return await self.is_in_main_thread()


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
@pytest.mark.parametrize("is_virtual", [False, True])
def test_plain_step_gets_a_thread_only_on_real_time(backend: str, is_virtual: bool) -> None:
    async def main() -> bool:
        async with TestSystem() as system:
            system.serve(Blocking)
            await system.workflow(Blocking, "b").start()
            return await system.workflow(Blocking, "b").result()

    assert anyio.run(main, backend=backend, backend_options=virtual_time(backend)[1] if is_virtual else {}) is is_virtual


async def test_end_of_the_block_settles_and_raises_the_failure_of_a_check() -> None:
    mailer = Mailer()

    async def has_sent_nothing() -> bool:
        return not mailer.sent

    async def main() -> None:
        async with TestSystem() as system:
            system.check_at_end(has_sent_nothing)
            await start(system, mailer)

    with pytest.raises(AssertionError, match="the check has_sent_nothing has returned False"):
        await main()


async def test_paused_workflow_fails_the_test_with_its_reason(
    entity_system: TestSystem, actor_failures: ActorFailures
) -> None:
    await start(entity_system, Mailer(), "bug?")
    await entity_system.settle()
    with pytest.raises(UnexpectedFailureError, match=r"paused, because run has raised ZeroDivisionError") as caught:
        actor_failures.check()
    assert isinstance(caught.value.__cause__, WorkflowPausedError)
    assert isinstance(caught.value.__cause__.__cause__, ZeroDivisionError)
