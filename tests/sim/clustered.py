"""Standard setup of simulated clusters: nodes that find each other by seed addresses, with every load and invariant."""

from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from itertools import combinations, product
from typing import Any

import trio

from casty_trio import ClusteredActorSystem
from casty_trio.errors import NodeDownedError
from casty_trio.events import (
    ClusterState,
    Event,
    MemberDowned,
    MemberExited,
    MemberLeft,
    MemberRemoved,
    MemberStatus,
    UnreachableMember,
)
from casty_trio.testing import Network, SimulatedEnv
from casty_trio.testing._simulation import NodeProgram
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.helpers.fault_plans.runner import Bench
from tests.helpers.internals import is_downed, member_of, membership_statistics, observations_of, refuses_connections
from tests.sim.entities import EntityTraffic, Item, Tally
from tests.sim.hand_offs import HandOffs, first_fault
from tests.sim.memberships import Convergence, MembershipInvariant, ObservedView, Suspicions, system_of
from tests.sim.open_work import JobTraffic
from tests.sim.services import Listings, Subscriptions
from tests.sim.singletons import SingletonTraffic
from tests.sim.traffic import MESSAGES, Traffic

__all__ = [
    "EachObservedView",
    "GossipRate",
    "MemberSuspicions",
    "NoWrongDowning",
    "OneSurvivingSide",
    "clustered",
    "clustered_with_crashes",
    "views_of",
]


PORT = 25_520

CONVERGED_WITHIN = 45.0
"""Seconds after the last fault within which all nodes agree, including restarted ones."""

WAKING = 5.0
"""Seconds after a pause during which a node may not know yet that it was removed."""


class MemberSuspicions(Suspicions):
    """As `Suspicions`, but checks which members a node reports as unreachable."""

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, UnreachableMember) and (life.runtime.uid, event.member.uid) in observations_of(system_of(life)):
            suspected = self.observer.living_as(event.member.uid)
            if suspected is not None and not refuses_connections(system_of(suspected)):  # else it has nearly ended
                self.suspected(life.node, suspected.node)


class EachObservedView(MembershipInvariant):
    """As `MembershipInvariant`, but checks every change of a view, and not only the view at the end of each second."""

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, ClusterState):
            self.check_view(life, _view(system_of(life)))


class NoWrongDowning(Invariant):
    """No healthy member is declared down: a member that is not leaving, runs without a pause, and is connected to most
    members.

    Leaving members have no vote. The declaration of a node that was itself isolated a moment ago does not count, because
    it may be outdated. An end of a broken link may go down (C13).

    Parameters:
        memory: the seconds for which these conditions must have held: at least as long as it takes to withdraw a
            suspicion.
    """

    name = "C5 no wrong downing"

    def __init__(self, memory: float = 6.0) -> None:
        self._memory = memory
        self._leaving: set[int] = set()

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, (MemberLeft, MemberExited)):
            self._leaving.add(event.member.uid)
        elif isinstance(event, MemberDowned) and event.member.uid not in self._leaving and not self._is_down(life):
            self._leaving.add(event.member.uid)
            downed = self.observer.living_as(event.member.uid)
            if downed is None or self._has_broken_link(life, event.member.uid):
                return
            if self._reaches_most(downed) and self._reaches_most(life):
                self.fail(
                    f"it learns that {downed.node}, uid {downed.runtime.uid}, is down, which is connected to most members",
                    life.node,
                )

    def _has_broken_link(self, life: Life, uid: int) -> bool:
        """Whether a member has reported a running one as disconnected, and the network was really disturbed between them."""
        view = member_of(system_of(life)).gossip.view
        end = self.observer.living_as(uid)
        if view is None or end is None:
            return False
        return any(
            self.observer.living_as(other) and not self._reaches(end, other) for other in view.observation(uid).disconnected
        )

    def _is_down(self, life: Life) -> bool:
        return system_of(life).self_node.status >= MemberStatus.DOWN

    def _reaches_most(self, life: Life) -> bool:
        members = system_of(life).members
        return 2 * sum(m.status == MemberStatus.UP and self._reaches(life, m.uid) for m in members) > len(members)

    def _reaches(self, life: Life, uid: int) -> bool:
        other = self.observer.living_as(uid)
        return other is not None and self.observer.undisturbed(life.node, other.node) > self._memory


class GossipRate(Invariant):
    """Nodes that agree send few membership messages.

    Parameters:
        max_rate: the maximum number of messages per second to each other node, on average.

    Attributes:
        peak: the highest rate so far.
    """

    name = "C1 gossip rate"

    def __init__(self, max_rate: float = 300.0) -> None:
        self.peak: float = 0.0
        self._max_rate = max_rate
        self._before: dict[int, tuple[float, int]] = {}

    def poll(self) -> None:
        now, others = trio.current_time(), len(self.observer.nodes.names) - 1
        for life in self.observer.living():
            sent = membership_statistics(system_of(life)).messages
            then, before = self._before.get(life.uid, (life.since, 0))
            self._before[life.uid] = now, sent
            rate = (sent - before) / max(now - then, 1.0) / others
            self.peak = max(self.peak, rate)
            if rate > self._max_rate:
                self.fail(f"it has sent {rate:.0f} membership messages to each other node in a second", life.node)

    def report(self) -> Mapping[str, float]:
        return {"peak talk": self.peak}


def sides(network: Network, names: Iterable[str]) -> list[list[str]]:
    """The groups of hosts that are separated from each other in both directions."""

    def is_separated(one: str, other: str) -> bool:
        return network.conditions(one, other).stalled and network.conditions(other, one).stalled

    groups: list[list[str]] = []
    for name in names:
        reachable = [group for group in groups if not all(is_separated(name, each) for each in group)]
        groups = [group for group in groups if group not in reachable]
        groups.append([each for group in reachable for each in group] + [name])
    return groups


class OneSurvivingSide(Invariant):
    """Of two separated sides of a cluster, at most one survives. A member that is removed without leaving has ended before,
    or is paused, so its actors can start elsewhere.

    Parameters:
        apart: the maximum seconds for which both sides may run: the time to notice the silence, and to decide.

    Attributes:
        longest: the longest time in seconds for which both sides ran.
    """

    name = "C6 one side"

    def __init__(self, apart: float = 15.0) -> None:
        self.longest: float = 0.0
        self._apart = apart
        self._downed: set[int] = set()
        self._separated_since: dict[frozenset[str], float] = {}

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, MemberDowned):
            self._downed.add(event.member.uid)
        elif isinstance(event, MemberRemoved) and event.member.status == MemberStatus.DOWN:
            removed = self.observer.living_as(event.member.uid)
            if removed is not None and self.observer.has_not_crashed(life.node) and self._is_active(removed):
                self.fail(f"it has removed {removed.node}, uid {event.member.uid}, which still runs", life.node)

    def poll(self) -> None:
        now, nodes = trio.current_time(), self.observer.nodes
        split = list(combinations(sides(nodes.sim.network, nodes.names), 2))
        pairs = [frozenset(pair) for one, other in split for pair in product(one, other)]
        self._separated_since = {pair: self._separated_since.get(pair, now) for pair in pairs}
        for one, other in split:
            apart = now - max(self._separated_since[frozenset(pair)] for pair in product(one, other))
            for a, b in product(self._up(one), self._up(other)):
                steady = min(self.observer.undisturbed(life.node, life.node) for life in (a, b))
                if system_of(a).cluster_state.cluster == system_of(b).cluster_state.cluster:
                    self.longest = max(self.longest, min(apart, steady))
                    if self.longest > self._apart:
                        self.fail(f"it still runs, and so does {b.node}, and nothing has arrived for {apart:.1f} s", a.node)

    def _up(self, names: Iterable[str]) -> list[Life]:
        lives = [life for life in self.observer.living() if life.node in names]
        return [life for life in lives if system_of(life).self_node.status == MemberStatus.UP]

    def _is_active(self, life: Life) -> bool:
        awake = life.node in self.observer.nodes.awake
        just_woken = self.observer.undisturbed(life.node, life.node) < WAKING
        system = system_of(life)
        return (
            awake and not just_woken and not is_downed(system) and not member_of(system).is_unconfirmed()
        )  # an unconfirmed member suspends its actors

    def report(self) -> Mapping[str, float]:
        return {"members downed": len(self._downed), "peak apart": self.longest}


def views_of(bench: Bench) -> dict[str, ObservedView]:
    """The view of each running node."""
    return {life.node: _view(system_of(life)) for life in bench.observer.living()}


def agreed_views_of(bench: Bench) -> dict[str, object]:
    """As `views_of`, but without the nodes that do not know yet that all members have the same view."""
    views: dict[str, object] = {}
    for life in bench.observer.living():
        state = system_of(life).cluster_state
        if state.converged and state.members:
            views[life.node] = state.members
    return views


def _view(system: ClusteredActorSystem) -> ObservedView:
    state = system.cluster_state
    members = sorted((member.uid, str(member.status)) for member in state.members)
    suspected = sorted(uid for observer, uid in observations_of(system) if observer == system.self_node.uid)
    leader = state.leader.uid if state.leader is not None else 0
    unreachable = sorted(member.uid for member in state.unreachable)
    return ObservedView(tuple(members), leader, state.cluster, tuple(suspected), tuple(unreachable))


def clustered(bench: Bench, *, complete: bool = False, **more: Any) -> NodeProgram:
    """Nodes of one cluster, with the standard load. A node that is declared down ends, and is started again.

    Parameters:
        bench: the bench that runs them.
        complete: whether every item sent to an entity must be handled, and all work must finish. This holds only for
            plans without faults.
        more: further arguments of each node's `ClusteredActorSystem`.

    Examples:
        >>> run_plan(clustered, Plan(seed=7, nodes=3))
        >>> run_plan(partial(clustered, downing=KeepOldest()), Plan(seed=7, nodes=3))
    """
    traffic = Traffic(bench, port=PORT, tells=4.0, liveness=CONVERGED_WITHIN)
    entities = EntityTraffic(bench, rate=4.0 if complete else 2.0, complete=complete)
    singletons = SingletonTraffic(bench, rate=4.0 if complete else 1.0, start=entities.start, complete=complete)
    jobs = JobTraffic(bench) if complete else None
    observer = bench.observer
    observer.add(MemberSuspicions())
    observer.add(EachObservedView(lambda: views_of(bench), forming=first_fault(bench)))
    observer.add(NoWrongDowning())
    observer.add(GossipRate())
    observer.add(OneSurvivingSide())
    listings = observer.add(Listings())
    observer.add(Subscriptions())
    observer.add(Convergence(lambda: agreed_views_of(bench), CONVERGED_WITHIN))
    bench.expected = (NodeDownedError,)
    link = bench.plan.knobs.link(keep_alive=1.0, dead_after=6.0)
    seeds = [(name, PORT) for name in bench.names]

    async def node(env: SimulatedEnv, name: str) -> None:
        system = ClusteredActorSystem(
            "bench",
            name,
            PORT,
            name,
            seed_nodes=seeds,
            messages=(*MESSAGES, Item, Tally),
            settings=link,
            insecure=True,
            env=env,
            check_serialization=False,
            **more,
        )
        async with system, trio.open_nursery() as nursery:
            nursery.start_soon(listings.churn, system, bench.sim.rng(f"services of {name}"))
            nursery.start_soon(listings.run_client, env, name, seeds, system.name)
            with_jobs = jobs.on(system) if jobs is not None else nullcontext()
            async with traffic.on(system, name) as life, entities.on(system, life), singletons.on(system, life), with_jobs:
                await bench.told_to_leave(name)
            nursery.cancel_scope.cancel()

    return node


def clustered_with_crashes(bench: Bench, **more: Any) -> NodeProgram:
    """As `clustered`, for random plans: one to three nodes also crash in the middle of hand-offs.

    Examples:
        >>> run_plan(clustered_with_crashes, Swarm().plan(seed=7))
    """
    bench.observer.add(HandOffs(bench))
    return clustered(bench, **more)
