"""Clusters of `Gossip` state machines without Trio: a virtual clock delivers messages, and a seed fixes everything."""

import heapq
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._cluster.membership.gossip import Gossip, GossipEffect, MembershipEnded, Sender, ViewChanged
from casty_trio._cluster.membership.membership_view import MembershipView, converged, digest, leader
from casty_trio._cluster.membership.messages import SendToAddress
from casty_trio.settings import ClusterSettings

Address = tuple[str, int]
HOST = "10.0.0.1"


def address(number: int) -> Address:
    return HOST, 1_000 + number


@dataclass
class Node:
    """One start of a node, with all effects of its state machine that are not messages."""

    gossip: Gossip
    uid: int
    address: Address
    effects: list[GossipEffect] = field(default_factory=list)
    alive: bool = True

    @property
    def view(self) -> MembershipView | None:
        return self.gossip.view

    @property
    def ended(self) -> MembershipEnded | None:
        return next((effect for effect in self.effects if isinstance(effect, MembershipEnded)), None)

    def status(self) -> MemberStatus | None:
        member = self.view.member(self.uid) if self.view is not None else None
        return member.status if member is not None else None


class GossipCluster:
    """Nodes on a simulated network with delays, losses and partitions.

    Parameters:
        seed: fixes everything.
        delay: the shortest and the longest delay of a message, in seconds.
        loss: the fraction of messages that are lost, from 0 to 1.

    Attributes:
        on_effect: called with each effect, before the next one is performed.
    """

    def __init__(self, seed: int, delay: tuple[float, float] = (0.001, 0.01), loss: float = 0.0) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.delay, self.loss = delay, loss
        self.nodes: dict[Address, Node] = {}
        self.on_effect: Callable[[Node, GossipEffect], None] = lambda node, effect: None
        self.sent = self.sent_bytes = 0
        self._cut: set[tuple[Address, Address]] = set()
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._count = count()
        self._uids = count(1)

    def start(
        self,
        number: int,
        seeds: Iterable[int] = (),
        *,
        previous_members: Iterable[int] = (),
        settings: ClusterSettings | None = None,
        node_id: str = "",
        uid: int = 0,
    ) -> Node:
        """Start a node now."""
        me = Member(uid or next(self._uids) * 1_000 + number, *address(number), node_id or f"node-{number}")
        gossip = Gossip(
            me,
            [address(each) for each in seeds],
            [address(each) for each in previous_members],
            settings or ClusterSettings(),
            random.Random(self.rng.random()),
            self.now,
        )
        node = self.nodes[me.address] = Node(gossip, me.uid, me.address)
        self._wake(node)
        return node

    def start_at(self, when: float, number: int, seeds: Iterable[int]) -> None:
        """Start a node later."""
        seed_numbers = list(seeds)

        def start_node() -> None:
            self.start(number, seed_numbers)

        self._at(when, start_node)

    def crash(self, number: int) -> None:
        """Stop a node without notice to the others."""
        self.nodes.pop(address(number)).alive = False

    def cut(self, one: Iterable[int], other: Iterable[int]) -> None:
        """Drop all messages between two groups."""
        for a in one:
            for b in other:
                self._cut |= {(address(a), address(b)), (address(b), address(a))}

    def heal(self) -> None:
        self._cut.clear()

    def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> bool:
        """Let virtual time pass until the condition is true. Return whether it was before the time was up."""
        end = self.now + seconds
        while not until():
            if not self._queue or self._queue[0][0] > end:
                self.now = end
                return until()
            self.now, _, action = heapq.heappop(self._queue)
            action()
        return True

    def perform(self, node: Node, effects: Iterable[GossipEffect]) -> None:
        """Perform the effects of a node's state machine."""
        for effect in effects:
            if isinstance(effect, SendToAddress):
                self._send(node, effect)
            else:
                node.effects.append(effect)
            self.on_effect(node, effect)
        self._wake(node)

    def apply(self, number: int, step: Callable[[Gossip, float], list[GossipEffect]]) -> None:
        """Call a method of a node's state machine, and perform the effects."""
        node = self.nodes[address(number)]
        self.perform(node, step(node.gossip, self.now))

    def agreed(self, *numbers: int) -> bool:
        """Whether exactly these nodes are members, all are up, and their views are equal and have converged."""
        nodes = [self.nodes.get(address(number)) for number in numbers]
        views = [node.view for node in nodes if node is not None and node.view is not None]
        if len(views) < len(numbers) or len({digest(view) for view in views}) > 1:
            return False
        up = [member.address for member in views[0].members if member.status == MemberStatus.UP]
        is_complete = sorted(up) == sorted(map(address, numbers)) and len(views[0].members) == len(numbers)
        return is_complete and all(converged(view) for view in views)

    def leaders(self) -> set[Address]:
        """Return the leaders in the views of all nodes that are up."""
        addresses: set[Address] = set()
        for node in self.nodes.values():
            if node.view is not None and node.status() == MemberStatus.UP:
                current_leader = leader(node.view, node.uid)
                if current_leader is not None:
                    addresses.add(current_leader.address)
        return addresses

    def _send(self, node: Node, send: SendToAddress) -> None:
        self.sent += 1
        if (node.address, send.address) in self._cut or self.rng.random() < self.loss:
            return
        message: Any = send.message
        sender = Sender(node.uid, node.address)

        def arrive() -> None:
            target = self.nodes.get(send.address)
            if target is not None and send.uid in (0, target.uid) and (node.address, send.address) not in self._cut:
                self.perform(target, target.gossip.receive(self.now, sender, message))

        self._at(self.now + self.rng.uniform(*self.delay), arrive)

    def _wake(self, node: Node) -> None:
        when = max(node.gossip.next_wakeup, self.now)
        if when == float("inf"):
            return

        def tick() -> None:
            if node.alive and node.gossip.next_wakeup <= self.now:
                self.perform(node, node.gossip.tick(self.now))

        self._at(when, tick)

    def _at(self, when: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (when, next(self._count), action))


def changes(node: Node) -> list[ViewChanged]:
    return [effect for effect in node.effects if isinstance(effect, ViewChanged)]
