"""Each mistake in a workflow gets an error that says what to do."""

from __future__ import annotations

import asyncio
import re
from datetime import datetime, timedelta
from typing import Any, cast

import anyio
import pytest

from casty_trio import ClusteredActorSystem, UsageError, Workflow, step
from casty_trio.errors import (
    EncodeError,
    InvalidCallError,
    UnknownActorError,
    UnknownWorkflowError,
    WorkflowInboxFullError,
    WorkflowPausedError,
)
from casty_trio.testing import TestSystem
from tests.event_loops import long_on_asyncio, only_on_asyncio, only_on_trio
from tests.workflows.jobs import DAY, Approval, Job, Ledger, Office, Plan, Script, result_of, take_a_while, wait_for_approval

pytestmark = pytest.mark.anyio


async def return_an_object(job: Job) -> object:
    return object()


async def return_too_much(job: Job) -> bytes:
    return bytes(3_000_000)


async def use_a_task_group(job: Job) -> None:
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(job.act, "a")


async def limit_a_step(job: Job) -> None:
    with anyio.move_on_after(0.1):
        await job.act("slow")
    await job.act("a")


async def limit_a_wait(job: Job) -> None:
    with anyio.fail_after(0.1):
        await job.ctx.gather(wait_for_approval(job))


async def forget_a_step(job: Job) -> None:
    _ = job.act("a")


async def forget_a_call(job: Job) -> None:
    _ = job.ledger.add("a")


async def forget_a_sleep(job: Job) -> None:
    _ = job.ctx.sleep(1)


async def use_the_call_id(job: Job) -> str:
    return job.ctx.call_id


MISTAKES_OF_RUN: dict[str, tuple[Any, str]] = {
    "result": (return_an_object, r"the result of Job\.run cannot be stored, so correct it or its annotation"),
    "task": (use_a_task_group, r"another task .* Job\.act.* self\.ctx\.gather"),
    "scope": (limit_a_step, r"cancelled a step or a wait.* timeout="),
    "scope of gather": (limit_a_wait, r"cancelled a step or a wait.* timeout="),
    "await of a step": (forget_a_step, r"Job\.act\(\.\.\.\) was never awaited: await it"),
    "await of a call": (forget_a_call, r"Ledger\.add\(\.\.\.\) was never awaited: await it"),
    "await of a sleep": (forget_a_sleep, r"self\.ctx\.sleep\(\.\.\.\) was never awaited: await it"),
    "call_id": (use_the_call_id, r"belongs to a step: use self\.ctx\.id"),
    "arguments": (lambda job: job.act(), r"Job\.act.*name"),
    "argument": (lambda job: job.act(5), r"Job\.act.*wrong argument"),
    "argument of a call": (lambda job: job.ledger.add(5), r"Ledger\.add.*wrong argument"),
    "time": (lambda job: job.ctx.sleep(datetime.fromisoformat("2040-01-01")), "time zone"),
    "receive": (lambda job: job.ctx.receive(), "needs the class of the message"),
    "message": (lambda job: job.ctx.receive(Plan()), "needs the class of the message"),
    "timeout": (lambda job: job.ctx.receive(Approval, 60), r"as in receive\(Approval, timeout=60\)"),
    "gather": (lambda job: job.ctx.gather(job.act), r"each argument of self\.ctx\.gather"),
    "own result": (lambda job: job.ctx.workflow(Job, job.ctx.id).result(), "its own result.*use another id"),
    "key": (lambda job: job.ctx.system.entity(Ledger, "a", idempotency_key="k").add("a"), "leave idempotency_key= out"),
    "tell": (lambda job: job.ctx.tell(job.ledger.add, "a"), r"only entities have self\.ctx\.tell: await the call"),
    "schedule": (lambda job: job.ctx.schedule("a", 1, job.act), r"only entities have .*self\.ctx\.sleep"),
}

MISTAKES_OF_STEPS: dict[str, tuple[Script, str]] = {
    "result": (return_an_object, r"the result of Job\.act cannot be stored, so correct it or its annotation"),
    "size": (return_too_much, "store it elsewhere, and pass its key"),
    "sleep": (lambda job: job.ctx.sleep(1), r"the step Job\.act uses self\.ctx\.sleep.*do it in run"),
    "receive": (wait_for_approval, r"the step Job\.act uses self\.ctx\.receive.*do it in run"),
    "step": (lambda job: job.pay("a"), r"the step Job\.act uses Job\.pay.*do it in run"),
    "step in a task": (use_a_task_group, r"the step Job\.act uses Job\.act.*do it in run"),
    "await": (forget_a_call, "never awaited"),
    "emit": (lambda job: cast("Any", job.ctx).emit(1), r"only entities have self\.ctx\.emit: call an entity"),
}


def with_compensation(script: Script) -> Script:
    async def compensated(job: Job) -> object:
        try:
            return await script(job)
        except BaseException:
            await job.pay("compensate")
            raise

    return compensated


async def test_mistake_of_run_pauses_without_compensation(office: Office) -> None:
    for name, (script, text) in MISTAKES_OF_RUN.items():
        office.job = office.node.workflow(Job, name)
        await office.start(with_compensation(script), slow=take_a_while)
        assert re.search(text, await office.reason()), name
        assert not {"a", "compensate"} & set(office.plan.attempts), name


async def test_mistake_of_a_step_pauses_without_another_attempt(office: Office) -> None:
    for name, (action, text) in MISTAKES_OF_STEPS.items():
        office.job, office.plan.attempts = office.node.workflow(Job, name), []
        await office.start(with_compensation(lambda job: job.act("wrong")), wrong=action)
        assert re.search(text, await office.reason()), name
        assert office.plan.attempts == ["wrong"], name
        office.plan.actions.clear()
        await office.job.resume()
        assert await office.result() == "WRONG", name


async def limit_with_asyncio(job: Job) -> None:
    async with asyncio.timeout(0.1):
        await wait_for_approval(job)


@only_on_asyncio
@pytest.mark.parametrize("script", [limit_with_asyncio, lambda job: asyncio.gather(job.act("a"))], ids=["timeout", "gather"])
async def test_tools_of_asyncio_pause_too(office: Office, script: Script) -> None:
    await office.start(script)
    assert "self.ctx.gather" in await office.reason()


@long_on_asyncio
async def test_step_that_runs_during_a_pause_is_not_repeated(office: Office) -> None:
    """F7."""
    await office.start(limit_a_step, slow=take_a_while)
    await office.reason()
    assert (await office.correct(lambda job: job.act("slow")), office.plan.attempts) == ("done", ["slow"])


class Short(Workflow[int, int], journal_limit=4, retention=timedelta(minutes=1), num_shards=1):
    @step
    async def echo(self, number: int) -> int:
        return number

    async def run(self, count: int) -> int:
        return sum([await self.echo(number) for number in range(count)])


class Longer(Short, name="Short", journal_limit=10):
    pass


@long_on_asyncio
@pytest.mark.usefixtures("autojump_clock")
async def test_workflow_with_a_full_journal_is_kept_until_the_limit_is_raised() -> None:
    """F7: the retention applies only to the one that has ended."""
    async with TestSystem() as node:
        node.serve(Short)
        await node.workflow(Short, "fits").start(3)
        await node.workflow(Short, "full").start(4)
        with pytest.raises(WorkflowPausedError, match=r"journal is full.*journal_limit=.*entity with a timer"):
            await result_of(node.workflow(Short, "full"))
        assert await result_of(node.workflow(Short, "fits")) == 3
        await node.advance(120)
        with pytest.raises(UnknownWorkflowError, match="retention"):
            await node.workflow(Short, "fits").status()
    async with TestSystem(store=node.store) as node:
        node.serve(Longer)
        await node.workflow(Longer, "full").resume()
        assert await result_of(node.workflow(Longer, "full")) == 6


class NoParameterAnnotation(Short):
    @step
    async def send(self, text) -> None: ...  # type: ignore[no-untyped-def] # the mistake


class NoResultAnnotation(Short):
    @step
    async def send(self, text: str): ...  # type: ignore[no-untyped-def] # the mistake


class PlainStep(Short):
    @step  # type: ignore[type-var] # the mistake
    def send(self) -> None: ...


class SameName(Short):
    @step(name="echo")
    async def send(self) -> None: ...


class NoRun(Workflow[int, int]):
    pass


class RunAsStep(Workflow[int, None]):
    @step
    async def run(self, count: int) -> None: ...


class TwoArguments(Workflow[int, None]):
    async def run(self, count: int, other: int = 0) -> None: ...


WRONG_CLASSES: dict[Any, str] = {
    NoParameterAnnotation: r"send.*annotation",
    NoResultAnnotation: r"send.*annotation",
    PlainStep: "send has to be an 'async def'",
    SameName: "two steps with the name 'echo': give one another name=",
    NoRun: "needs 'async def run",
    RunAsStep: "move its I/O into another method",
    TwoArguments: "put several values into a dataclass",
}


@only_on_trio
async def test_serve_refuses_a_wrong_class(office: Office) -> None:
    for cls, text in WRONG_CLASSES.items():
        with pytest.raises(UsageError, match=text):
            office.node.serve(cls)


@only_on_trio
async def test_serve_needs_a_store() -> None:
    async with ClusteredActorSystem("office", "127.0.0.1") as node:
        with pytest.raises(UsageError, match="give the system a store"):
            node.serve(Short)


@only_on_trio
async def test_wrong_calls_are_refused_before_anything_is_stored(office: Office) -> None:
    with pytest.raises(InvalidCallError, match="wrong argument"):
        await office.job.start(5)  # type: ignore[arg-type] # the mistake
    with pytest.raises(UsageError, match=r"object"):
        await office.job.send(object())
    with pytest.raises(EncodeError, match="store it elsewhere"):
        await office.job.send(Approval("x" * 3_000_000))
    with pytest.raises(UsageError, match="by status= and prefix="):
        office.node.find(Job, reason="")
    with pytest.raises(UsageError, match="a subclass of Workflow"):
        office.node.workflow(Ledger, "a")  # type: ignore[arg-type] # the mistake
    with pytest.raises(UsageError, match="a subclass of Entity"):
        office.node.entity(Job, "a")  # type: ignore[type-var] # the mistake
    assert [each async for each in office.node.find(Job)] == []


@only_on_trio
@pytest.mark.long
async def test_workflow_that_no_node_serves_names_serve(office: Office) -> None:
    with pytest.raises(UnknownActorError, match=r"system\.serve\(Short\)"):
        await office.node.workflow(Short, "a", timeout=1).start(1)


@only_on_trio
@pytest.mark.long
async def test_full_inbox_refuses_a_message(office: Office) -> None:
    await office.start(lambda job: job.ctx.sleep(DAY))
    await office.job.send(Approval("x" * 1_100_000))
    with pytest.raises(WorkflowInboxFullError, match="send this one later"):
        await office.job.send(Approval("x" * 1_100_000))


async def test_object_of_a_test_runs_its_steps_but_has_no_context() -> None:
    assert await Short().run(3) == 3
    with pytest.raises(UsageError, match=r"system\.workflow\(Job, id\)"):
        await wait_for_approval(Job(Plan()))


async def test_run_that_sleeps_on_the_event_loop_is_logged_once(office: Office, caplog: pytest.LogCaptureFixture) -> None:
    assert await office.run(lambda job: anyio.sleep(40)) is None
    assert caplog.text.count("Job.run awaits something that is not stored") == 1


async def test_long_step_is_not_logged_as_a_mistake(office: Office, caplog: pytest.LogCaptureFixture) -> None:
    assert await office.run(lambda job: job.pay("a"), a=lambda job: anyio.sleep(40)) is None
    assert "is not stored" not in caplog.text


async def test_context_has_no_other_names(office: Office) -> None:
    await office.start(lambda job: cast("Any", job.ctx).wait(1))
    assert "AttributeError: 'WorkflowContext' object has no attribute 'wait'" in await office.reason()


@pytest.mark.long
async def test_call_that_no_node_serves_is_logged_after_a_minute(office: Office, caplog: pytest.LogCaptureFixture) -> None:
    await office.start(lambda job: job.ctx.workflow(Short, "a").start(1))
    await anyio.sleep(55)
    assert "has waited" not in caplog.text
    await anyio.sleep(65)
    assert "for its call of Short/a.start: check that a node serves this type" in caplog.text
    office.node.serve(Short)
    assert await office.result() is True
