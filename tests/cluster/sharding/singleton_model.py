"""Model of nodes that host one singleton, without Trio.

Links keep the order of messages and may lose them. Members join, leave and crash.
"""

from collections import deque
from dataclasses import dataclass, field
from random import Random

from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._cluster.singletons.placement import (
    SendToMember,
    SingletonMessage,
    SingletonPhase,
    SingletonReleased,
    SingletonState,
    reply_without_singleton,
)

MARGIN = 5.0


@dataclass
class Node:
    """One node: its state machine, its view of the members, and the actor of the singleton."""

    state: SingletonState | None = None
    alive: bool = True
    view: dict[int, Member] = field(default_factory=dict)
    runs: bool = False

    @property
    def is_retired(self) -> bool:
        """Whether it has spawned the singleton, but must not run it any more."""
        return self.state is not None and self.state.is_retired


class World:
    """Nodes 1, 2, ... and the links between them.

    Parameters:
        rng: makes all random choices.
        count: the number of nodes at the start.
        mixed: whether some nodes have a role.

    Attributes:
        nodes: the nodes, by uid.
        members: the current members. Each node learns of changes separately.
        now: the current time.
        links: the messages in transit, by sender and receiver.
        broken: pairs of nodes that cannot reach each other.
    """

    def __init__(self, rng: Random, count: int, *, mixed: bool = False) -> None:
        self.rng = rng
        self.mixed = mixed
        self.nodes: dict[int, Node] = {}
        self.members: dict[int, Member] = {}
        self.now = 0.0
        self.links: dict[tuple[int, int], deque[SingletonMessage]] = {}
        self.broken: set[frozenset[int]] = set()
        self.last_uid = 0
        self.spawns = 0
        for _ in range(count):
            self.join()

    def join(self) -> None:
        """Add a node."""
        self.last_uid += 1
        uid = self.last_uid
        roles = ("worker",) if self.mixed and self.rng.random() < 0.5 else ()
        self.members[uid] = Member(uid, "h", uid, f"n{uid}", roles, MemberStatus.UP, uid)
        self.nodes[uid] = Node()

    def set_status(self, uid: int, status: MemberStatus) -> None:
        """Change the status of a member."""
        member = self.members[uid]
        self.members[uid] = Member(uid, "h", uid, f"n{uid}", member.roles, status, member.up_number)

    def update_members(self, uid: int) -> None:
        """Tell a node the current members. The first call starts its state machine."""
        node = self.nodes[uid]
        node.view = dict(self.members)
        if node.state is not None:
            unreachable = [other for other in self.members if frozenset((uid, other)) in self.broken]
            self.apply(uid, node.state.set_members(self.now, node.view.values(), unreachable, MARGIN))

    def spawn(self, uid: int, role: str | None) -> None:
        """Spawn the singleton on a node. The node knows the members of its last update."""
        node = self.nodes[uid]
        self.spawns += 1
        node.state = SingletonState("boss", uid, role, number=1000 * self.spawns)
        self.apply(uid, node.state.set_members(self.now, node.view.values(), (), MARGIN))

    def retire(self, uid: int) -> None:
        """Start to stop the singleton on a node."""
        state = self.nodes[uid].state
        if state is not None:
            self.apply(uid, state.retire(self.now))

    def end(self, uid: int) -> bool:
        """End the singleton on a node, if its actor has ended. Returns whether this was done.

        The node may not have released it yet, because a stop takes a limited time.
        """
        state = self.nodes[uid].state
        if state is None or self.nodes[uid].runs:
            return False
        self.nodes[uid].state = None
        return True

    def leave(self, uid: int) -> None:
        """A node that runs nothing has left."""
        self.nodes[uid].view = {}
        state = self.nodes[uid].state
        if state is not None:
            self.apply(uid, state.set_members(self.now, (), (), MARGIN))
            self.run_actor(uid)

    def apply(self, uid: int, messages: list[SendToMember]) -> None:
        """Send the messages of a state machine. The actor starts and stops later, in `run_actor`."""
        for each in messages:
            assert not (self.nodes[uid].runs and isinstance(each.message, SingletonReleased))
            self.send(uid, each.uid, each.message)

    def send(self, uid: int, to: int, message: SingletonMessage) -> None:
        """Put a message on its way, unless the nodes have no connection."""
        if to in self.nodes and self.nodes[to].alive and frozenset((uid, to)) not in self.broken:
            self.links.setdefault((uid, to), deque()).append(message)

    def check(self) -> None:
        """S8: assert that one node at most runs the singleton."""
        running = [uid for uid, node in self.nodes.items() if node.runs and node.alive]
        assert len(running) <= 1, running

    def deliver(self) -> None:
        """Deliver one message of a random link."""
        busy = sorted(link for link, messages in self.links.items() if messages)
        if busy:
            source, to = self.rng.choice(busy)
            message = self.links[source, to].popleft()
            node = self.nodes[to]
            if not node.alive:
                return
            if node.state is not None:
                self.apply(to, node.state.receive(self.now, source, message))
            else:
                self.apply(to, reply_without_singleton(to, node.view.values(), source, message))

    def run_actor(self, uid: int) -> None:
        """Start or stop the actor of a node, if its state machine has requested that."""
        node = self.nodes[uid]
        if node.state is None:
            return
        if node.state.phase is SingletonPhase.STARTING:
            node.runs = True
            self.check()
            self.apply(uid, node.state.started(self.now))
        elif node.state.phase is SingletonPhase.STOPPING:
            node.runs = False
            if node.state.may_release:
                self.apply(uid, node.state.stopped(self.now))

    def tick(self, seconds: float) -> None:
        """Let time pass."""
        self.now += seconds
        for uid, node in self.nodes.items():
            if node.alive and node.state is not None and node.state.next_wakeup <= self.now:
                self.apply(uid, node.state.tick(self.now))

    def settle(self) -> None:
        """Repair all links, and run all nodes until they need no more changes."""
        self.broken.clear()
        for _ in range(60):
            for uid in list(self.nodes):
                if self.nodes[uid].alive and uid in self.members:
                    self.update_members(uid)
                    self.run_actor(uid)
            while any(self.links.values()):
                self.deliver()
            for uid in list(self.nodes):
                if self.nodes[uid].alive:
                    self.run_actor(uid)
            self.tick(0.5)

    def hosts(self) -> list[int]:
        """The nodes that host the singleton."""
        return [
            uid
            for uid, node in self.nodes.items()
            if node.alive and node.state is not None and node.state.phase is SingletonPhase.HOSTING
        ]
