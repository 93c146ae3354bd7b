"""Setup for singletons, leases and projections, under faults of the nodes, the network and the store.

    python -m tests.sim.swarm --program tests.sim.projections:projections --swarm tests.sim.projections:SWARM

Each node spawns a plain singleton, a singleton with a lease that stores events, and a projection of these events.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import Final

import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, Settings
from casty_trio._actors.behaviors.projection import PersistedEvent
from casty_trio.leases import Lease
from casty_trio.settings import SingletonSettings
from casty_trio.testing import SimulatedEnv
from casty_trio.testing._simulation import NodeProgram
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.helpers.fault_plans.runner import Bench
from tests.sim import stored_members
from tests.sim.accounts import PORT
from tests.sim.memberships import system_of
from tests.sim.singletons import SingletonTraffic
from tests.sim.store_server import Caller, StoreConnection, StoreServer

SWARM: Final = replace(stored_members.SWARM, nodes=(3, 3), length=(25.0, 30.0), calm=20.0, max_duration=15.0)

TTL: Final = 6.0
"""Seconds until the lease expires. Many faults last longer."""

SETTINGS: Final = Settings(singletons=SingletonSettings(lease_interval=1.0, lease_timeout=1.0, lease_lost_after=4.0))

CATCH_UP: Final = 40.0
"""Seconds that the projection has for the last event. Its restarts wait for up to half a minute."""


@dataclass(frozen=True)
class Entry:
    """The message of the singleton with the lease, and the event that it stores."""

    is_last: bool = False


class OnlyHolderRuns(Invariant):
    """The singleton handles messages only on the node that holds the lease. Unlike `OneSingleton`, it excuses no pause."""

    name = "S8 lease"

    def __init__(self) -> None:
        self._holder = ""
        self._node = ""
        self._until = -inf
        self._grants = 0

    def acquire(self, node: str, holder: str) -> bool:
        if holder != self._holder and trio.current_time() < self._until:
            return False
        self._grants += holder != self._holder
        self._holder = holder
        self._node = node
        self._until = trio.current_time() + TTL
        return True

    def release(self, holder: str) -> None:
        if holder == self._holder:
            self._until = -inf

    def handled(self, node: str) -> None:
        if self.observer.has_not_crashed(node) and (node != self._node or trio.current_time() >= self._until):
            self.fail("the singleton handles a message without the lease", node)

    def report(self) -> Mapping[str, float]:
        return {"leases granted": self._grants}


class StoredLease(Lease):
    """The lease of one node. Its calls suffer the faults of the store."""

    def __init__(self, server: StoreServer, record: OnlyHolderRuns, life: Life) -> None:
        self.ttl = TTL
        self._server = server
        self._record = record
        self._caller = Caller(life.node, life.uid, system_of(life))

    async def acquire(self, holder: str) -> bool:
        return await self._server.call(self._caller, lambda _: self._record.acquire(self._caller.node, holder))

    async def release(self, holder: str) -> None:
        await self._server.call(self._caller, lambda _: self._record.release(holder))


class AllProjected(Invariant):
    """The projection gets each stored event, for the first time in the order of the commits.

    Attributes:
        writers: the ref of the singleton that stores the events, by node.
    """

    name = "D12 no gaps"

    def __init__(self, server: StoreServer) -> None:
        self.writers: dict[str, ActorRef[Entry]] = {}
        self._server = server
        self._positions: dict[int, None] = {}
        self._repeated = 0
        self._has_last = trio.Event()

    def handle(self, stored: PersistedEvent[Entry]) -> None:
        self._repeated += stored.position in self._positions
        self._positions[stored.position] = None
        if stored.event.is_last:
            self._has_last.set()

    async def at_rest(self) -> None:
        self.writers[self.observer.nodes.names[0]].tell(Entry(is_last=True))
        with trio.move_on_after(CATCH_UP):
            await self._has_last.wait()
        stored = [position for (position,) in self._server.select("SELECT position FROM casty_event ORDER BY position")]
        if not self._has_last.is_set():
            self.fail("the event after the last fault has not reached the projection")
        elif list(self._positions) != stored:
            self.fail(f"the projection has got the positions {list(self._positions)}, and the store has {stored}")

    def report(self) -> Mapping[str, float]:
        return {"events projected": len(self._positions), "events repeated": self._repeated}


def writer(on_handled: Callable[[], None]) -> Behavior[Entry]:
    """An actor that stores each message as an event."""

    def on_command(ctx: ActorContext[Entry], count: int, entry: Entry) -> Behavior[Entry]:
        on_handled()
        return Behaviors.persisted([entry])

    def on_event(count: int, entry: Entry) -> int:
        return count + 1

    return Behaviors.event_sourced(initial_state=0, on_command=on_command, on_event=on_event, entity_id="writer")


def projections(bench: Bench) -> NodeProgram:
    """Setup of the simulated runs."""
    server = StoreServer(bench)
    traffic = SingletonTraffic(bench, rate=0.3)
    record = bench.observer.add(OnlyHolderRuns())
    projected = bench.observer.add(AllProjected(server))
    link = bench.plan.knobs.link()

    async def write(name: str) -> None:
        rng = bench.sim.rng(f"entries of {name}")
        while bench.observer.healed_at == inf:
            projected.writers[name].tell(Entry())
            await trio.sleep(rng.expovariate(0.5))

    async def node(env: SimulatedEnv, name: str) -> None:
        store = StoreConnection(server, name)
        system = server.systems[name] = ClusteredActorSystem(
            "ledger",
            name,
            PORT,
            name,
            env=env,
            store=store,
            settings=replace(SETTINGS, link=link),
            insecure=True,
        )
        async with system:
            life = bench.observer.attach(name, system)
            singleton = Behaviors.singleton(writer(lambda: record.handled(name)), lease=StoredLease(server, record, life))
            projected.writers[name] = system.spawn(singleton, "writer")
            system.spawn(Behaviors.projection(projected.handle, Entry), "entries")
            async with traffic.on(system, life), trio.open_nursery() as nursery:
                nursery.start_soon(write, name)
                await bench.told_to_leave(name)
                nursery.cancel_scope.cancel()

    return node
