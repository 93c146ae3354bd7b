"""Ways to run a program with shared data on simulated nodes and clients."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from casty_trio import ActorRef, ClusterClient, ClusteredActorSystem
from casty_trio.cluster import SharedData
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import NAME as CLUSTER, PORT, Cluster, cluster, run

THREE = ("n1", "n2", "n3")


@dataclass(frozen=True)
class User:
    name: str


@dataclass(frozen=True)
class Contact:
    ref: ActorRef[User]


@dataclass(frozen=True)
class Unknown:
    pass


def with_client(scenario: Callable[[Cluster, ClusterClient], Awaitable[None]], **keywords: Any) -> None:
    """Simulate a scenario with three nodes, and a client whose contact is the first one."""

    async def form(sim: Simulation) -> None:
        async with cluster(sim, *THREE, messages=[User, Contact], **keywords) as nodes:
            await nodes.form(*THREE)
            async with ClusterClient([("n1", PORT)], CLUSTER, env=sim.env("client")) as client:
                await scenario(nodes, client)

    run(form)


FIVE = ("n1", "n2", "n3", "n4", "n5")


async def start_cluster(nodes: Cluster, *names: str) -> list[ClusteredActorSystem]:
    """Start nodes, and wait until they are one cluster."""
    await nodes.form(*names)
    return [nodes.systems[name] for name in names]


def on_one_node(scenario: Callable[[SharedData], Awaitable[None]]) -> None:
    """Simulate a scenario with the shared data of a single node."""

    async def form(sim: Simulation) -> None:
        async with cluster(sim, "n1") as nodes:
            [system] = await start_cluster(nodes, "n1")
            await scenario(system.data)

    run(form)


def on_three_nodes(scenario: Callable[[Cluster, SharedData, SharedData, SharedData], Awaitable[None]]) -> None:
    """Simulate a scenario in which the clock of n1 is an hour ahead."""

    async def form(sim: Simulation) -> None:
        sim.host("n1").skew(3_600)
        async with cluster(sim, *FIVE[:3], downing=None) as nodes:
            one, two, three = (system.data for system in await start_cluster(nodes, *FIVE[:3]))
            await three.flag("ready").read("all")
            await scenario(nodes, one, two, three)

    run(form)


def with_clusters(*scenarios: Callable[[Cluster], Awaitable[None]], store: MemoryStore | None = None) -> None:
    """Simulate clusters of three nodes, one after the other, with the same store. All nodes of a cluster end together."""
    store = store or MemoryStore()

    async def form(sim: Simulation) -> None:
        for scenario in scenarios:
            async with cluster(sim, *THREE, store=store) as nodes:
                await nodes.form(*THREE)
                await scenario(nodes)

    run(form)
