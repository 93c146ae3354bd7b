"""The parts of workflows on which adapters of libraries stand."""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import anyio
import pytest

from casty_trio import NonRetryableError, Workflow, WorkflowHandle
from casty_trio._base.event_loop.loop_thread import await_on_asyncio
from casty_trio.errors import StepFailedError, WorkflowPausedError
from casty_trio.testing import ActorFailures, TestSystem
from casty_trio.workflows import WorkflowContext

Body = Callable[[WorkflowContext], Awaitable[object]]


class Flow(Workflow[None, str]):
    def __init__(self, body: Body) -> None:
        self.body = body

    async def run(self, _: None) -> str:
        return str(await self.body(self.ctx))


@dataclass
class Verdict:
    order: int
    text: str


Start = Callable[[Body], Awaitable[WorkflowHandle[None, str]]]


@pytest.fixture
def start(autojump_clock: object, entity_system: TestSystem, actor_failures: ActorFailures) -> Start:
    actor_failures.allow(WorkflowPausedError)

    async def start(body: Body) -> WorkflowHandle[None, str]:
        entity_system.serve(Flow, body)
        await (workflow := entity_system.workflow(Flow, "f")).start()
        return workflow

    return start


async def test_non_retryable_error_pauses_after_one_attempt_until_resume(start: Start) -> None:
    keys = ["right", "wrong"]

    async def call() -> str:
        if (key := keys.pop()) == "wrong":
            raise NonRetryableError("the key is wrong")
        return key

    workflow = await start(lambda ctx: ctx.step("call", call, replay_key=""))
    with pytest.raises(WorkflowPausedError, match=r"attempt 1 .* the key is wrong"):
        await workflow.result()
    await workflow.resume()
    assert await workflow.result() == "right"


async def test_non_retryable_error_reaches_a_run_that_asks_for_failures(start: Start) -> None:
    async def call() -> None:
        raise NonRetryableError("the key is wrong")

    with pytest.raises(StepFailedError, match="attempt 1 of call"):
        await (await start(lambda ctx: ctx.step("call", call, replay_key="", on_failure="raise"))).result()


async def test_in_step_tells_a_step_from_run(start: Start) -> None:
    async def body(ctx: WorkflowContext) -> object:
        async def look() -> bool:
            return ctx.in_step

        return await look(), await ctx.step("look", look, replay_key="")

    assert await (await start(body)).result() == "(False, True)"


async def test_is_replaying_is_true_only_for_code_that_has_run_before(start: Start, entity_system: TestSystem) -> None:
    async def body(ctx: WorkflowContext) -> object:
        before = ctx.is_replaying
        await ctx.receive(Verdict)
        return before, ctx.is_replaying

    workflow = await start(body)
    await entity_system.restart_entities()
    await workflow.send(Verdict(1, "go on"))
    assert await workflow.result() == "(True, False)"


async def test_each_task_receives_the_message_with_its_values(start: Start, entity_system: TestSystem) -> None:
    async def body(ctx: WorkflowContext) -> object:
        return [each.text for each in await ctx.gather(*(ctx.receive(Verdict, where={"order": n}) for n in (1, 2)))]

    workflow = await start(body)
    for verdict in (Verdict(3, "other"), Verdict(2, "second"), Verdict(1, "first")):
        await entity_system.restart_entities()
        await workflow.send(verdict)
    assert await workflow.result() == "['first', 'second']"


@pytest.mark.parametrize(("where", "reason"), [({"color": 1}, "'color', which is not an attribute"), (bool, "needs a dict")])
async def test_where_that_nothing_can_match_pauses(start: Start, where: Any, reason: str) -> None:
    with pytest.raises(WorkflowPausedError, match=reason):
        await (await start(lambda ctx: ctx.receive(Verdict, where=where))).result()


async def test_executor_with_threads_is_refused_before_it_runs_anything(start: Start) -> None:
    calls = list[int]()
    with ThreadPoolExecutor() as pool:
        workflow = await start(lambda _: asyncio.get_running_loop().run_in_executor(pool, calls.append, 1))
        with pytest.raises(WorkflowPausedError, match="run uses a thread"):
            await workflow.result()
    assert not calls


async def test_cancellation_on_trio_reaches_a_function_on_asyncio() -> None:
    events = list[asyncio.Event]()

    async def prepare() -> None:
        events.extend(asyncio.Event() for _ in range(2))

    async def wait() -> None:
        try:
            events[0].set()
            await asyncio.Future()
        finally:
            events[1].set()

    await await_on_asyncio(prepare)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(await_on_asyncio, wait)
        await await_on_asyncio(events[0].wait)
        tasks.cancel_scope.cancel()
    assert await await_on_asyncio(events[1].wait)
