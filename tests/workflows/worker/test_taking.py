"""Free nodes take the work that they can do."""

from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import Queue, Workflow
from casty_trio.errors import WorkflowPausedError
from casty_trio.settings import WorkflowSettings
from casty_trio.testing import Simulation, TestSystem
from casty_trio.workflows import WorkflowContext
from tests.cluster.membership.simulated_clusters import run
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.worker.chores import Chores, eventually, workers

one_slot = pytest.mark.parametrize(
    ("options", "max_steps"), [({"limit_per_node": 1}, 500), ({}, 1)], ids=["limit_per_node", "max_steps"]
)


@one_slot
@pytest.mark.parametrize("queue", [None, Queue(limit=2)])
def test_short_jobs_do_not_wait_behind_a_long_one(queue: Queue | None, options: dict[str, Any], max_steps: int) -> None:
    """F15"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores(queue, **options)
        async with workers(sim, chores.serve_on, "n1", "n2", settings=WorkflowSettings(max_steps=max_steps)) as (
            nodes,
            client,
        ):
            await chores.start(client, "long", 100)
            await chores.wait_started(1)
            for number in range(20):
                await chores.start(nodes.systems[chores.nodes[0]], str(number), 0.1)
            await eventually(lambda: len(chores.finished) == 20, 6)

    run(scenario)


@one_slot
def test_node_that_joins_shares_a_burst(options: dict[str, Any], max_steps: int) -> None:
    """F15"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores(**options)
        async with workers(sim, chores.serve_on, "first", settings=WorkflowSettings(max_steps=max_steps)) as (nodes, client):
            for number in range(20):
                await chores.start(client, str(number), 2, delay=1)
            await chores.wait_started(1)
            nodes.start("second")
            await eventually(lambda: len(chores.finished) == 20, 26)

    run(scenario)


@long_on_asyncio
@pytest.mark.anyio
async def test_backlog_of_a_full_step_holds_up_no_other_type(node: TestSystem) -> None:
    """F15"""
    heavy = Chores(limit_per_node=1)
    light = Chores(name="Light")
    heavy.serve_on(node)
    light.serve_on(node)
    for number in range(20):
        await heavy.start(node, str(number), 5)
    await light.start(node, "mail")
    await light.wait_finished(1)
    assert heavy.finished == []


@pytest.mark.anyio
async def test_full_step_holds_up_no_workflow_of_its_type_that_does_not_need_it(node: TestSystem) -> None:
    """F15"""
    chores = Chores(limit_per_node=1)
    chores.serve_on(node)
    for number in range(3):
        await chores.start(node, str(number), 15)
    await chores.wait_started(1)
    await anyio.sleep(1)
    await node.workflow(chores.cls, "without steps").start([])
    await node.workflow(chores.cls, "without steps").result()
    assert chores.finished == []


@pytest.mark.anyio
async def test_step_that_awaits_a_workflow_takes_no_slot(autojump_clock: MockClock) -> None:
    """J5"""

    async def await_inner(_: WorkflowContext) -> None:
        await (await inner.start(node, "inner")).result()

    inner = Chores(name="Inner")
    outer = Chores()
    outer.then = await_inner
    async with TestSystem(settings=WorkflowSettings(max_steps=1)) as node:
        inner.serve_on(node)
        outer.serve_on(node)
        await outer.start(node, "outer")
        await eventually(lambda: outer.finished, 5)


def test_type_that_no_node_serves_waits_and_holds_up_nobody() -> None:
    """F15"""

    async def scenario(sim: Simulation) -> None:
        shared = Queue(limit=1, name="shared")
        known = Chores(shared)
        unknown = Chores(shared, "New")
        async with workers(sim, known.serve_on, "old") as (nodes, client):
            cancelled, waiting = [await unknown.start(client, name) for name in ("cancelled", "waiting")]
            await known.start(client, "a")
            await known.wait_finished(1)
            await cancelled.cancel()
            assert (await cancelled.status(), await waiting.status()) == ("cancelled", "queued")
            nodes.start("new", on_start=unknown.serve_on)
            await unknown.wait_finished(1)
        assert unknown.names == ["waiting"]

    run(scenario)


class Release(Workflow[None, None], queue=Queue(limit=1)):
    def __init__(self, node: str, tries: list[str]) -> None:
        self.node = node
        self.tries = tries

    async def run(self, _: None) -> None:
        self.tries.append(self.node)
        if self.node != "new":
            raise ZeroDivisionError


def test_each_process_tries_a_workflow_with_a_bug_once() -> None:
    """F7"""

    async def scenario(sim: Simulation) -> None:
        tries: list[str] = []
        async with workers(sim, lambda node: node.serve(Release, node.node_id, tries), "n1", "n2") as (nodes, client):
            handle = client.workflow(Release, "a")
            await handle.start()
            await anyio.sleep(60)
            assert (sorted(tries), await handle.status()) == (["n1", "n2"], "paused")
            nodes.start("new")
            await anyio.sleep(30)
            assert await handle.status() == "completed"

    run(scenario)


def test_argument_that_old_code_cannot_decode_reaches_the_new_code() -> None:
    """F7"""

    class Old(Workflow[int, None], name="Chore", queue=Queue(limit=1)):
        async def run(self, _: int) -> None:
            pass

    async def scenario(sim: Simulation) -> None:
        chores = Chores(Queue(limit=1))
        async with workers(sim, lambda node: node.serve(Old), "n1", "n2") as (nodes, client):
            for name in "abc":
                with pytest.raises(WorkflowPausedError):
                    await (await chores.start(client, name, 1)).result()
            nodes.start("new", on_start=chores.serve_on)
            await chores.wait_finished(3)

    run(scenario)
