"""A node loads the shared values before it writes them, and notices that the store has lost commits (V4)."""

from collections.abc import Awaitable, Callable

import anyio
import pytest
import trio
import trio.lowlevel

from casty_trio import ClusteredActorSystem
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import cluster
from tests.stores.standby import stop_replication

pytestmark = pytest.mark.anyio

DAY = 86_400


def count_after_restart(story: Callable[[Simulation, ClusteredActorSystem, MemoryStore], Awaitable[None]]) -> int:
    """Run a story on a lone node whose counter is 100, crash it, and return the first local read of a new cluster."""

    async def scenario(sim: Simulation) -> int:
        store = MemoryStore()
        async with cluster(sim, seed_nodes=None, store=store) as nodes:
            await nodes.form("n1")
            await nodes.systems["n1"].data.counter("count").add(100, write="all")
            await story(sim, nodes.systems["n1"], store)
            sim.host("n1").crash()
            await nodes.form("n2", "n3")
            await trio.sleep(1)
            [count] = {nodes.systems[name].data.counter("count").value for name in ("n2", "n3")}
            return count

    return simulate(scenario, 1).value


def test_first_local_read_finds_the_stored_value() -> None:
    async def story(*_: object) -> None:
        await trio.sleep(1)

    assert count_after_restart(story) == 100


@pytest.mark.parametrize(("changed", "expected"), [("other", 101), ("count", 111)])
def test_next_change_restores_lost_commits(changed: str, expected: int) -> None:
    """V4."""

    async def story(sim: Simulation, system: ClusteredActorSystem, store: MemoryStore) -> None:
        uid = system.self_node.uid
        fail_over = stop_replication(store)
        await system.data.counter("count").add(1, write="all")
        fail_over()
        await system.data.counter(changed).add(10)
        await trio.sleep(3)
        assert system.self_node.uid == uid  # no heartbeat was lost

    assert count_after_restart(story) == expected


@pytest.mark.parametrize("age", [0, 2 * DAY])
def test_lone_node_restores_lost_commits_when_it_rejoins(age: int) -> None:
    async def story(sim: Simulation, system: ClusteredActorSystem, store: MemoryStore) -> None:
        sim.host("n1").env.clock.jump(age)
        fail_over = stop_replication(store)
        await system.data.counter("count").add(1, write="all")
        await trio.sleep(3)
        fail_over()
        await trio.sleep(10)

    assert count_after_restart(story) == 101


def test_node_that_was_cut_off_for_days_loads_the_stored_values() -> None:
    """V4."""

    async def story(sim: Simulation, system: ClusteredActorSystem, store: MemoryStore) -> None:
        sim.host("n1").env.clock.jump(2 * DAY)  # without a heartbeat in between
        system.down("n1")
        await trio.sleep(15)

    assert count_after_restart(story) == 100


@pytest.mark.parametrize("use", ["read", "change", "follow"])
async def test_value_that_a_thread_has_read_first_works_on_the_event_loop(use: str) -> None:
    async with ClusteredActorSystem("shop", store=MemoryStore()) as system:
        await system.wait_for(1)
        sale = await anyio.to_thread.run_sync(system.data.flag, "sale")
        assert not await anyio.to_thread.run_sync(lambda: sale.value)
        with anyio.fail_after(20):
            if use == "read":
                assert not await sale.read()
            elif use == "change":
                await sale.switch(True, write="majority")
            else:
                async with sale.changes() as values:
                    assert not await anext(values)


@pytest.mark.parametrize("has_store", [True, False])
def test_register_that_is_set_before_the_join_keeps_no_earlier_values(has_store: bool) -> None:
    async def scenario(sim: Simulation) -> None:
        keywords = {"seed_nodes": None, "store": MemoryStore()} if has_store else {}
        async with cluster(sim, **keywords) as nodes:
            for name in ("n1", "n2", "n3"):
                nodes.start(name)
                system = await nodes.wait_started(name)
                await system.data.register("last start", str).set(name)
                await trio.sleep(10)

            for system in nodes.systems.values():
                assert system.data.register("last start", str).value == "n3"
                assert len(system._cluster.data._replica.entries("last start")) == 1

    simulate(scenario, 1)
