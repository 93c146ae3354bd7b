"""Actors, nodes and observations that the tests of `ClusterMemory` share."""

import re
from collections.abc import Callable
from typing import Any

import pytest

from casty_trio import Actor, Behaviors, ClusteredActorSystem, kept
from casty_trio.stores import ClusterMemory
from casty_trio.testing import SimulatedCluster, Simulation

PORT = 25_520
IDS = [f"c{number}" for number in range(8)]  # two in each of four shards


class Counter(Actor):
    count = kept(int)

    async def add(self) -> int:
        self.count += 1
        await self.ctx.save()
        return self.count

    async def rest(self) -> None:
        self.ctx.passivate()

    async def clear(self) -> None:
        self.ctx.delete()

    async def where(self) -> str:
        return self.ctx.cluster.node_id


class Tickets(Counter):
    pass


def start(node: ClusteredActorSystem) -> None:
    node.spawn(Behaviors.sharded(Counter, num_shards=4))
    node.spawn(Behaviors.singleton(Tickets))


def everyone(node: ClusteredActorSystem) -> list[Counter]:
    """The singleton, and then the sharded actors."""
    return [node.proxy(Tickets), *(node.proxy(Counter, each) for each in IDS)]


async def add_to_all(node: ClusteredActorSystem) -> list[int]:
    return [await each.add() for each in everyone(node)]


def memory_cluster(
    sim: Simulation, start: Callable[[ClusteredActorSystem], object] = start, nodes: int = 1, **options: Any
) -> SimulatedCluster:
    return SimulatedCluster(sim, start, nodes=nodes, store=ClusterMemory(), **options)


def new_node(sim: Simulation, name: str, **options: Any) -> ClusteredActorSystem:
    """A further node for a `SimulatedCluster`, with options of its own."""
    options = {"store": ClusterMemory(), "seed_nodes": [("node-1", PORT)], **options}
    return ClusteredActorSystem("test", name, PORT, name, env=sim.env(name), insecure=True, **options)


def losses(caplog: pytest.LogCaptureFixture) -> set[tuple[str, str]]:
    """The nodes that have logged a loss, each with the name of the type."""
    lines = [line for line in caplog.messages if re.search("(loses|lost) kept values", line)]
    return {(line.partition(":")[0], line.split("'")[1]) for line in lines}


def proxy[A: Actor](node: ClusteredActorSystem, cls: type[A], entity_id: str | None) -> A:
    """A sharded actor, or without an id the singleton."""
    return node.proxy(cls) if entity_id is None else node.proxy(cls, entity_id)
