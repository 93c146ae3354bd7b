"""Nodes that crash, are suspended, or have a wrong clock."""

import re
from itertools import pairwise

import anyio
import pytest

from casty_trio import Backoff, Every, Queue, Workflow, step
from casty_trio.errors import WorkflowPausedError
from casty_trio.settings import WorkflowSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from casty_trio.workflows import WorkflowContext
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.workflows.worker.chores import Chores, add_node, eventually, restart, workers


def test_workflows_of_a_lost_node_continue_with_their_places_and_attempts() -> None:
    """F14, F15"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores(Queue(limit=1), attempts=2)
        async with workers(sim, chores.serve_on, "lost") as (nodes, client):
            await chores.start(client, "a", 20)
            await chores.start(client, "b")
            await chores.wait_started(1)
            await add_node(nodes, "other")
            sim.host("lost").crash()
            await chores.wait_finished(2)
        assert [each[:3] for each in chores.starts] == [("a", "lost", 1), ("a", "other", 1), ("b", "other", 1)]

    run(scenario)


@pytest.mark.parametrize("on_failure", ["pause", "raise"])
@pytest.mark.parametrize("fault", ["crash", "stop"])
def test_interrupted_step_with_one_attempt_waits_for_resume(fault: str, on_failure: str) -> None:
    """F14"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores(attempts=1, on_failure=on_failure)
        async with workers(sim, chores.serve_on, "n1", settings=WorkflowSettings(stop_timeout=1)) as (nodes, client):
            handle = await chores.start(client, "charge", 10)
            await chores.wait_started(1)
            sim.host("n1").terminate() if fault == "stop" else sim.host("n1").crash(reset=True)
            await restart(nodes, "n1")
            with pytest.raises(WorkflowPausedError, match="resume"):
                await handle.result()
            assert len(chores.starts) == 1
            await handle.resume()
            await chores.wait_finished(1)

    run(scenario)


def test_stop_pauses_no_step_with_one_attempt_that_has_not_started() -> None:
    """F14"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores(attempts=1, limit_per_node=1)
        async with workers(sim, chores.serve_on, "n1") as (nodes, client):
            for name in "ab":
                await chores.start(client, name, 3, 3)
            await chores.wait_started(1)
            sim.host("n1").terminate()
            await restart(nodes, "n1")
            await chores.wait_finished(4)
        assert len(chores.starts) == 4

    run(scenario)


@pytest.mark.parametrize(("neighbours", "most_crashes"), [(0, 4), (3, 7), (20, 8)])
def test_number_of_crashes_that_a_workflow_causes_depends_on_its_neighbours(neighbours: int, most_crashes: int) -> None:
    """F11"""

    async def scenario(sim: Simulation) -> None:
        async def crash(ctx: WorkflowContext) -> None:
            if ctx.id == "bad":
                sim.host("n1").crash(reset=True)
                await anyio.sleep_forever()

        async def supervise() -> None:
            while True:
                await restart(nodes, "n1")

        chores = Chores()
        chores.then = crash
        async with workers(sim, chores.serve_on, "n1") as (nodes, client), anyio.create_task_group() as tasks:
            tasks.start_soon(supervise)
            bad = await chores.start(client, "bad", 2)
            others = [await chores.start(client, str(number), 4) for number in range(neighbours)]
            with anyio.fail_after(400):
                with pytest.raises(WorkflowPausedError, match="its node has ended"):
                    await bad.result()
                for each in others:
                    await each.result()
            assert 4 <= sim.host("n1").crashes <= most_crashes
            tasks.cancel_scope.cancel()

    run(scenario)


def test_removed_node_starts_no_step_when_it_continues() -> None:
    """F1"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores()
        async with workers(sim, chores.serve_on, "frozen") as (nodes, client):
            handle = await chores.start(client, "a", 10, 0, 0)
            await chores.wait_started(1)
            await add_node(nodes, "other")
            sim.host("frozen").pause()
            await handle.result()
            sim.host("frozen").resume()
            await anyio.sleep(10)
        assert chores.nodes == ["frozen", "other", "other", "other"]

    run(scenario)


def test_node_that_has_joined_again_takes_work_again() -> None:
    """F15"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores()
        async with workers(sim, chores.serve_on, "worker") as (nodes, client):
            await add_node(nodes, "other", on_start=None)
            handle = await chores.start(client, "a", 20)
            await chores.wait_started(1)
            nodes.systems["other"].down("worker")
            with anyio.fail_after(120):
                await handle.result()
        assert (len(chores.starts), chores.finished) == (2, ["a"])

    run(scenario)


@pytest.mark.parametrize("skew", [3_600, -3_600])
def test_wrong_clock_changes_neither_a_delay_nor_a_back_off(skew: float) -> None:
    """F16"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores(Queue(limit=1), backoff=Backoff(10, 10, jitter=0))
        chores.errors["a"] = ConnectionError("no route")
        sim.host("n1").skew(skew)
        async with workers(sim, chores.serve_on, "n1") as (nodes, _):
            started = anyio.current_time()
            await chores.start(nodes.systems["n1"], "a", delay=10)
            await chores.wait_started(2)
            sim.host("n1").skew(-skew)
            await chores.wait_started(4)
        times = [started, *(each.at for each in chores.starts)]
        assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([10] * 4, abs=1.5)

    run(scenario)


@pytest.mark.parametrize("skew", [3_600, -3_600])
def test_corrected_clock_stops_no_schedule(skew: float) -> None:
    """F16"""
    ticks: list[str] = []

    class Tick(Workflow[None, None], schedule=Every(seconds=5)):
        @step
        async def tick(self) -> None:
            ticks.append(self.ctx.id)

        async def run(self, _: None) -> None:
            await self.tick()

    async def scenario(sim: Simulation) -> None:
        sim.host("n1").skew(skew)
        async with workers(sim, lambda system: system.serve(Tick), "n1"):
            await eventually(lambda: len(ticks) >= 2, 20)
            sim.host("n1").skew(-skew)
            await eventually(lambda: len(ticks) >= 6, 30)

    run(scenario)


def test_node_warns_once_if_the_clock_of_the_store_is_set_back(caplog: pytest.LogCaptureFixture) -> None:
    """F16"""

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with cluster(sim, store=store, seed_nodes=None, on_start=Chores(Queue()).serve_on) as nodes:
            await nodes.form("n1")
            await anyio.sleep(5)
            store._clock.epoch -= 3_600
            await anyio.sleep(120)

    run(scenario)
    [warning] = [message for message in caplog.messages if "set back" in message]
    assert re.search(r"the clock of the store was set back by (359.|3600) s", warning)
