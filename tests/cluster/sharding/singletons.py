"""Simulated clusters with a singleton."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio

from casty_trio import ActorRef
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import Cluster, cluster
from tests.cluster.sharding.recorded_singleton import GetNode, Log, Msg
from tests.sim.shop import assert_no_message_lost

THREE = ("n1", "n2", "n3")
Refs = dict[str, ActorRef[Msg]]


@asynccontextmanager
async def formed(
    sim: Simulation, log: Log, *names: str, singleton: dict[str, Any] | None = None, **keywords: Any
) -> AsyncIterator[tuple[Cluster, Refs]]:
    """Form a cluster, oldest node first, with the singleton on each node. Check that it never runs twice at a time."""
    refs: Refs = {}
    on_start = log.on_start(refs, **(singleton or {}))
    async with cluster(sim, on_start=on_start, **keywords) as nodes:
        for number, name in enumerate(names, 1):
            nodes.start(name)
            await nodes.wait_formed(*names[:number])
        await trio.sleep(3)
        yield nodes, refs
        for system in nodes.systems.values():
            assert_no_message_lost(system)
    assert log.most <= 1


def where(reply_to: ActorRef[str]) -> Msg:
    return GetNode(reply_to)


async def leave(nodes: Cluster, name: str) -> None:
    """Let a node leave the cluster, and wait until it has ended."""
    nodes.sim.host(name).terminate()
    await nodes.wait_ended(name)
