"""Backlogs, retries and cancellations neither starve a job nor break a limit."""

import threading

import anyio
import pytest

from casty_trio import Backoff, Queue, RetryAfter, Workflow, step
from casty_trio.errors import WorkflowPausedError
from casty_trio.settings import WorkflowSettings
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.worker.chores import Chores, eventually

pytestmark = [pytest.mark.anyio, long_on_asyncio]


async def test_queues_take_turns_at_the_threads() -> None:
    """F15"""
    may_end = threading.Event()
    started: list[str] = []

    @step
    def work(name: str) -> None:
        started.append(name)
        may_end.wait(60)

    class Export(Workflow[None, None], queue=Queue(limit=100)):
        async def run(self, _: None) -> None:
            await work("export")

    class Mail(Workflow[None, None], queue=Queue(limit=100)):
        async def run(self, _: None) -> None:
            await work("mail")

    async with TestSystem(settings=WorkflowSettings(max_threads=1)) as node:
        node.serve(Export)
        node.serve(Mail)
        try:
            for number in range(20):
                await node.workflow(Export, str(number)).start()
            mail = node.workflow(Mail, "a")
            await eventually(lambda: started, 20)
            await mail.start()
            with anyio.fail_after(20):
                while "a thread" not in str((await mail.info()).waits_for):  # noqa: ASYNC110 - there is no event
                    await anyio.sleep(0.02)
        finally:
            may_end.set()
        await eventually(lambda: len(started) == 21, 20)
    assert started.index("mail") < 10


@pytest.mark.parametrize(("bad", "error"), [(1, RetryAfter(0)), (2, ConnectionError())], ids=["RetryAfter", "failure"])
async def test_retries_that_are_always_due_leave_places_for_new_jobs(node: TestSystem, bad: int, error: Exception) -> None:
    """J4"""
    chores = Chores(Queue(limit=1), backoff=Backoff(0.1, 0.1))
    chores.serve_on(node)
    for name in map(str, range(bad)):
        chores.errors[name] = error
        await chores.start(node, name, 1)
    await chores.start(node, "good")
    await chores.wait_finished(1)


@pytest.mark.parametrize("force", [False, True])
async def test_only_the_cancellation_of_a_running_job_frees_a_place(node: TestSystem, force: bool) -> None:
    """J1, J3"""
    chores = Chores(Queue(limit=2))
    chores.serve_on(node)
    handles = {name: await chores.start(node, name, 10) for name in "abcde"}
    await chores.wait_started(2)
    for name in "ca":
        await handles[name].cancel(force=force)
    await anyio.sleep(3)
    assert sorted(chores.names) == ["a", "b", "d"]


async def test_cancellations_at_the_ends_of_steps_repeat_no_job_and_block_no_key(node: TestSystem) -> None:
    """J3"""
    chores = Chores(Queue(limit_per_key=1))
    chores.serve_on(node)
    for number in range(6):
        handle = await chores.start(node, str(number), 1, key="k")
        await anyio.sleep(number % 2)
        await handle.cancel(force=number > 2)
    await (await chores.start(node, "last", key="k")).result()
    assert len(chores.names) == len(set(chores.names))


@pytest.mark.parametrize("text", ["\0\ud800", "x" * 3_000_000], ids=["characters", "length"])
async def test_error_text_that_cannot_be_stored_stops_no_queue(node: TestSystem, text: str) -> None:
    """J4"""
    chores = Chores(Queue(limit=1), attempts=1)
    chores.errors["bad"] = ValueError(text)
    chores.serve_on(node)
    with pytest.raises(WorkflowPausedError, match="ValueError"):
        await (await chores.start(node, "bad")).result()
    await (await chores.start(node, "good")).result()
