"""The tools of anyio and asyncio in `run`: tasks, races, locks, queues and timeouts."""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import anyio
import pytest

from casty_trio import ClusteredActorSystem, Workflow
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.office import (
    DAY,
    HOUR,
    Approval,
    DeclinedError,
    Job,
    Office,
    Plan,
    Script,
    decline,
    fail,
    hang,
    open_office,
    result_of,
    taking,
    wait_for_approval,
)

pytestmark = pytest.mark.anyio

NAMES = ("slow", "fast", "medium")
SPEEDS = {"slow": taking(2.5), "fast": taking(1), "medium": taking(2)}


async def note(job: Job, name: str, order: list[str]) -> None:
    await job.act(name)
    order.append(name)


async def anyio_group(job: Job) -> list[str]:
    order: list[str] = []
    async with anyio.create_task_group() as group:
        for name in NAMES:
            group.start_soon(note, job, name, order)
    return order


async def asyncio_group(job: Job) -> list[str]:
    order: list[str] = []
    async with asyncio.TaskGroup() as group:
        for name in NAMES:
            group.create_task(note(job, name, order))
    return order


async def asyncio_gather(job: Job) -> list[str]:
    order: list[str] = []
    await asyncio.gather(*[note(job, name, order) for name in NAMES])
    return order


async def context_gather(job: Job) -> list[str]:
    order: list[str] = []
    await job.ctx.gather(*[note(job, name, order) for name in NAMES])
    return order


async def as_completed(job: Job) -> list[str]:
    names = {2.5: "slow", 1: "fast", 2: "medium"}
    return [names[await each] for each in asyncio.as_completed([asyncio.create_task(job.act(name)) for name in NAMES])]


@pytest.mark.parametrize("script", [anyio_group, asyncio_group, asyncio_gather, context_gather, as_completed])
@long_on_asyncio
async def test_concurrent_steps_end_in_the_same_order_in_a_replay(office: Office, script: Script) -> None:
    """F4."""
    assert await office.run_twice(script, **SPEEDS) == ["fast", "medium", "slow"]


async def anyio_race(job: Job) -> list[str]:
    order: list[str] = []

    async def compete(name: str) -> None:
        await note(job, name, order)
        group.cancel_scope.cancel()

    async with anyio.create_task_group() as group:
        for name in NAMES:
            group.start_soon(compete, name)
    return order


async def asyncio_race(job: Job) -> list[str]:
    order: list[str] = []
    tasks = [asyncio.create_task(note(job, name, order)) for name in NAMES]
    _, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    await asyncio.wait(pending)
    return order


@pytest.mark.parametrize("race", [anyio_race, asyncio_race])
async def test_race_has_the_same_winner_in_a_replay(office: Office, race: Script) -> None:
    """F4: the losers are cancelled, and do not run again."""
    assert await office.run_twice(race, **SPEEDS) == ["fast"]


async def test_workers_take_the_same_items_from_a_list_in_a_replay(office: Office) -> None:
    """F4."""

    async def script(job: Job) -> object:
        items = ["slow", "fast", "medium", "a", "b"]

        async def work() -> list[str]:
            taken: list[str] = []
            while items:
                await note(job, items.pop(0), taken)
            return taken

        return await asyncio.gather(work(), work())

    assert await office.run_twice(script, **SPEEDS) == [["slow", "a", "b"], ["fast", "medium"]]


@long_on_asyncio
@pytest.mark.parametrize(
    "create",
    [anyio.Lock, asyncio.Lock, lambda: anyio.Semaphore(1), asyncio.Semaphore, lambda: anyio.CapacityLimiter(1)],
    ids=["anyio lock", "asyncio lock", "anyio semaphore", "asyncio semaphore", "limiter"],
)
async def test_lock_lets_steps_run_one_after_another(office: Office, create: Any) -> None:
    """F4."""

    async def script(job: Job) -> list[str]:
        lock, order = create(), list[str]()

        async def work(name: str) -> None:
            async with lock:
                await note(job, name, order)

        await job.ctx.gather(*[work(name) for name in NAMES])
        return order

    assert await office.run_twice(script, **SPEEDS) == list(NAMES)


@long_on_asyncio
async def test_results_pass_through_a_queue_and_a_stream(office: Office) -> None:
    """F4."""

    async def script(job: Job) -> list[str]:
        queue, results = asyncio.Queue[str](1), list[str]()
        sender, receiver = anyio.create_memory_object_stream[str]()

        async def produce() -> None:
            for name in "ab":
                await queue.put(await job.act(name))

        async def forward() -> None:
            with sender:
                for _ in range(2):
                    await sender.send(await queue.get())

        async with anyio.create_task_group() as group, receiver:
            group.start_soon(produce)
            group.start_soon(forward)
            results += [await job.act(f"{each}x") async for each in receiver]
        return results

    assert await office.run_twice(script) == ["AX", "BX"]


@long_on_asyncio
async def test_tasks_get_their_own_results_of_equal_steps_in_a_replay(office: Office) -> None:
    """F8."""

    async def count(job: Job) -> int:
        return len(job.plan.attempts)

    async def script(job: Job) -> object:
        async def draw(name: str) -> Any:
            await job.act(name)
            return await job.act("count")

        return await asyncio.gather(draw("slow"), draw("fast"))

    assert await office.run_twice(script, count=count, **SPEEDS) == [4, 3]


@long_on_asyncio
@pytest.mark.parametrize("script", [anyio_group, asyncio_group])
async def test_group_of_application_errors_fails_the_workflow_with_the_first(office: Office, script: Script) -> None:
    with pytest.raises(DeclinedError):
        await office.run(script, slow=hang, fast=decline, medium=decline)
    assert await office.job.status() == "failed"


@long_on_asyncio
async def test_bug_in_a_task_that_nobody_awaits_pauses(office: Office) -> None:
    """F7."""

    async def script(job: Job) -> None:
        task = asyncio.create_task(fail(job))
        await job.act("a")
        assert task.done()

    await office.start(script)
    assert "no route" in await office.reason()


@long_on_asyncio
async def test_tasks_that_remain_at_the_end_of_run_are_cancelled_and_awaited(office: Office) -> None:
    """F6."""

    async def background(job: Job) -> None:
        try:
            await anyio.sleep(DAY)
        finally:
            await job.act("undo")

    async def script(job: Job) -> object:
        task = asyncio.create_task(background(job))
        return [await job.act("a"), task.done()]

    assert (await office.run(script), office.plan.attempts) == (["A", False], ["a", "undo"])


@pytest.mark.usefixtures("autojump_clock")
async def test_task_group_continues_on_the_next_node_with_the_unfinished_steps() -> None:
    """F1, F2."""
    async with open_office() as first:
        await first.start(anyio_group, slow=hang, medium=taking(0.1))
    del first.plan.actions["slow"]
    async with open_office(first.plan, first.node.store) as second:
        assert await second.result() == ["fast", "medium", "slow"]
    assert (sorted(second.plan.attempts), len(set(second.plan.call_ids))) == (["fast", "medium", "slow", "slow"], 3)


async def move_on_after(job: Job, seconds: float = DAY) -> str | None:
    with anyio.move_on_after(seconds):
        return await wait_for_approval(job)
    return None


async def fail_after(job: Job) -> str | None:
    with suppress(TimeoutError), anyio.fail_after(DAY):
        return await wait_for_approval(job)
    return None


async def timeout(job: Job) -> str | None:
    with suppress(TimeoutError):
        async with asyncio.timeout(DAY):
            return await wait_for_approval(job)
    return None


async def wait_for(job: Job) -> str | None:
    with suppress(TimeoutError):
        return await asyncio.wait_for(wait_for_approval(job), DAY)
    return None


@long_on_asyncio
@pytest.mark.parametrize(
    "script", [move_on_after, fail_after, timeout, wait_for, lambda job: anyio.sleep(DAY), lambda job: asyncio.sleep(DAY)]
)
async def test_timer_fires_at_its_time_after_the_workflow_has_left_the_memory(office: Office, script: Script) -> None:
    """F4."""
    await office.start(script)
    await office.node.restart_entities()
    await office.node.advance(DAY - 60)
    assert await office.job.status() == "running"
    await office.node.advance(120)
    assert (await office.job.status(), await office.result()) == ("completed", None)


@long_on_asyncio
async def test_scope_cancels_a_running_step_and_a_replay_does_not_start_it(office: Office) -> None:
    """F6."""

    async def script(job: Job) -> bool:
        with anyio.move_on_after(2) as scope:
            await job.act("hang")
        return scope.cancelled_caught

    assert await office.run_twice(script, hang=hang)


@long_on_asyncio
async def test_cancelled_step_that_still_has_a_result_returns_it(office: Office) -> None:
    """F6: the cancellation comes at the next wait."""

    async def finish(job: Job) -> str:
        with anyio.CancelScope(shield=True):
            await anyio.sleep(3)
        return "done"

    async def script(job: Job) -> list[str]:
        results: list[str] = []
        with anyio.move_on_after(1):
            results.append(await job.act("finish"))
            results.append(await job.act("next"))
        return results

    assert (await office.run_twice(script, finish=finish), office.plan.attempts) == (["done"], ["finish"])


@long_on_asyncio
async def test_step_that_repeats_a_cancelled_one_has_its_own_call_id(office: Office) -> None:
    """F8: a saga may have undone the first one."""

    async def script(job: Job) -> None:
        for _ in range(2):
            with anyio.move_on_after(1):
                await job.act("hang")

    await office.run(script, hang=hang)
    assert len(set(office.plan.call_ids)) == 2


@long_on_asyncio
async def test_cancelled_step_that_a_replay_requests_again_keeps_its_call_id(office: Office) -> None:
    """F8: the correction removes the timeout."""

    async def script(job: Job) -> None:
        with anyio.fail_after(1):
            await job.act("charge")

    await office.start(script, charge=hang)
    await office.reason()
    office.plan.actions.clear()
    await office.correct(lambda job: job.act("charge"))
    assert office.plan.call_ids == [office.plan.call_ids[0]] * 2


@long_on_asyncio
@pytest.mark.usefixtures("autojump_clock")
async def test_outage_does_not_expire_a_timeout_that_starts_after_it() -> None:
    """F4."""

    async def script(job: Job) -> str | None:
        await anyio.sleep(10)
        return await move_on_after(job, 60)

    async with open_office() as first:
        await first.start(script)
    await anyio.sleep(HOUR)
    async with open_office(first.plan, first.node.store) as second:
        await anyio.sleep(20)
        await second.job.send(Approval())
        assert await second.result() == "bob"


@long_on_asyncio
async def test_message_that_came_in_time_wins_after_a_pause(office: Office) -> None:
    """F4."""
    await office.start(move_on_after)
    await office.replay(fail)
    await office.node.advance(2 * DAY)
    assert await office.correct(move_on_after) == "bob"


if sys.platform != "win32":

    def test_race_has_the_same_winner_on_a_new_node_with_uvloop(tmp_path: Path) -> None:
        """F4: in real time."""

        async def main() -> None:
            waits = anyio.Event()

            async def script(job: Job) -> object:
                winners = await anyio_race(job)
                await anyio.sleep(0.01)
                return [winners, await job.act("report"), await timeout(job)]

            async def report(job: Job) -> str:
                waits.set()
                return type(asyncio.get_running_loop()).__module__

            plan = Plan({"main": script}, {"slow": hang, "medium": hang, "report": report})
            async with ClusteredActorSystem("office", store=tmp_path / "jobs.db") as node:
                plan.serve_on(node)
                await node.workflow(Job, "job").start("main")
                await waits.wait()
            async with ClusteredActorSystem("office", store=tmp_path / "jobs.db") as node:
                plan.serve_on(node)
                await node.workflow(Job, "job").send(Approval())
                assert await result_of(node.workflow(Job, "job")) == [["fast"], "uvloop", "bob"]
            assert sorted(plan.attempts) == ["fast", "medium", "report", "slow"]

        anyio.run(main, backend="asyncio", backend_options={"use_uvloop": True})


class Relay(Workflow[str, str]):
    async def run(self, text: str) -> str:
        queue: asyncio.Queue[str] = asyncio.Queue()
        asyncio.get_running_loop().call_soon_threadsafe(queue.put_nowait, text)
        return await queue.get()


async def test_run_may_schedule_a_callback_as_a_thread_would() -> None:
    """LangGraph does that for its streams."""
    async with TestSystem() as system:
        system.serve(Relay)
        await system.workflow(Relay, "1").start("hello")
        assert await system.workflow(Relay, "1").result() == "hello"
