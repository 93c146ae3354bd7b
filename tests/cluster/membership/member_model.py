"""Complete members without Trio.

Membership, failure detection and downing, connected as in `casty_trio._cluster.membership.service`.

Nodes crash, pause, restart and are cut off. The state machines are not told: they detect it, decide, and join again.
Messages between two nodes keep their order, as on a connection, and after a partition it takes a while until two nodes are
connected again. A node that restarts or was declared down returns as a new member.
"""

import math
import random
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._cluster.membership import failure_detector, gossip as effects
from casty_trio._cluster.membership.failure_detector import FailureDetector
from casty_trio._cluster.membership.gossip import Gossip, GossipEffect, MembershipEnded, Sender
from casty_trio._cluster.membership.membership_view import MembershipView, unreachable_pairs, unreachable_uids
from casty_trio._cluster.membership.messages import DetectorMessage, SendToAddress
from casty_trio._cluster.membership.split_brain_strategies import Downing, KeepMajority, Situation
from casty_trio.settings import ClusterSettings, DetectorSettings
from tests.cluster.membership.gossip_model import Address, GossipCluster, Node, address

RECONNECT: Final = 3.0
"""The longest time until two nodes are connected again after a partition, in seconds; as long as a dialer waits."""

STABLE_TIME: Final = 8.0
"""Nodes that have agreed for so many seconds continue to agree: by then, a silent node would have been noticed."""

STEP: Final = 0.1
"""The interval in which agreement is checked, in seconds."""


@dataclass
class MemberNode(Node):
    """One start of a node, with its three state machines."""

    detector: FailureDetector = field(kw_only=True)
    downing: Downing = field(kw_only=True)
    seeds: tuple[Address, ...] = field(kw_only=True)
    pending_effects: deque[GossipEffect | failure_detector.DetectorEffect] = field(default_factory=deque)
    performing: bool = False
    wakeup: float = math.inf
    queued_messages: list[tuple[Sender, Any]] | None = None
    """Messages that have arrived while the node is paused; ``None`` while it runs."""

    @property
    def next_wakeup(self) -> float:
        """The earliest time at which one of the state machines has to run."""
        if self.gossip.ended:
            return math.inf
        return min(self.gossip.next_wakeup, self.detector.next_wakeup, self.downing.next_wakeup)


class MemberCluster(GossipCluster):
    """A cluster of the nodes 1 to ``size``, which has already formed.

    Parameters:
        size: the number of nodes.
        seed: fixes everything.
        delay: the shortest and the longest delay of a message, in seconds.
    """

    def __init__(self, size: int, seed: int, delay: tuple[float, float] = (0.001, 0.02)) -> None:
        super().__init__(seed, delay)
        self.size = size
        self.crashed: set[int] = set()
        self.rejoined = 0
        self._arrivals: dict[tuple[Address, Address], float] = {}
        for number in range(1, size + 1):
            self.start_member(number)
        assert self.until_agreed(60) < 60, "the cluster does not form"

    @property
    def numbers(self) -> list[int]:
        """The nodes that have not crashed."""
        return [number for number in range(1, self.size + 1) if number not in self.crashed]

    def node(self, number: int) -> MemberNode:
        """Return the current start of a node."""
        node = self.nodes[address(number)]
        assert isinstance(node, MemberNode)
        return node

    # --- Starts and faults --------------------------------------------------------------------------------------------

    def start_member(self, number: int, previous: Gossip | None = None) -> None:
        """Start a node for the first time, after a crash, or as a new member after its previous membership."""
        seeds = tuple(address(each) for each in range(1, min(3, self.size) + 1))
        members = previous.view.members if previous is not None and previous.view is not None else ()
        previous_members = [member.address for member in members if member.address != address(number)]
        me = Member(next(self._uids) * 1_000 + number, *address(number), f"node-{number}")
        rng = random.Random(self.rng.random())
        gossip = Gossip(me, seeds, previous_members, ClusterSettings(), rng, self.now)
        detector = FailureDetector(me.uid, DetectorSettings(), rng)
        downing = Downing(KeepMajority(), ClusterSettings())
        node = MemberNode(gossip, me.uid, me.address, detector=detector, downing=downing, seeds=seeds)
        self.nodes[me.address] = node
        self.crashed.discard(number)
        self.perform(node, gossip.tick(self.now))

    def crash(self, number: int) -> None:
        super().crash(number)
        self.crashed.add(number)

    def pause(self, number: int) -> None:
        """Suspend a node."""
        self.node(number).queued_messages = []

    def resume(self, number: int) -> None:
        """Continue a paused node. It handles queued messages and due timers together, in random order."""
        node = self.node(number)
        queued_messages, node.queued_messages = node.queued_messages or [], None
        tick_first = self.rng.random() < 0.5
        if tick_first:
            self._tick(node)
        for sender, message in queued_messages:
            if node.alive:
                self._receive(node, sender, message)
        if not tick_first and node.alive:
            self._tick(node)

    def heal(self) -> None:
        """End all partitions. Each pair of nodes reconnects after a delay of its own."""
        pairs = sorted({(min(pair), max(pair)) for pair in self._cut})
        for one, other in pairs:
            self._at(self.now + self.rng.uniform(0, RECONNECT), self._reconnect(one, other))

    def _reconnect(self, one: Address, other: Address) -> Any:
        def connect() -> None:
            self._cut -= {(one, other), (other, one)}

        return connect

    # --- The cluster service ------------------------------------------------------------------------------------------

    def perform(self, node: Node, new_effects: Iterable[GossipEffect | failure_detector.DetectorEffect]) -> None:
        """Perform effects in order. Effects that follow from them are performed afterwards."""
        assert isinstance(node, MemberNode)
        node.pending_effects.extend(new_effects)
        if node.performing:
            return
        node.performing = True
        while node.pending_effects:
            self._perform(node, node.pending_effects.popleft())
        node.performing = False
        self._wake(node)

    def _perform(self, node: MemberNode, effect: GossipEffect | failure_detector.DetectorEffect) -> None:
        match effect:
            case SendToAddress():
                self._send(node, effect)
            case effects.ViewChanged(view):
                self._update_view(node, view)
            case effects.MemberRefuted(uid):
                node.detector.on_refuted(self.now, uid)
            case MembershipEnded():
                self._rejoin(node)
            case _:
                self._perform_detector_effect(node, effect)

    def _perform_detector_effect(self, node: MemberNode, effect: GossipEffect | failure_detector.DetectorEffect) -> None:
        match effect:
            case failure_detector.SendHeartbeat(uid, message):
                member = node.view.member(uid) if node.view is not None else None
                if member is not None:
                    self._send(node, SendToAddress(member.address, uid, message))
            case failure_detector.SuspectMember(uid):
                node.pending_effects.extend(node.gossip.suspect(self.now, uid))
            case failure_detector.TrustMember(uid):
                node.pending_effects.extend(node.gossip.trust(self.now, uid))
            case failure_detector.NodeLate():
                node.downing.restart_wait(self.now)

    def _update_view(self, node: MemberNode, view: MembershipView | None) -> None:
        members = view.members if view is not None else ()
        watched = [m.uid for m in members if m.uid != node.uid and m.status < MemberStatus.EXITING]
        node.detector.set_members(self.now, watched)
        if view is not None:
            situation = Situation(node.uid, view.members, unreachable_uids(view), unreachable_pairs(view))
            node.downing.observe(self.now, situation)

    def _rejoin(self, node: MemberNode) -> None:
        """Start a node that was declared down as a new member."""
        node.pending_effects.clear()
        node.alive = False
        self.rejoined += 1
        self._at(self.now, lambda: self.start_member(node.address[1] - 1_000, node.gossip))

    def _tick(self, node: MemberNode) -> None:
        """Run all state machines, the failure detector first."""
        self.perform(node, node.detector.tick(self.now))
        decision = node.downing.tick(self.now)
        if decision is not None:
            self.perform(node, node.gossip.down(self.now, decision.down, decision.why))
        self.perform(node, node.gossip.tick(self.now))

    def _receive(self, node: MemberNode, sender: Sender, message: Any) -> None:
        if isinstance(message, DetectorMessage):
            self.perform(node, node.detector.on_message(self.now, sender.uid, message))
        else:
            self.perform(node, node.gossip.receive(self.now, sender, message))

    # --- Clock and network --------------------------------------------------------------------------------------------

    def _send(self, node: Node, send: SendToAddress) -> None:
        self.sent += 1
        route = node.address, send.address
        if route in self._cut:
            return
        sender, message = Sender(node.uid, node.address), send.message
        arrival = self._arrivals[route] = max(self.now + self.rng.uniform(*self.delay), self._arrivals.get(route, 0.0))

        def arrive() -> None:
            peer = self.nodes.get(send.address)
            if not isinstance(peer, MemberNode) or send.uid not in (0, peer.uid) or route in self._cut or not peer.alive:
                return
            if peer.queued_messages is not None:
                peer.queued_messages.append((sender, message))
            else:
                self._receive(peer, sender, message)

        self._at(arrival, arrive)

    def _wake(self, node: Node) -> None:
        assert isinstance(node, MemberNode)
        when = max(node.next_wakeup, self.now)
        if when == node.wakeup or when == math.inf:
            return
        node.wakeup = when

        def tick() -> None:
            if node.wakeup == when:
                node.wakeup = math.inf
                if node.alive and node.queued_messages is None:
                    self._tick(node)

        self._at(when, tick)

    def until_agreed(self, limit: float, *numbers: int) -> float:
        """Return the seconds until all nodes that have not crashed agree, or ``limit`` if they do not.

        They have to agree for `STABLE_TIME`, because a node may not have noticed a fault yet.
        """
        started = agreed_since = self.now
        while self.now - agreed_since < STABLE_TIME:
            self.run(STEP)
            if not self.agreed(*(numbers or self.numbers)):
                agreed_since = self.now
            if agreed_since - started >= limit:
                return limit
        return agreed_since - started
