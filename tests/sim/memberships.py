"""Invariants of the membership: all nodes agree on the members, and no healthy node is suspected or removed."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import combinations, permutations
from math import inf
from typing import Any

import trio

from casty_trio._base.interfaces.events import Event, NodeGone
from casty_trio._base.interfaces.member import MemberStatus
from casty_trio._node.system import ClusteredActorSystem
from tests.helpers.fault_plans.nodes import Change
from tests.helpers.fault_plans.observer import Invariant, Life

__all__ = ["Convergence", "MembershipInvariant", "ObservedView", "Suspicions", "Views", "system_of"]


@dataclass(frozen=True, slots=True)
class ObservedView:
    """The cluster as one node sees it.

    Parameters:
        members: the uids of all members with their statuses as text (``up``, ``joining``, ``down`` and so on), sorted.
        leader: the uid of the leader, or 0.
        cluster: the number of the cluster, or 0 while the node is in none.
        suspects: the uids of the members that the node itself suspects.
        unreachable: the uids of the members that any node suspects.
    """

    members: tuple[tuple[int, str], ...]
    leader: int = 0
    cluster: int = 0
    suspects: tuple[int, ...] = ()
    unreachable: tuple[int, ...] = ()


ORDER = tuple(str(status) for status in MemberStatus)
"""Statuses as text, in the order in which a member passes them."""

Views = Callable[[], Mapping[str, ObservedView]]
"""Returns the view of each running node by its name."""


class Convergence(Invariant):
    """Some time after the last fault, all nodes have the same view.

    Parameters:
        views: returns the view of each running node by its name. Equal views have converged.
        within: the maximum seconds after the last fault.

    Attributes:
        worst: the seconds that it took, or infinity if the views have not converged or differ again.
    """

    name = "I8 convergence"

    def __init__(self, views: Callable[[], Mapping[str, object]], within: float) -> None:
        self.worst: float = inf
        self._views = views
        self._within = within
        self._over = False

    def poll(self) -> None:
        observer = self.observer
        if observer.healed_at == inf or self._over:
            return
        seconds = trio.current_time() - observer.healed_at
        views = dict(self._views())
        first, *others = views.values() or [None]
        if set(views) >= set(observer.nodes.names) and all(view == first for view in others):
            self.worst = min(self.worst, seconds)
            return
        self.worst = inf
        if seconds > self._within:
            self._fail_for_views(seconds)

    def at_rest(self) -> None:
        self.poll()
        self._over = True  # the views of leaving nodes differ
        if self.worst == inf:
            self._fail_for_views(trio.current_time() - self.observer.healed_at)

    def _fail_for_views(self, seconds: float) -> None:
        self.fail(f"{seconds:.0f} s after the last fault the nodes see: {dict(sorted(self._views().items()))}")

    def report(self) -> Mapping[str, float]:
        return {"convergence": self.worst}


class Suspicions(Invariant):
    """No node suspects another one while both run without a pause and are connected. A node that resumes after a pause
    suspects no node for a while, even if there was a fault before.

    Parameters:
        memory: the seconds after a fault for which it may be the cause: at least as long as it takes to suspect a node,
            and to withdraw the suspicion.
        waking: the seconds for which a node suspects no other after a pause that was longer than this.

    Attributes:
        count: the number of suspicions.
    """

    name = "I9 accuracy"

    def __init__(self, memory: float = 20.0, waking: float = 2.0) -> None:
        self.count: int = 0
        self._memory = memory
        self._waking = waking
        self._paused: dict[str, float] = {}  # time of the pause
        self._resumed: dict[str, float] = {}

    def on_change(self, node: str, change: Change) -> None:
        now = trio.current_time()
        if change == "paused":
            self._paused[node] = now
        elif change == "resumed" and now - self._paused[node] > self._waking:
            self._resumed[node] = now
        elif change == "started":
            self._resumed.pop(node, None)

    def suspected(self, by: str, whom: str, why: str = "") -> None:
        """A node suspects another one. Scenarios call this at the moment at which it happens."""
        if not self.observer.has_not_crashed(by):
            return
        self.count += 1
        because = f": {why}" if why else ""
        undisturbed = self.observer.undisturbed(by, whom)
        if undisturbed > self._memory:
            self.fail(f"it suspects {whom}, and they were connected for {undisturbed:.1f} s{because}", by)
        resumed = trio.current_time() - self._resumed.get(by, -inf)
        if resumed < self._waking:
            self.fail(f"it suspects {whom}, and was itself paused until {resumed:.1f} s ago{because}", by)

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, NodeGone):
            target = self.observer.living_as(event.uid)
            if target is not None:
                self.suspected(life.node, target.node, event.reason)

    def report(self) -> Mapping[str, float]:
        return {"suspicions": self.count}


class MembershipInvariant(Invariant):
    """The views of all nodes are consistent:

    - No member is up, or the leader, before there is a cluster.
    - Nodes that start without faults found only one cluster.
    - The status of a member only rises.
    - A node that learns that it is unreachable refutes it.
    - A removed member is removed for all nodes, and never returns.
    - Connected nodes have one leader.
    - In the end, exactly the running nodes are up.

    Parameters:
        views: returns the view of each running node.
        settle: the seconds for which two connected nodes may disagree about the leader or a removed member.
        forming: the seconds at the start during which there are no faults.
    """

    name = "C2, C4, C5 members"

    def __init__(self, views: Views, settle: float = 15.0, forming: float = 0.0) -> None:
        self._views = views
        self._settle = settle
        self._forming = forming
        self._founded: set[int] = set()
        self._statuses: dict[tuple[int, int], dict[int, int]] = {}  # by the uid of the observing node, and its cluster
        self._seen: dict[tuple[int, int], set[int]] = {}  # by the same keys
        self._removed: dict[tuple[int, int], dict[int, float]] = {}  # with the time
        self._two_leaders: dict[tuple[int, int], float] = {}

    def check_view(self, life: Life, view: ObservedView) -> None:
        """Check the view of a node. Scenarios may call this after each change; otherwise, `poll` calls it."""
        self._check_cluster(life.node, view)
        self._check_founded(life.node, view)
        self._check_statuses(life, view)
        self._check_refuted(life, view)
        self._check_removed(life, view)

    def poll(self) -> None:
        views = self._views()
        for node, view in sorted(views.items()):
            life = self.observer.life_of(node)
            if life is not None:
                self.check_view(life, view)
        self._check_leaders(views)
        self._check_gone(views)

    def at_rest(self) -> None:
        self.poll()
        living = sorted(life.runtime.uid for life in self.observer.living())
        for node, view in sorted(self._views().items()):
            up = sorted(uid for uid, status in view.members if status == "up")
            if up != living:
                self.fail(f"it sees {up} up, and {living} run", node)
                return

    def _check_cluster(self, node: str, view: ObservedView) -> None:
        if not view.cluster and (view.leader or any(status != "joining" for _, status in view.members)):
            self.fail(f"it is in no cluster, and sees {view}", node)

    def _check_founded(self, node: str, view: ObservedView) -> None:
        if view.cluster and trio.current_time() < self._forming:
            self._founded.add(view.cluster)
            if len(self._founded) > 1:
                self.fail(f"it is in cluster {view.cluster}, and another one was founded without faults", node)

    def _check_statuses(self, life: Life, view: ObservedView) -> None:
        known = self._statuses.setdefault((life.uid, view.cluster), {})
        for uid, status in view.members:
            rank = ORDER.index(status) if status in ORDER else -1
            before = known.setdefault(uid, rank)
            if rank < before:
                self.fail(f"it sees {uid} {status}, and has seen it {ORDER[before]}", life.node)
            known[uid] = rank

    def _check_refuted(self, life: Life, view: ObservedView) -> None:
        if life.runtime.uid in view.unreachable and (life.runtime.uid, "down") not in view.members:
            self.fail("it does not refute that it is unreachable", life.node)

    def _check_removed(self, life: Life, view: ObservedView) -> None:
        """A node has removed a member if it has seen it, and no longer does. The member may still be in another cluster."""
        now = {uid for uid, status in view.members if status != "removed"}
        removed = self._removed.setdefault((life.uid, view.cluster), {})
        back = sorted(now & removed.keys())
        if back:
            self.fail(f"it had removed {back}, and sees {'them' if len(back) > 1 else 'it'} again", life.node)
        removed |= dict.fromkeys(self._seen.get((life.uid, view.cluster), set()) - now, trio.current_time())
        self._seen[life.uid, view.cluster] = now

    def _check_gone(self, views: Mapping[str, ObservedView]) -> None:
        """After a node has removed a member, the nodes that are connected to it soon remove the member too."""
        now, lives = trio.current_time(), [life for life in self.observer.living() if life.node in views]
        for one, other in permutations(lives, 2):
            undisturbed = self.observer.undisturbed(one.node, other.node)
            if undisturbed > self._settle and views[one.node].cluster == views[other.node].cluster:
                removed = self._removed.get((one.uid, views[one.node].cluster), {})
                remaining = [uid for uid, _ in views[other.node].members if now - removed.get(uid, inf) > self._settle]
                if remaining:
                    self.fail(f"it sees {remaining}, which {one.node} has removed, and they are connected", other.node)

    def _check_leaders(self, views: Mapping[str, ObservedView]) -> None:
        leaders = [
            life for life in self.observer.living() if life.node in views and views[life.node].leader == life.runtime.uid
        ]
        now, before = trio.current_time(), self._two_leaders
        self._two_leaders = {(a.uid, b.uid): before.get((a.uid, b.uid), now) for a, b in combinations(leaders, 2)}
        for one, other in combinations(leaders, 2):
            undisturbed = self.observer.undisturbed(one.node, other.node)
            if min(undisturbed, now - self._two_leaders[one.uid, other.uid]) > self._settle:
                self.fail(f"it regards itself as the leader, and so does {other.node}, and they are connected", one.node)


def system_of(life: Life) -> ClusteredActorSystem:
    """The system of a node, for setups in which all nodes are clustered."""
    system: Any = life.system
    return system  # type: ignore[no-any-return] # all nodes of these setups are clustered
