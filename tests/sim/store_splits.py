"""Setup for partitions of nodes with a store: nodes and a client call entities with methods, and use shared data.

    python -m tests.sim.swarm --program tests.sim.store_splits:store_splits --swarm tests.sim.store_splits:SWARM

Each plan has one split, and some usual faults before it. Most splits heal while the nodes decide. The others last
until one side has to serve all entities. The last host of a plan runs the client, which reaches all sides.
"""

import random
from collections import Counter
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from math import inf
from typing import Final

import trio

from casty_trio import ClusteredActorSystem, Entity, Passivation
from casty_trio._actors.asks.retries import was_not_handled
from casty_trio.errors import ActorFailedError, AskError, NotEnoughNodesError, NotJoinedError
from casty_trio.testing._simulation import NodeProgram
from tests.helpers.fault_plans import faults
from tests.helpers.fault_plans.faults import Partition, Step
from tests.helpers.fault_plans.observer import Invariant
from tests.helpers.fault_plans.plan import Plan, Swarm
from tests.helpers.fault_plans.runner import Bench
from tests.sim.methods import Access, nodes_and_client
from tests.sim.store_server import StoreFault, StoreServer

__all__ = ["SWARM", "store_splits"]

SHOPS: Final = tuple("abcdef")
DEPOTS: Final = tuple("xyz")

SETTLED_AFTER: Final = 45.0
"""Seconds after a split in which one side has to take over, and the others have to report that they cannot join."""

CHECK_TIME: Final = 3.0


class MinorityKeepsStore(Partition):
    """Only the first side reaches the store, and it is the smaller one. The plan also has a `StoreFault` for the others."""


class OnlyStoreIsReached(Partition):
    """All nodes reach the store, and no side has a majority."""


class NewNodeKeepsStore(Partition):
    """Like `MinorityKeepsStore`, but that node restarts, so it founds a new cluster over members that still run."""


SPLITS: Final = (MinorityKeepsStore, OnlyStoreIsReached, NewNodeKeepsStore)


class SplitSwarm(Swarm):
    """Generates plans with one of the `SPLITS`."""

    def plan(self, seed: int) -> Plan:
        rng = random.Random(f"{seed}:split")
        hosts = rng.choice((4, 4, 4, 4, 4, 5, 6))
        usual = (faults.Kill, faults.Restart, faults.Leave, faults.Pause, faults.OneWay, faults.CutAtByte)
        plan = Swarm(usual, nodes=(hosts, hosts), length=(14.0, 14.0), pace=(2.0, 8.0), max_duration=3.0).plan(seed)
        steps = [replace(step, at=round(step.at - 6.0, 2)) for step in plan.steps]
        at = round(rng.uniform(11.0, 15.0), 2)
        seconds = SETTLED_AFTER + CHECK_TIME if rng.random() < 0.35 else round(rng.uniform(5.0, 26.0), 2)
        steps += split(SPLITS[seed % len(SPLITS)], rng.sample(plan.names[:-1], hosts - 1), at, seconds, rng)
        return replace(plan, steps=tuple(steps), length=at + seconds, calm=self.calm)


def split(kind: type[Partition], names: list[str], at: float, seconds: float, rng: random.Random) -> Iterator[Step]:
    """The faults of one split. The first names are the side that keeps the store."""
    size = 1 if kind is NewNodeKeepsStore else rng.randint(1, (len(names) - 1) // 2)
    if kind is OnlyStoreIsReached:
        yield kind(at, tuple(tuple(names[start : start + size]) for start in range(0, len(names), size)), seconds)
        return
    yield kind(at, (tuple(names[:size]), tuple(names[size:])), seconds)
    delay = rng.choice((0.0, 1.0, 2.0))  # in which the larger side confirms writes that the other one lacks
    yield StoreFault(at + delay, tuple(names[size:]), rng.choice(("fail", "hang", "fail")), seconds - delay)
    if kind is NewNodeKeepsStore:
        yield faults.Restart(at, names[0])


SWARM: Final = SplitSwarm(SPLITS, calm=1.0)


@dataclass
class Labels:
    items: list[int] = field(default_factory=list)


class Depot(Entity[Labels], num_shards=6, passivation=Passivation(idle=4.0)):
    async def add(self, label: int) -> None:
        self.state.items.append(label)

    async def labels(self) -> list[int]:
        return self.state.items


class Shop(Depot):
    async def sell(self, label: int) -> None:
        if label % 2:
            await self.ctx.entity(Depot, DEPOTS[label % len(DEPOTS)]).add(label)
        await trio.sleep((0.0, 0.0, 0.3, 0.0, 1.5)[label % 5])
        self.state.items.append(label)


class HealthyCalls(Invariant):
    """No method raises, so no call ends with `ActorFailedError`. Each call takes effect at most once."""

    name = "D6 calls of healthy entities"

    def __init__(self) -> None:
        self._outcomes: dict[int, AskError | None] = {}
        self._count = 0

    async def call(self, access: Access, host: str, shop: str, timeout: float | None = None) -> AskError | None:
        self._count = label = self._count + 1
        try:
            await access.entity(Shop, shop, call_timeout=timeout).sell(label)
        except AskError as error:
            self.observer.note(host, f"{label}: {error!r}")
            if isinstance(error, ActorFailedError):
                self.fail(f"the call {label} is reported as a bug: {error}", host)
            self._outcomes[label] = error
        else:
            self._outcomes[label] = None
        return self._outcomes[label]

    async def check_states(self, access: Access) -> None:
        outcomes = dict(self._outcomes)
        sold = Counter([label for shop in SHOPS for label in await access.entity(Shop, shop).labels()])
        taken = Counter([label for depot in DEPOTS for label in await access.entity(Depot, depot).labels()])
        if twice := [label for counts in (sold, taken) for label in counts if counts[label] > 1]:
            self.fail(f"the calls {twice} have taken effect twice")
        for label, error in outcomes.items():
            if error is None and (sold[label], taken[label]) != (1, label % 2):
                self.fail(f"the call {label} has returned, and is not stored")
            if error is not None and was_not_handled(error) and (sold[label] or taken[label]):
                self.fail(f"the call {label} has taken effect, and has ended with {error!r}")

    def report(self) -> Mapping[str, float]:
        return Counter("returned calls" if error is None else type(error).__name__ for error in self._outcomes.values())


class MajorityWrites(Invariant):
    """A read contains all items that were confirmed before it started, on whichever side and in whichever cluster."""

    name = "V3 majorities with a store"

    def __init__(self) -> None:
        self._confirmed: set[int] = set()
        self._figures = Counter[str]()

    async def write_and_read(self, system: ClusteredActorSystem, host: str) -> None:
        items = system.data.set("items", int)
        self._figures["majority writes"] = item = self._figures["majority writes"] + 1
        with suppress(NotEnoughNodesError):
            await items.add(item, write="majority", timeout=2.0)
            self._confirmed.add(item)
        expected = set(self._confirmed)
        with suppress(NotEnoughNodesError):
            if missing := expected - set(await items.read("majority", timeout=2.0)):
                self.fail(f"a majority read lacks the confirmed items {sorted(missing)}", host)
            self._figures["majority reads"] += 1

    def report(self) -> Mapping[str, float]:
        return {**self._figures, "confirmed writes": len(self._confirmed)}


class OneSideServes(Invariant):
    """Generates the load. Checks that one side serves all entities while a split lasts, and all nodes after it."""

    name = "C12 one side serves all entities"

    def __init__(self, bench: Bench) -> None:
        self._calls, self._writes = bench.observer.add(HealthyCalls()), bench.observer.add(MajorityWrites())
        self._rng = bench.sim.rng("calls")
        self._split = next(step for step in bench.plan.steps if isinstance(step, SPLITS))
        self._hosts: dict[str, Access] = {}
        self._names = bench.names
        self._figures = Counter[str]()

    @asynccontextmanager
    async def on(self, access: Access, host: str) -> AsyncGenerator[None]:
        """Generate load on a node or client while the block is active."""
        self._hosts[host] = access
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._call_regularly, access, host, nursery)
            if self._split.seconds > SETTLED_AFTER:
                nursery.start_soon(self._check_during_split, access, host)
            yield
            nursery.cancel_scope.cancel()

    async def _call_regularly(self, access: Access, host: str, nursery: trio.Nursery) -> None:
        while self.observer.healed_at == inf:
            nursery.start_soon(self._calls.call, access, host, self._rng.choice(SHOPS))
            if isinstance(access, ClusteredActorSystem) and self._rng.random() < 0.5:
                nursery.start_soon(self._writes.write_and_read, access, host)
            is_deciding = -2.0 < trio.current_time() - self._split.at < 22.0
            await trio.sleep(self._rng.expovariate(0.7 if is_deciding else 0.25))

    async def _check_during_split(self, access: Access, host: str) -> None:
        await trio.sleep_until(self._split.at + SETTLED_AFTER)
        if self.observer.healed_at < inf:  # the host has started after the split
            return
        side = self._serving_side()
        if host not in side and not isinstance(self._split, OnlyStoreIsReached):
            return  # nodes without the store cannot know that they were removed, and a client may still use them
        if host in side or not isinstance(access, ClusteredActorSystem):
            self._figures["hosts that are served in a split"] += 1
            await self._call_all(access, host, CHECK_TIME - 0.5)
        else:
            self._figures["nodes that refuse in a split"] += 1
            if not isinstance(error := await self._calls.call(access, host, SHOPS[0], timeout=0.1), NotJoinedError):
                self.fail(f"a call outside of the side {side} has ended with {error!r}", host)

    def _serving_side(self) -> tuple[str, ...]:
        """The only side that reaches the store and has members."""
        with_store = self._split.sides if isinstance(self._split, OnlyStoreIsReached) else self._split.sides[:1]
        systems = {name: each for name, each in self._hosts.items() if isinstance(each, ClusteredActorSystem)}
        sides = [side for side in with_store if any(systems[name].members for name in side if name in systems)]
        if len(sides) != 1:
            self.fail(f"the sides {sides} have members")
        return sides[0]

    async def _call_all(self, access: Access, host: str, timeout: float) -> None:
        async def read(cls: type[Depot], entity_id: str) -> None:
            try:
                await access.entity(cls, entity_id, call_timeout=timeout).labels()
            except AskError as error:
                self.fail(f"{cls.__name__}/{entity_id} is not served: {error!r}", host)

        async with trio.open_nursery() as nursery:
            for cls, ids in ((Shop, SHOPS), (Depot, DEPOTS)):
                for entity_id in ids:
                    nursery.start_soon(read, cls, entity_id)

    async def at_rest(self) -> None:
        *nodes, client = self._names
        with trio.move_on_after(40.0):
            while not self._have_joined(nodes):  # noqa: ASYNC110 - no single event covers several systems
                await trio.sleep(0.5)
        if not self._have_joined(nodes):
            self.fail("the nodes have not formed one cluster again")
        for host in self._names:
            await self._call_all(self._hosts[host], host, 30.0)
        await self._calls.check_states(self._hosts[client])

    def _have_joined(self, nodes: list[str]) -> bool:
        systems = [each for each in self._hosts.values() if isinstance(each, ClusteredActorSystem)]
        uids = {system.self_node.uid for system in systems}
        are_ready = all(each.health == "ready" and {member.uid for member in each.members} == uids for each in systems)
        return len(systems) == len(nodes) and are_ready

    def report(self) -> Mapping[str, float]:
        return self._figures


def store_splits(bench: Bench) -> NodeProgram:
    """Setup of the simulated runs. The plan needs one of the `SPLITS`.

    Examples:
        >>> run_plan(store_splits, SWARM.plan(seed=7))
    """

    def serve(system: ClusteredActorSystem, host: str) -> None:
        system.serve(Shop)
        system.serve(Depot)

    return nodes_and_client(bench, StoreServer(bench), serve, bench.observer.add(OneSideServes(bench)).on)
