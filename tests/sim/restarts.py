"""Setup for restarts, and for firewalls that look like the end of a process.

    python -m tests.sim.swarm --program tests.sim.restarts:restarts --swarm tests.sim.restarts:SWARM --seeds 0..200

In odd seeds, the nodes have a store and free ports. In even seeds, they have no store, and all are seeds. The faults follow
each other, and no node is paused. So unlike in the other runs, nothing excuses a second instance of an actor.
"""

import random
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

import trio

from casty_trio import Actor, Behaviors, ClusteredActorSystem
from casty_trio.errors import AskError, NodeDownedError
from casty_trio.events import ClusterState, Event
from casty_trio.stores import MemoryStore
from casty_trio.testing._simulation import NodeProgram, SimulatedEnv
from tests.helpers.fault_plans.faults import Firewall, Kill, Slow, Step
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.helpers.fault_plans.plan import FORMING, Plan, Swarm
from tests.helpers.fault_plans.runner import Bench
from tests.sim.accounts import PORT
from tests.sim.splits import OneCluster

__all__ = ["SWARM", "restarts"]

ROOMS: Final = ("a", "b", "c", "d")

RECOVERY: Final = 15.0
"""Seconds between the end of a fault and the start of the next one."""


@dataclass(frozen=True)
class RestartSwarm(Swarm):
    """Draws one fault after the other: a firewall, the restart of one node, or that of a majority."""

    def plan(self, seed: int) -> Plan:
        plan = super().plan(seed)
        rng = random.Random(f"{seed}:restarts")
        steps: list[Step] = []
        at = FORMING + plan.knobs.stagger * plan.nodes
        while at < plan.length:
            fault = list(self._draw(rng, round(at + rng.random(), 2), rng.sample(plan.names, plan.nodes)))
            steps += fault
            at = max(step.at + step.lasts for step in fault) + RECOVERY
        return replace(plan, steps=tuple(sorted(steps, key=lambda step: step.at)), length=at - RECOVERY + 1)

    def _draw(self, rng: random.Random, at: float, names: list[str]) -> Iterator[Step]:
        match rng.choice(("firewall", "one", "majority")):
            case "firewall":
                yield Firewall(at, names[0], round(rng.uniform(1, self.max_duration), 2))
            case "one":
                yield Kill(at, names[0], round(rng.uniform(0.1, self.max_duration), 2))
            case _:
                majority = len(names) // 2 + 1
                seconds = round(rng.uniform(0.1, 1.5), 2)
                for name in names[:majority]:
                    yield Kill(at, name, seconds)
                    # The restarted nodes reach each other before they reach the rest.
                    yield from (Slow(at, name, other, (0.02, 0.05), seconds=seconds + 1) for other in names[majority:])

    def required_figures(self) -> tuple[str, ...]:
        return ("restarts at the previous free port",)


SWARM: Final = RestartSwarm(kinds=(Kill,), nodes=(3, 5), length=(40.0, 70.0), calm=25.0, max_duration=14.0)


class SameCluster(Invariant):
    """Some member outlasts each fault, so no node founds a second cluster."""

    name = "C2 the same cluster"

    def __init__(self) -> None:
        self._cluster = 0

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, ClusterState) and event.members:
            self._cluster = self._cluster or event.cluster
            if event.cluster != self._cluster:
                self.fail("it is in a second cluster", life.node)


class OneInstanceWorks(Invariant):
    """The tasks of two singletons never overlap, and a sharded actor handles nothing after its successor has done so."""

    name = "C6, S1, S8 one instance works"

    def __init__(self) -> None:
        self.figures: Counter[str] = Counter()
        self._boards: list[Life] = []
        self._rooms: dict[str, list[Actor]] = {}  # by id: the instances, in the order of their first calls

    def board_started(self, life: Life) -> None:
        for other in self._boards:
            if self.observer.has_not_crashed(other.node) and self.observer.has_not_crashed(life.node):
                self.fail(f"the singleton starts while its task runs on {other.node}", life.node)
        self._boards.append(life)
        self.figures["singletons started"] += 1

    def board_ended(self, life: Life) -> None:
        self._boards.remove(life)

    def handled(self, room: Actor, name: str, life: Life) -> None:
        if not self.observer.has_not_crashed(life.node):
            return
        instances = self._rooms.setdefault(name, [])
        if room not in instances:
            instances.append(room)
            self.figures["rooms started"] += 1
        if instances[-1] is not room:
            self.fail(f"the room {name} handles a call after its successor", life.node)

    def at_rest(self) -> None:
        if len(self._boards) != 1:
            self.fail(f"{len(self._boards)} singletons run")

    def report(self) -> Mapping[str, float]:
        return self.figures


class Board(Actor):
    def __init__(self, invariant: OneInstanceWorks, life: Life) -> None:
        self.invariant = invariant
        self.life = life

    async def on_start(self) -> None:
        self.ctx.start_soon(self._work)

    async def _work(self) -> None:
        self.invariant.board_started(self.life)
        try:
            await trio.sleep_forever()
        finally:
            self.invariant.board_ended(self.life)


class Room(Actor):
    def __init__(self, invariant: OneInstanceWorks, life: Life) -> None:
        self.invariant = invariant
        self.life = life

    async def visit(self, name: str) -> None:
        self.invariant.handled(self, name, self.life)


async def keep_visiting(system: ClusteredActorSystem, name: str) -> None:
    while True:
        with suppress(AskError), trio.move_on_after(1):
            await system.proxy(Room, name).visit(name)
        await trio.sleep(0.5)


def restarts(bench: Bench) -> NodeProgram:
    """Setup of the simulated runs. Each node calls each room twice a second.

    Examples:
        >>> run_plan(restarts, SWARM.plan(seed=7))
    """
    bench.observer.add(OneCluster())
    bench.observer.add(SameCluster())
    invariant = bench.observer.add(OneInstanceWorks())
    bench.expected = (NodeDownedError,)
    has_store = bench.plan.seed % 2 == 1
    seeds = [(name, PORT) for name in bench.names]
    options: dict[str, Any] = {"store": MemoryStore()} if has_store else {"port": PORT, "seed_nodes": seeds}
    ports: dict[str, int] = {}

    async def node(env: SimulatedEnv, name: str) -> None:
        system = ClusteredActorSystem("house", name, node_id=name, insecure=True, env=env, **options)
        async with system, trio.open_nursery() as nursery:
            life = bench.observer.attach(name, system)
            port = system.self_node.port
            invariant.figures["restarts at the previous free port"] += has_store and ports.get(name) == port
            ports[name] = port

            system.spawn(Behaviors.singleton(Behaviors.of(Board, invariant, life)))
            system.spawn(Behaviors.sharded(Behaviors.of(Room, invariant, life), num_shards=8))
            for room in ROOMS:
                nursery.start_soon(keep_visiting, system, room)
            await bench.told_to_leave(name)
            nursery.cancel_scope.cancel()

    return node
