"""With `ClusterMemory`, kept values travel with each planned move."""

from casty_trio import Actor, Behaviors, ClusteredActorSystem, kept
from casty_trio.stores import ClusterMemory
from casty_trio.testing import SimulatedCluster, Simulation, simulate


class Counter(Actor):
    count = kept(int)

    async def add(self) -> int:
        self.count += 1
        return self.count


class Tickets(Counter):
    pass


def start(node: ClusteredActorSystem) -> None:
    node.spawn(Behaviors.sharded(Counter, num_shards=4))
    node.spawn(Behaviors.singleton(Tickets))


async def add_to_all(node: ClusteredActorSystem) -> set[int]:
    return {await node.proxy(Tickets).add(), *[await node.proxy(Counter, str(number)).add() for number in range(8)]}


def test_values_of_sharded_actors_and_singletons_outlast_a_rolling_deploy() -> None:
    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, start, nodes=2, store=ClusterMemory()) as cluster:
            await add_to_all(cluster.nodes["node-1"])
            await cluster.roll()
            assert await add_to_all(cluster.nodes["node-1"]) == {2}

    simulate(scenario, seed=1)
