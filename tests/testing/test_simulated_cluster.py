"""`SimulatedCluster`: starts, deploys and crashes of nodes, and the end of its block."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import trio

from casty_trio import Actor, ClusteredActorSystem, Entity, resource
from casty_trio.errors import UsageError
from casty_trio.events import MemberStatus
from casty_trio.testing import Conditions, SimulatedCluster, Simulation, simulate
from tests.helpers.long_cases import long_after


@dataclass
class Balance:
    cents: int = 0


class Account(Entity[Balance]):
    async def deposit(self, cents: int) -> int:
        self.state.cents += cents
        return self.state.cents


class Saver(Actor):
    def __init__(self, saved: list[str], node: str) -> None:
        self._saved = saved
        self._node = node

    @resource
    async def _file(self) -> AsyncIterator[None]:
        yield
        await trio.sleep(1)
        self._saved.append(self._node)


def serve(node: ClusteredActorSystem) -> None:
    node.serve(Account)


async def deposit(node: ClusteredActorSystem) -> int:
    return await node.entity(Account, "ann").deposit(1)


@pytest.mark.parametrize("seed", long_after(1, range(10)))
def test_state_survives_a_deploy_and_a_crash(seed) -> None:
    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, serve) as cluster, cluster.client() as client:
            await client.entity(Account, "ann").deposit(100)
            await cluster.roll()
            cluster.crash("node-1")
            assert await client.entity(Account, "ann").deposit(20) == 120

    simulate(scenario, seed)


def test_all_nodes_are_up_after_each_start() -> None:
    def are_up(cluster: SimulatedCluster) -> list[list[str]]:
        return [[each.node_id for each in node.members if each.status == MemberStatus.UP] for node in cluster.nodes.values()]

    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, serve, nodes=2) as cluster:
            assert are_up(cluster) == [["node-1", "node-2"]] * 2
            cluster.crash("node-1")
            assert list(cluster.nodes) == ["node-2"]
            await cluster.start("node-1", "node-3")
            assert are_up(cluster) == [["node-1", "node-2", "node-3"]] * 3

    simulate(scenario, seed=1)


def test_roll_gives_one_node_after_the_other_the_new_release() -> None:
    async def scenario(sim: Simulation) -> None:
        starts = []
        async with SimulatedCluster(sim, serve, nodes=2) as cluster:
            await cluster.roll(lambda node: starts.append((node.node_id, len(cluster.nodes))))
            await cluster.start("node-3")
        assert starts == [("node-1", 2), ("node-2", 2), ("node-3", 3)]

    simulate(scenario, seed=1)


def test_nodes_shut_down_gracefully_unless_they_crash() -> None:
    """At the end of the block, that includes a paused node, and one behind a partition."""
    saved: list[str] = []

    async def start(node: ClusteredActorSystem) -> None:
        await node.start(Saver, saved, node.node_id)

    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, start, nodes=4) as cluster:
            await cluster.stop("node-1")
            assert saved == ["node-1"]
            cluster.crash("node-2")
            sim.host("node-3").pause()
            sim.network.set_conditions(Conditions(stalled=True), between=("node-3", "node-4"))
        assert sorted(saved) == ["node-1", "node-3", "node-4"]

    simulate(scenario, seed=1)


def test_start_functions_may_wait_for_each_other() -> None:
    async def scenario(sim: Simulation) -> int:
        async with SimulatedCluster(sim, lambda node: node.barrier("loaded", 2), nodes=2) as cluster:
            return len(cluster.nodes)

    assert simulate(scenario, seed=1).value == 2


def test_stop_cancels_a_start_function_that_hangs() -> None:
    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, serve, nodes=1) as cluster:
            with trio.move_on_after(10):
                await cluster.roll(lambda node: trio.Event().wait())
            await cluster.stop("node-1")
            assert cluster.nodes == {}

    simulate(scenario, seed=1)


@pytest.mark.parametrize("place", ["first start", "later start", "body"])
def test_error_leaves_the_block_without_a_group(place) -> None:
    def fail_in(here: str) -> None:
        if here == place:
            raise KeyError(place)

    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, lambda node: fail_in("first start"), nodes=2) as cluster:
            fail_in("body")
            await cluster.roll(lambda node: fail_in("later start"))

    with pytest.raises(KeyError, match=place):
        simulate(scenario, seed=1, quiet=True)


@pytest.mark.parametrize("nodes", [1, 2])
def test_roll_raises_at_the_first_node_of_a_refused_release(nodes) -> None:
    class Account(Entity[list[str]]):
        pass

    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, serve, nodes=nodes) as cluster:
            await deposit(cluster.nodes["node-1"])
            with pytest.raises(UsageError, match="Account cannot read its stored states"):
                await cluster.roll(lambda node: node.serve(Account))
            assert [await deposit(node) for node in cluster.nodes.values()] == [2] * (nodes - 1)

    simulate(scenario, seed=1)


@pytest.mark.parametrize("delay", [1, 20], ids=["before", "after"])
def test_error_of_a_node_is_not_lost_around_the_cancellation_of_its_start(delay) -> None:
    async def start(node: ClusteredActorSystem) -> None:
        if node.node_id == "node-2":
            await trio.sleep_forever()
        await trio.sleep(delay)
        raise KeyError(node.node_id)

    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, serve, nodes=1) as cluster:
            await cluster.stop("node-1")
            await cluster.roll(start)
            with trio.move_on_after(10):
                await cluster.start("node-1", "node-2")
            await trio.sleep(30)

    with pytest.raises(KeyError, match="node-1"):
        simulate(scenario, seed=1, quiet=True)


def test_node_in_the_wrong_state_is_refused() -> None:
    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, serve, nodes=1) as cluster:
            with pytest.raises(UsageError, match="no node 'node1' is running; these are: node-1"):
                cluster.crash("node1")
            with pytest.raises(UsageError, match="node-1 is running"):
                await cluster.start("node-1")
        with pytest.raises(UsageError, match="the cluster is not running"):
            await cluster.start("node-1")

    simulate(scenario, seed=1)
