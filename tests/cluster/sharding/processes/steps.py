"""Restarts and crashes of nodes with entities. Each step checks its limits and returns its measurements."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import trio

from tests.cluster.membership.chaos.processes import ChaosError, Processes
from tests.cluster.sharding.processes.asking_node import AskCounts, AskingNode, percentile
from tests.cluster.sharding.processes.items import ROLE

__all__ = ["Figures", "Limits", "form", "kill", "restart"]

Figures = dict[str, float]


@dataclass(frozen=True)
class Limits:
    """The size of the cluster, time limits in seconds, and the settings of the nodes.

    Attributes:
        nodes: the number of nodes that host entities.
        entities: the number of entities.
        rate: the number of asks per second.
        join: from the start of a node until it is up.
        reply: from a crash until all entities reply.
        p99: from a crash until 99 % of the entities of the crashed node reply.
        settings: the settings of the nodes, as in a settings file.
    """

    nodes: int = 5
    entities: int = 10_000
    rate: float = 200.0
    join: float = 60.0
    reply: float = 60.0
    p99: float = 15.0
    settings: dict[str, dict[str, Any]] = field(default_factory=dict)


async def start(cluster: Processes, name: str, limits: Limits) -> None:
    """Start a node, as a process supervisor would."""
    await cluster.start(name, cluster.all_names, settings=limits.settings, roles=[ROLE])


async def form(cluster: Processes, limits: Limits) -> None:
    """Start all nodes."""
    for name in cluster.all_names:
        await start(cluster, name, limits)


async def restart(cluster: Processes, asker: AskingNode, limits: Limits) -> Figures:
    """S2, C8: restart one node after the other. No ask may fail meanwhile."""
    started_at = trio.current_time()
    async with asker.load(limits.rate) as counts:
        for name in cluster.all_names:
            await cluster.say(name, "leave")
            await cluster.wait(partial(_has_ended, cluster, name), limits.join, f"{name} to leave")
            if cluster.nodes[name].how != "left":
                raise ChaosError(f"{name} did not leave in order\n{cluster.told()}")
            await start(cluster, name, limits)
            await asker.system.wait_for(1 + limits.nodes, timeout=limits.join)
        seconds = trio.current_time() - started_at
        await asker.wait_spread(cluster.all_names, limits.join)
    figures = {"seconds": seconds, **ask_figures(counts)}
    if counts.failures:
        raise ChaosError(f"asks failed while nodes were restarted: {dict(counts.failed)}, {figures}\n{cluster.told()}")
    return figures


async def kill(cluster: Processes, asker: AskingNode, limits: Limits, *, oldest: bool = False) -> Figures:
    """S3: kill a node. Its entities must reply soon, and those of other nodes all the time."""
    coordinator, homes = asker.coordinator, asker.homes()
    name = coordinator if oldest else next(each for each in cluster.all_names if each != coordinator)
    hit = [entity for entity, home in homes.items() if home == name]
    spared = [entity for entity, home in homes.items() if home != name][:: max(1, len(homes) // 500)]
    found: dict[str, Mapping[str, float]] = {}

    async def measure(which: str, entities: list[str], started_at: float) -> None:
        found[which] = await asker.recovery_times(entities, started_at, limits.reply)

    async with asker.load(limits.rate) as counts:
        started_at = trio.current_time()
        await cluster.kill(name)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(measure, "hit", hit, started_at)
            nursery.start_soon(measure, "spared", spared, started_at)
        await start(cluster, name, limits)
        await asker.system.wait_for(1 + limits.nodes, timeout=limits.join)
        await asker.wait_spread(cluster.all_names, limits.join)
    times = list(found["hit"].values())
    figures = {"hit": float(len(hit)), "p50": percentile(times, 0.5), "p99": percentile(times, 0.99), "max": max(times)}
    figures |= {"spared": max(found["spared"].values()), **ask_figures(counts)}
    if figures["p99"] > limits.p99:
        raise ChaosError(f"{name} was killed, and entities took long to reply again: {figures}\n{cluster.told()}")
    return figures


def _has_ended(cluster: Processes, name: str) -> bool:
    return name in cluster.ended


def ask_figures(counts: AskCounts) -> Figures:
    """The figures of all asks."""
    figures = {"asks": float(counts.replied + counts.failures), "failed": float(counts.failures), "longest": counts.longest}
    return figures | {f"failed with {name}": float(count) for name, count in sorted(counts.failed.items())}
