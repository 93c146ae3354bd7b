"""The default strategy restarts as few actors as it can, because an actor without a store loses its state in a move."""

import pytest
import trio

from casty_trio import Actor, Behaviors, ClusteredActorSystem
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import Cluster, cluster, run
from tests.helpers.long_cases import long_after

each_seed = pytest.mark.parametrize("seed", long_after(1, range(3)))
IDS = [f"tally-{number}" for number in range(20)]  # far fewer than shards


class Tally(Actor):
    def __init__(self, node: str) -> None:
        self.node = node
        self.total = 0

    async def add(self) -> int:
        self.total += 1
        return self.total

    async def where(self) -> str:
        return self.node


def spawn_tallies(node: ClusteredActorSystem) -> None:
    node.spawn(Behaviors.sharded(Behaviors.of(Tally, node.node_id)))


async def start(nodes: Cluster, name: str) -> ClusteredActorSystem:
    nodes.start(name)
    return await nodes.wait_started(name)


async def call_concurrently(node: ClusteredActorSystem) -> None:
    async with trio.open_nursery() as calls:
        for each in IDS:
            calls.start_soon(node.proxy(Tally, each).add)


async def restarted(node: ClusteredActorSystem, ids: list[str]) -> list[str]:
    """The actors that have forgotten their first call."""
    return [each for each in ids if await node.proxy(Tally, each).add() != 2]


@each_seed
def test_no_actor_restarts_if_its_type_is_spawned_after_wait_for(seed: int) -> None:
    """S4."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, seed_nodes=None, store=MemoryStore()) as nodes:
            systems = [await start(nodes, name) for name in ("n1", "n2")]
            for system in systems:
                await system.wait_for(2)
            for system in systems:
                spawn_tallies(system)

            await call_concurrently(systems[0])
            await trio.sleep(3)
            assert await restarted(systems[0], IDS) == []

    run(scenario, seed)


@each_seed
def test_no_actor_restarts_at_a_cold_start_with_few_ids(seed: int) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, seed_nodes=None, store=MemoryStore(), on_start=spawn_tallies) as nodes:
            first, *_ = [await start(nodes, name) for name in ("n1", "n2", "n3")]

            await call_concurrently(first)
            await trio.sleep(3)
            assert await restarted(first, IDS) == []

    run(scenario, seed)


@each_seed
def test_no_actor_of_a_healthy_node_restarts_when_the_coordinator_changes(seed: int) -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, seed_nodes=None, store=MemoryStore(), on_start=spawn_tallies) as nodes:
            *_, last = [await start(nodes, name) for name in ("n1", "n2", "n3")]
            await last.wait_for(3)
            await call_concurrently(last)
            elsewhere = [each for each in IDS if await last.proxy(Tally, each).where() != "n1"]
            assert elsewhere
            await trio.sleep(2)

            sim.host("n1").terminate()
            await trio.sleep(5)
            assert await restarted(last, elsewhere) == []

    run(scenario, seed)
