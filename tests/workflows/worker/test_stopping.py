"""A node that stops lets its running steps finish."""

from functools import partial

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ClusterClient, ClusteredActorSystem
from casty_trio.settings import WorkflowSettings
from casty_trio.testing import Simulation, TestSystem
from casty_trio.workflows import WorkflowContext
from tests.cluster.membership.simulated_clusters import run
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.worker.chores import Chores, Tally, add_node, crash_and_restart, restart, workers


def test_stopping_node_finishes_its_step_and_starts_no_other() -> None:
    """F13"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores()
        async with workers(sim, chores.serve_on, "old") as (nodes, client):
            handle = await chores.start(client, "a", 90, 0)
            await chores.wait_started(1)
            sim.host("old").terminate()
            nodes.start("new")
            await handle.result()
            assert await nodes.wait_ended("old") is None
        assert chores.nodes == ["old", "new"]

    run(scenario)


def test_stopping_node_takes_no_workflow() -> None:
    """F13"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores()
        async with workers(sim, chores.serve_on, "old") as (nodes, client):
            await chores.start(client, "a", 10)
            await chores.wait_started(1)
            sim.host("old").terminate()
            late = await chores.start(client, "late", delay=2)
            await nodes.wait_ended("old")
            assert (chores.names, await late.status()) == (["a"], "queued")

    run(scenario)


def serve_with_tally(chores: Chores, system: ClusteredActorSystem) -> None:
    chores.serve_on(system)
    system.serve(Tally)


async def call_all_shards(caller: WorkflowContext | ClusterClient) -> None:
    for name in "abcdefgh":
        await caller.entity(Tally, name).add()


@pytest.mark.parametrize("other", ["none", "stays", "stops too", "stops later"])
def test_step_of_a_stopping_node_can_call_entities(other: str) -> None:
    """F13"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores()
        chores.then = call_all_shards
        async with workers(sim, partial(serve_with_tally, chores), "busy") as (nodes, client):
            handle = await chores.start(client, "a", 50)
            await chores.wait_started(1)
            if other != "none":
                await add_node(nodes, "idle")
            sim.host("busy").terminate()
            await anyio.sleep(30 if other == "stops later" else 0)
            if other.startswith("stops"):
                sim.host("idle").terminate()
            await nodes.wait_ended("busy")
            assert (await handle.status(), chores.nodes) == ("completed", ["busy"])

    run(scenario)


def test_shards_move_before_the_steps_have_ended() -> None:
    """F13: so a kill during the wait delays no call."""

    async def scenario(sim: Simulation) -> None:
        chores = Chores()
        async with workers(sim, partial(serve_with_tally, chores), "old") as (nodes, client):
            await chores.start(client, "a", 90)
            await chores.wait_started(1)
            await call_all_shards(client)
            await add_node(nodes, "new")
            sim.host("old").terminate()
            await anyio.sleep(5)
            sim.host("old").crash()
            with anyio.fail_after(1):
                assert [await nodes.systems["new"].entity(Tally, name).add() for name in "abcdefgh"] == [2] * 8

    run(scenario)


@pytest.mark.parametrize("is_killed", [False, True])
def test_stops_count_neither_as_crashes_nor_as_attempts(is_killed: bool) -> None:
    """F13, F14"""

    async def scenario(sim: Simulation) -> None:
        chores = Chores(attempts=2)
        async with workers(sim, chores.serve_on, "n1", settings=WorkflowSettings(stop_timeout=3)) as (nodes, client):
            await chores.start(client, "a", 200)
            for count in range(1, 5):
                await chores.wait_started(count)
                sim.host("n1").terminate()
                await anyio.sleep(1)
                await (crash_and_restart if is_killed else restart)(nodes, "n1")
            await chores.wait_started(5)
        assert {each.attempt for each in chores.starts} == {1}

    run(scenario)


def test_node_that_has_lost_its_store_stops_in_time() -> None:
    async def scenario(sim: Simulation) -> None:
        chores = Chores()
        async with workers(sim, chores.serve_on, "n1", settings=WorkflowSettings(stop_timeout=5)) as (nodes, client):
            await chores.start(client, "a", 2)
            await chores.wait_started(1)
            sim.host("n1").lose_store()
            sim.host("n1").terminate()
            with anyio.fail_after(40):
                await nodes.wait_ended("n1")

    run(scenario)


@long_on_asyncio
@pytest.mark.anyio
@pytest.mark.parametrize(("seconds", "expected"), [(0, 0), (4, 4), (200, 7)])
async def test_block_ends_with_its_last_step_or_at_the_stop_timeout(
    autojump_clock: MockClock, seconds: float, expected: float
) -> None:
    """F13"""
    chores = Chores()
    async with TestSystem(settings=WorkflowSettings(stop_timeout=7)) as node:
        chores.serve_on(node)
        await chores.start(node, "a", seconds)
        await chores.wait_started(1)
    assert anyio.current_time() - chores.starts[0].at == pytest.approx(expected, abs=1)


@pytest.mark.anyio
async def test_cancelled_block_waits_for_no_step(autojump_clock: MockClock) -> None:
    chores = Chores()
    with anyio.CancelScope() as scope:
        async with TestSystem() as node:
            chores.serve_on(node)
            await chores.start(node, "a", 200)
            await chores.wait_started(1)
            scope.cancel()
    assert anyio.current_time() - chores.starts[0].at < 2


@pytest.mark.anyio
async def test_long_wait_for_steps_is_logged_with_its_option(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    chores = Chores()
    async with TestSystem() as node:
        chores.serve_on(node)
        await chores.start(node, "a", 10)
        await chores.wait_started(1)
    assert any("Chore/a" in line and "stop_timeout" in line for line in caplog.messages)
