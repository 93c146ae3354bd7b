"""Setup for membership through the store: durable accounts on nodes that know only their store.

    python -m tests.sim.swarm --program tests.sim.stored_members:stored_members --swarm tests.sim.stored_members:SWARM

The plans have the usual faults. In addition, some or all nodes lose the store, most or all nodes crash together, and a node
is paused for more than a minute. The invariants read the tables after each change, so they depend on no check of a node.
"""

import random
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import pairwise
from math import inf
from typing import Final, NamedTuple

import trio

from casty_trio import ClusteredActorSystem
from casty_trio.events import MemberStatus
from casty_trio.testing import SimulatedEnv
from casty_trio.testing._simulation import NodeProgram
from tests.helpers.fault_plans.faults import Crash, Kill, LongPause, Step
from tests.helpers.fault_plans.observer import Invariant
from tests.helpers.fault_plans.plan import FORMING, Plan, Swarm
from tests.helpers.fault_plans.runner import Bench
from tests.sim.accounts import OWNERS, PORT, TYPE, AccountTraffic
from tests.sim.memberships import system_of
from tests.sim.store_server import TROUBLES, Caller, StoreConnection, StoreFault, StoreServer

__all__ = ["SWARM", "stored_members"]

STILL_FOR: Final = 6
"""The number of a node's increments during which another counter has to stay the same."""

WAITS_FOR: Final = 8
"""The number of a node's increments for which it has to leave the decision to a majority."""

MAX_GAP: Final = 3.0
"""Seconds between two increments after which the second one is certainly late."""


@dataclass(frozen=True)
class StoreSwarm(Swarm):
    """Adds faults of the store, crashes of many nodes and very long pauses to the plans."""

    def plan(self, seed: int) -> Plan:
        plan, rng = super().plan(seed), random.Random(f"{seed}:store faults")
        steps: list[Step] = [self._store_fault(rng, plan) for _ in range(rng.choice((0, 1, 2, 3, 5)))]
        if rng.random() < 0.4:
            steps += self._crashes(rng, plan)
        if rng.random() < 0.1:
            pause = LongPause(_time(rng, plan), rng.choice(plan.names), rng.randint(61, 70), rng.choice((0.0, 10.0)))
            steps.append(pause)
            plan = replace(plan, length=pause.at + pause.seconds + pause.offline + 2.0)
        return replace(plan, steps=tuple(sorted((*plan.steps, *steps), key=lambda step: step.at)))

    def _store_fault(self, rng: random.Random, plan: Plan) -> StoreFault:
        callers = rng.sample(plan.names, rng.choice((1, 1, rng.randint(1, plan.nodes), plan.nodes)))
        seconds, share = round(rng.uniform(0.5, self.max_duration), 2), rng.choice((1.0, 1.0, 0.7, 0.2))
        return StoreFault(_time(rng, plan), tuple(sorted(callers)), rng.choice(TROUBLES), seconds, share)

    def _crashes(self, rng: random.Random, plan: Plan) -> Iterator[Step]:
        """Most or all nodes crash, together or one by one. They start again together, or at different times."""
        at, gap, back = _time(rng, plan), rng.choice((0.0, 0.0, 2.0)), rng.choice((None, 1.0, 10.0))
        for name in rng.sample(plan.names, rng.randint(plan.nodes // 2 + 1, plan.nodes)):
            yield rng.choice((Crash, Kill))(at, name, back or round(rng.uniform(0.1, self.max_duration), 2))
            at = min(at + gap, plan.length)


def _time(rng: random.Random, plan: Plan) -> float:
    """The start of a fault. Some start while the cluster forms."""
    return round(rng.uniform(0.0 if rng.random() < 0.15 else FORMING, plan.length - 10.0), 2)


SWARM: Final = StoreSwarm(nodes=(3, 5), length=(40.0, 55.0), calm=30.0, pace=(3.0, 10.0), max_duration=25.0)


class Row(NamedTuple):
    """The row of a node in the table of members."""

    joined: int
    counter: int


def read_rows(server: StoreServer) -> dict[int, Row]:
    """The table of members, by uid."""
    return {uid: Row(*row) for uid, *row in server.select("SELECT uid, joined, counter FROM casty_member")}


class OneClusterCommits(Invariant):
    """Only members of the cluster that was founded last change accounts, and they do not form two groups."""

    name = "C11 one store, one cluster"

    def __init__(self, server: StoreServer) -> None:
        self._server = server
        self._commits: set[tuple[int, ...]] = set()
        self._writers: dict[int, ClusteredActorSystem] = {}
        self._clusters: set[int] = set()

    def on_store_changed(self, caller: Caller) -> None:
        query = f"SELECT id, last_commit, cluster FROM casty_entity WHERE kind = '{TYPE}' AND last_commit <> 0"
        found = self._server.select(query)
        clusters = {cluster for owner, commit, cluster in found if (owner, commit) not in self._commits}
        self._commits = {row[:2] for row in found}
        if not clusters:
            return
        rows, [(founded,)] = read_rows(self._server), self._server.select("SELECT id FROM casty_cluster")
        if caller.uid not in rows:
            self.fail("a node without a row has committed", caller.node)
        if clusters != {founded}:
            self.fail(f"the cluster {clusters} has committed, and the store has the cluster {founded}", caller.node)
        self._clusters |= clusters
        self._writers = {uid: system for uid, system in {**self._writers, caller.uid: caller.system}.items() if uid in rows}
        self._check_groups(caller)

    def _check_groups(self, caller: Caller) -> None:
        own = _group_of(caller.uid, caller.system)
        for uid, system in self._writers.items():
            other = _group_of(uid, system) if self.observer.living_as(uid) else set()
            if own and other and own.isdisjoint(other):
                self.fail(f"the members {sorted(own)} and the members {sorted(other)} both commit", caller.node)

    def report(self) -> Mapping[str, float]:
        return {"clusters": len(self._clusters)}


def _group_of(uid: int, system: ClusteredActorSystem) -> set[int]:
    """The members in the view of a node; empty unless it is up with this uid."""
    is_up = any(member.uid == uid and member.status == MemberStatus.UP for member in system.members)
    return {member.uid for member in system.members} if is_up else set()


class JustifiedMarks(Invariant):
    """A node marks a member only if it has a row itself, and has a majority, has waited for one, or saw a still counter."""

    name = "C12 the store decides who is down"

    def __init__(self, server: StoreServer) -> None:
        self._server = server
        self._rows: dict[int, Row] = {}
        self._increments: dict[int, deque[float]] = {}  # by uid: the times of the last ones
        self._misses_since: dict[int, float] = {}  # by uid: the first change with an unreachable member in the view
        self._marked: set[int] = set()
        self._marks: Counter[str] = Counter()

    def on_store_changed(self, caller: Caller) -> None:
        before, self._rows = self._rows, read_rows(self._server)
        for uid, row in self._rows.items():
            if uid in before and row.counter != before[uid].counter:
                self._increments.setdefault(uid, deque(maxlen=WAITS_FOR + 3)).append(trio.current_time())
        if caller.system.cluster_state.unreachable:
            self._misses_since.setdefault(caller.uid, trio.current_time())
        else:
            self._misses_since.pop(caller.uid, None)
        members = {uid: row.joined for uid, row in before.items() if row.joined}
        removed = [uid for uid in sorted(before.keys() - self._rows.keys()) if uid != caller.uid]
        has_no_say = caller.uid in self._marked or (caller.uid not in before and members)  # it may found the first cluster
        if has_no_say and any(map(self._wants_to_stay, removed)):
            self.fail(f"a node without a row has marked {removed}", caller.node)
        if returned := self._marked & self._rows.keys():
            self.fail(f"the marked members {sorted(returned)} have rows again", caller.node)
        for uid in filter(members.__contains__, removed):
            self.observer.note(caller.node, f"marks {uid}")
            self._marked.add(uid)
            if self._wants_to_stay(uid):
                self._check_mark(caller, uid, members)

    def _wants_to_stay(self, uid: int) -> bool:
        """Whether a member does not leave, and its node has neither started nor joined again."""
        names = [name for name, system in self._server.systems.items() if system._runtime.uid == uid]
        return bool(names) and not self.observer.nodes.is_leaving(names[0])

    def _check_mark(self, caller: Caller, victim: int, members: dict[int, int]) -> None:
        side = members.keys() & self._rows.keys() if caller.uid in members else set()
        oldest = min(members, key=members.__getitem__)
        if self._has_stood_still(victim, caller.uid):
            self._marks["marks of members whose counter stood still"] += 1
        elif 2 * len(side) + (oldest in side) > len(members):
            self._marks["marks by a majority"] += 1
        elif self._has_waited(caller.uid):
            self._marks["marks after waiting for a majority"] += 1
        elif self._is_displaced(victim, caller):
            self._marks["known issue: the late join of a dead process displaces its successor"] += 1
        else:
            self.fail(
                f"{len(side)} of {len(members)} members have marked {victim}, whose counter has not stood still", caller.node
            )

    def _is_displaced(self, victim: int, caller: Caller) -> bool:
        """Whether the caller sees another process joining at the address of the victim. That one must have ended."""
        [host] = [name for name, system in self._server.systems.items() if system._runtime.uid == victim]
        joining = (each for each in caller.system.members if each.status < MemberStatus.UP)
        return any(each.host == host and each.uid != victim for each in joining)

    def _has_waited(self, watcher: int) -> bool:
        """Whether the watcher has made enough increments in a row while it has missed a member."""
        started = self._misses_since.get(watcher, inf)
        return _count_in_a_row([at for at in self._increments.get(watcher, ()) if at >= started]) >= WAITS_FOR

    def _has_stood_still(self, victim: int, watcher: int) -> bool:
        """Whether the watcher has made enough increments in a row since the last one of the victim."""
        moved_at = max(self._increments.get(victim, ()), default=-inf)
        return _count_in_a_row([at for at in self._increments.get(watcher, ()) if at >= moved_at]) >= STILL_FOR

    def report(self) -> Mapping[str, float]:
        return self._marks


def _count_in_a_row(increments: list[float]) -> int:
    """The largest number of increments without a late one between them."""
    in_time = "".join("+" if later - at <= MAX_GAP else "-" for at, later in pairwise(increments))
    return min(len(increments), 1 + max(map(len, in_time.split("-"))))


class AllIsWell(Invariant):
    """Some seconds after the last fault, the table and all views contain exactly the running nodes, and each has shards.

    Attributes:
        traffic: lets each node ask each account in the end. `DurableChanges` checks the replies.
    """

    name = "C11 all is well again"
    traffic: AccountTraffic

    def __init__(self, server: StoreServer) -> None:
        self._server = server
        self._unwell_at = 0.0
        self._is_over = False

    def poll(self) -> None:
        if self.observer.healed_at < inf and not self._is_over and next(self._problems(), None):
            self._unwell_at = trio.current_time()

    async def at_rest(self) -> None:
        self._is_over = True
        for problem in self._problems():
            self.fail(problem)
        async with trio.open_nursery() as nursery:
            for life in self.observer.living():
                for owner in OWNERS:
                    nursery.start_soon(self.traffic.deposit, life, owner)

    def finish(self) -> None:
        if rows := read_rows(self._server):
            self.fail(f"all nodes have left, and the table has the rows {rows}")

    def _problems(self) -> Iterator[str]:
        systems = {life.node: system_of(life) for life in self.observer.living()}
        uids, rows = {system.self_node.uid for system in systems.values()}, read_rows(self._server)
        if missing := set(self.observer.nodes.names) - systems.keys():
            yield f"{sorted(missing)} have not started"
        if rows.keys() != uids or not all(row.joined for row in rows.values()):
            yield f"the table has the rows {rows}, and the nodes have the uids {sorted(uids)}"
        for name, system in systems.items():
            state = system.cluster_state
            if {(each.uid, each.status) for each in state.members} != {(uid, MemberStatus.UP) for uid in uids}:
                yield f"the members of {name} are {[f'{each.node_id} {each.status.name}' for each in state.members]}"
            if [(state.cluster,)] != self._server.select("SELECT id FROM casty_cluster"):
                yield f"{name} belongs to another cluster than the table"
            if not system.report().type(TYPE).shards:
                yield f"{name} has no shards"

    def report(self) -> Mapping[str, float]:
        return {"convergence": max(0.0, self._unwell_at + 1.0 - self.observer.healed_at)}


def stored_members(bench: Bench, *, rate: float = 0.3) -> NodeProgram:
    """Setup of the simulated runs. Each node asks and tells ``rate`` deposits per second.

    Examples:
        >>> run_plan(stored_members, SWARM.plan(seed=7))
    """
    server, observer = StoreServer(bench), bench.observer
    commits, marks = observer.add(OneClusterCommits(server)), observer.add(JustifiedMarks(server))
    well = observer.add(AllIsWell(server))
    traffic = well.traffic = AccountTraffic(bench, server, rate, tells=True)
    link = bench.plan.knobs.link()

    def judge(caller: Caller) -> None:
        commits.on_store_changed(caller)
        marks.on_store_changed(caller)

    async def node(env: SimulatedEnv, name: str) -> None:
        store = StoreConnection(server, name)
        system = server.systems[name] = ClusteredActorSystem(
            "bank", name, PORT, name, env=env, store=store, settings=link, insecure=True
        )
        async with system, traffic.on(system, observer.attach(name, system)):
            await bench.told_to_leave(name)

    server.on_change = judge
    return node
