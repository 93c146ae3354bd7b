"""Simulated clusters of carts, and records of what they handle."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, Terminated
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import Cluster, cluster
from tests.helpers.internals import shard_homes
from tests.sim.shop import Carts, Ctx, GetAll, Msg, Put

Scenario = Callable[[Cluster], Awaitable[None]]
IDS = [f"user-{number}" for number in range(40)]


def run_cluster(nodes: int, scenario: Scenario, *, seed: int = 1) -> None:
    """Run a scenario with the first ``nodes`` nodes as seeds, at most three. A cluster forms only if most of them run."""

    async def run(sim: Simulation) -> None:
        async with cluster(sim, *(f"n{number + 1}" for number in range(min(nodes, 3)))) as simulated:
            await scenario(simulated)

    simulate(run, seed)


class Log:
    """Messages that entities have handled, and the nodes on which entities run."""

    def __init__(self) -> None:
        self.handled: dict[str, list[tuple[str, int]]] = {}
        self.live: dict[str, list[str]] = {}


def recording(log: Log, node: str, delay: float = 0.0) -> Callable[[str], Behavior[Any]]:
    """Return a factory of entities that record their messages and check that no entity runs twice."""

    def factory(entity_id: str) -> Behavior[Msg]:
        def set_up(ctx: ActorContext[Any]) -> Behavior[Any]:
            log.live.setdefault(entity_id, []).append(node)
            if len(log.live[entity_id]) > 1:
                pytest.fail(f"S1: {entity_id} runs on {log.live[entity_id]}")  # the actor does not handle this

            async def receive(ctx: ActorContext[Any], message: Any) -> None:
                if delay:
                    await trio.sleep(delay)
                match message:
                    case Put(number):
                        log.handled.setdefault(entity_id, []).append((node, number))
                    case GetAll(reply_to):
                        reply_to.tell(tuple(number for _, number in log.handled.get(entity_id, [])))

            return Behaviors.receive(receive)

        def stopped() -> None:
            log.live[entity_id].remove(node)

        return Behaviors.with_lifecycle(Behaviors.setup(set_up), post_stop=lambda ctx: stopped())

    return factory


def recorded_carts(
    log: Log, refs: dict[str, Carts], delay: float = 0.0, **more: Any
) -> Callable[[ClusteredActorSystem], None]:
    def on_start(system: ClusteredActorSystem) -> None:
        factory = recording(log, system.node_id, delay)
        refs[system.node_id] = system.spawn(Behaviors.sharded(factory, num_shards=12, **more), "cart")

    return on_start


async def wait_shards_balanced(cluster: Cluster, nodes: int, shards: int = 12) -> None:
    """Wait until all nodes agree that the shards are spread evenly over this number of nodes."""
    with trio.fail_after(30):
        while True:
            homes = {shard_homes(system, "cart") for system in cluster.systems.values()}
            if len(homes) == 1:
                (found,) = homes
                counts = [found.count(home) for home in set(found)]
                if None not in found and len(counts) == nodes and max(counts) - min(counts) <= 1:
                    return
            await trio.sleep(0.1)


def collect_events(system: ClusteredActorSystem, kind: type[Any]) -> list[Any]:
    """Subscribe to a class of events, and return the list that collects them."""
    events: list[Any] = []

    def note(ctx: Any, event: Any) -> None:
        events.append(event)

    system.event_stream.subscribe(system.spawn(Behaviors.receive(note)), kind)
    return events


def watcher(signals: list[Terminated], *refs: ActorRef[Any]) -> Behavior[ActorRef[Any]]:
    """Actor that watches these refs, and those that it receives, and records the signals."""

    def set_up(ctx: Ctx) -> Behavior[ActorRef[Any]]:
        for ref in refs:
            ctx.watch(ref)
        return Behaviors.receive(receive, on_signal)

    def receive(ctx: Ctx, ref: ActorRef[Any]) -> None:
        ctx.watch(ref)

    def on_signal(ctx: Ctx, signal: Any) -> None:
        signals.append(signal)

    return Behaviors.setup(set_up)
