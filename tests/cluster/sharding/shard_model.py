"""Model of a cluster with the state machines of sharding, without Trio.

Messages travel on FIFO links, and a seed decides the order of events.
"""

import random
from collections import deque
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

from casty_trio._actors.behaviors.allocation import AllocationStrategy, LeastShards
from casty_trio._cluster.sharding import coordinator, region_assignments
from casty_trio._cluster.sharding.coordinator import ShardCoordinator
from casty_trio._cluster.sharding.messages import FlushMarker, HandOffComplete, SendToNode
from casty_trio._cluster.sharding.region_assignments import MessageSource, RegionAssignments
from casty_trio.events import MemberStatus
from tests.cluster.sharding.nodes import make_coordinator, make_member

Message = tuple[int, int]
"""Sender and number of a message."""

UP, LEAVING, DOWN = MemberStatus.UP, MemberStatus.LEAVING, MemberStatus.DOWN


@dataclass
class Node:
    """One node.

    Attributes:
        region: its view of the shard assignments.
        view: the number of the last change of the members that it knows.
        open: whether it has the sharded type.
        queues: the messages of running entities, by shard.
        preparing: the shards whose entities come to rest.
        draining: the shards that are about to leave.
        remaining: the messages left by drained shards.
        held: messages that wait for an owner of their shard.
        arrived: the messages that came with the last hand-off.
        sent: the number of the last message, by shard.
        unsent: shard and message, by the unreachable node they are for.
    """

    uid: int
    region: RegionAssignments
    coordinator: ShardCoordinator | None = None
    view: int = 0
    alive: bool = True
    open: bool = True
    queues: dict[int, deque[Message]] = field(default_factory=dict)
    preparing: dict[int, None] = field(default_factory=dict)
    draining: dict[int, None] = field(default_factory=dict)
    remaining: dict[int, list[Message]] = field(default_factory=dict)
    held: dict[int, deque[Message]] = field(default_factory=dict)
    arrived: list[Message] = field(default_factory=list)
    sent: dict[int, int] = field(default_factory=dict)
    unsent: dict[int, list[tuple[int, Message]]] = field(default_factory=dict)


class Cluster:
    """Nodes, the messages between them, and the messages that entities have handled.

    Attributes:
        busy: the probability that a draining entity waits for another one.
        views: all versions of the member list.
        lanes: messages in transit, by sender, receiver and kind.
        handled: the numbers of handled messages, by shard and sender.
        lost: the number of messages that crashes and broken connections may have lost.
        refused: the number of messages that arrived at a node without their shard.
    """

    def __init__(
        self, rng: random.Random, shards: int = 4, strategy: AllocationStrategy | None = None, busy: float = 0.1
    ) -> None:
        self.rng = rng
        self.busy = busy
        self.shards = shards
        self.strategy = strategy or LeastShards()
        self.now = 0.0
        self.nodes: dict[int, Node] = {}
        self.views: list[tuple[tuple[int, MemberStatus], ...]] = [()]
        self.lanes: dict[tuple[int, int, str], deque[Any]] = {}
        self.handled: dict[tuple[int, int], list[int]] = {}  # by shard and sender
        self.lost = 0
        self.moved = 0
        self.cancelled = 0
        self.refused = 0
        self.epochs: dict[int, tuple[int, int, int]] = {}
        self.uids = 0

    # --- Members ------------------------------------------------------------------------------------------------------

    def join(self, *, hosts: bool = True) -> Node:
        self.uids += 1
        node = Node(self.uids, RegionAssignments(self.uids, self.shards, hosts=hosts))
        self.nodes[node.uid] = node
        self.views.append((*self.views[-1], (node.uid, UP)))
        return node

    def status(self, uid: int, status: MemberStatus) -> None:
        self.views.append(tuple((each, status if each == uid else old) for each, old in self.views[-1]))

    def remove(self, uid: int) -> None:
        self.views.append(tuple(pair for pair in self.views[-1] if pair[0] != uid))

    def crash(self, uid: int) -> None:
        node = self.nodes[uid]
        node.alive = False
        self.lost += sum(map(len, node.held.values())) + sum(map(len, node.queues.values()))
        for lane in list(self.lanes):
            if lane[1] == uid:
                del self.lanes[lane]
        self.status(uid, DOWN)
        self.remove(uid)

    def stop_type(self, node: Node) -> None:
        """Stop the type and its entities on a running node."""
        node.open = False
        self.lost += sum(map(len, node.queues.values())) + sum(map(len, node.held.values()))
        for messages in (node.queues, node.held, node.remaining, node.preparing, node.draining):
            messages.clear()
        self.apply(node, node.region.close(self.now))

    def restart_type(self, node: Node) -> None:
        """Spawn the type again on a node that has stopped it."""
        node.open = True
        self.apply(node, node.region.reopen(self.now, hosts=True))

    def with_type(self) -> list[Node]:
        return [node for node in self.living() if node.open]

    def living(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.alive]

    def update_members(self, node: Node) -> None:
        """Tell a node the next change of the members."""
        if node.view + 1 >= len(self.views):
            return
        node.view += 1
        members = self.views[node.view]
        if node.uid not in dict(members):
            return
        for lane in list(self.lanes):
            if lane[1] == node.uid and lane[0] not in dict(members) and not self.nodes[lane[0]].alive:
                del self.lanes[lane]
        for uid in [uid for uid in node.unsent if uid not in dict(members)]:
            self.redeliver(node, uid, node.unsent.pop(uid))
        up = [uid for uid, status in members if status == UP]
        host = up[0] if up else 0
        if host == node.uid and node.coordinator is None:
            with patch("casty_trio._cluster.sharding.coordinator.MAX_STAY", 0.0):  # so that shards keep moving
                node.coordinator = make_coordinator(node.uid, self.shards, strategy=self.strategy, hand_off_timeout=6.0)
        elif host != node.uid:
            node.coordinator = None
        if node.coordinator is not None:
            candidates = [make_member(uid, f"node-{uid}", status) for uid, status in members]
            unreachable = any(status == DOWN for _, status in members)
            self.apply(node, node.coordinator.set_members(self.now, candidates, unreachable=unreachable))
        self.apply(node, node.region.set_members(self.now, [uid for uid, _ in members], host))

    # --- Messages -----------------------------------------------------------------------------------------------------

    def transmit(self, sender: int, receiver: int, lane: str, item: Any) -> None:
        if self.nodes[receiver].alive:
            self.lanes.setdefault((sender, receiver, lane), deque()).append(item)

    def tell(self, node: Node, shard: int) -> None:
        node.sent[shard] = number = node.sent.get(shard, 0) + 1
        self.route(node, shard, (node.uid, number))

    def route(self, node: Node, shard: int, message: Message) -> None:
        target = node.region.routes[shard]
        if not node.open:
            self.lost += 1
        elif target == 0:
            node.held.setdefault(shard, deque()).append(message)
        elif target == node.uid:
            assert node.region.accepts(shard), "the region routes a shard to its own node, which does not host it"
            node.queues[shard].append(message)
        elif not self.nodes[target].alive:
            node.unsent.setdefault(target, []).append((shard, message))
        else:
            self.transmit(node.uid, target, "user", ("message", shard, message))

    def redeliver(self, node: Node, uid: int, messages: list[tuple[int, Message]]) -> None:
        """Send the messages for a removed node again, before the messages held since then."""
        held, node.held = node.held, {}
        for shard, message in messages:
            if node.region.may_be_overtaken(shard, uid):
                self.lost += 1
            else:
                node.held.setdefault(shard, deque()).append(message)
        for shard, since in held.items():
            node.held.setdefault(shard, deque()).extend(since)
        for shard in list(node.held):
            target = node.region.routes[shard]
            if target and target in dict(self.views[node.view]):
                for message in list(node.held.pop(shard)):
                    self.route(node, shard, message)

    def deliver(self, lane: tuple[int, int, str]) -> None:
        item = self.lanes[lane].popleft()
        if not self.lanes[lane]:
            del self.lanes[lane]
        node = self.nodes[lane[1]]
        match item:
            case ("control", control):
                if node.coordinator is not None:
                    self.apply(node, node.coordinator.receive(self.now, lane[0], control))
                self.apply(node, node.region.receive(self.now, lane[0], control))
            case ("message", shard, message):
                if node.region.accepts(shard):
                    node.queues[shard].append(message)
                else:
                    self.refused += 1  # the type has stopped there, and may have started again
            case ("marker", shard, epoch):
                self.apply(node, node.region.receive(self.now, lane[0], FlushMarker("", shard, epoch)))
            case ("handover", shard, epoch, messages):
                node.arrived = list(messages)
                self.apply(node, node.region.receive(self.now, lane[0], HandOffComplete("", shard, epoch, 0)))

    # --- Effects ------------------------------------------------------------------------------------------------------

    def apply(self, node: Node, effects: Any) -> None:  # noqa: C901 - one case for each effect
        for effect in effects:
            match effect:
                case SendToNode(uid, control):
                    self.transmit(node.uid, uid, "control", ("control", control)) if uid in self.nodes else None
                case region_assignments.SendFlushMarker(uid, shard, epoch):
                    self.transmit(node.uid, uid, "user", ("marker", shard, epoch))
                case region_assignments.RouteTo(_, 0):
                    pass
                case region_assignments.RouteTo(shard, _):
                    for message in list(node.held.pop(shard, ())):
                        self.route(node, shard, message)
                case region_assignments.StartShard(shard, epoch, source):
                    self.start_shard(node, shard, epoch, source)
                case region_assignments.PrepareShard(shard):
                    node.preparing[shard] = None
                case region_assignments.DrainShard(shard):
                    assert shard not in node.preparing, "a shard is drained before its entities are at rest"
                    node.draining[shard] = None
                case region_assignments.ResumeShard(shard):
                    node.preparing.pop(shard, None), node.draining.pop(shard, None)
                case region_assignments.SendRemaining(shard, uid, epoch):
                    self.transmit(node.uid, uid, "user", ("handover", shard, epoch, tuple(node.remaining.get(shard, ()))))
                case region_assignments.ForgetShard(shard, True):
                    node.remaining.pop(shard, None)
                case region_assignments.ForgetShard(shard, _):
                    raise AssertionError(f"{node.uid} must stop shard {shard}, which runs on two nodes")
                case coordinator.MoveEnded(_, owner, target, _):
                    self.moved += owner == target
                    self.cancelled += owner != target
                case _:
                    pass

    def start_shard(self, node: Node, shard: int, epoch: Any, source: MessageSource) -> None:
        others = [other.uid for other in self.living() if other is not node and shard in other.queues]
        assert not others, f"shard {shard} runs on {others} and starts on {node.uid}"
        assert epoch > self.epochs.get(shard, (0, 0, 0)), "epochs grow"
        self.epochs[shard] = epoch
        first = {
            MessageSource.NONE: [],
            MessageSource.KEPT_HERE: node.remaining.get(shard, []),
            MessageSource.RECEIVED: node.arrived,
        }[source]
        if source == MessageSource.NONE:
            self.lost += len(node.remaining.get(shard, ()))
        node.remaining.pop(shard, None)
        node.queues[shard] = deque(first)

    # --- Time ---------------------------------------------------------------------------------------------------------

    def work(self, node: Node) -> None:
        """Let an entity handle a message, or finish or postpone the preparation or the drain of a shard."""
        moving = node.preparing | node.draining
        running = [shard for shard in node.queues if node.queues[shard] or shard in moving]
        if not running:
            return
        shard = self.rng.choice(running)
        queue = node.queues[shard]
        if shard in moving and self.rng.random() < self.busy:
            self.apply(node, node.region.postpone_move(self.now, shard))
            return
        if shard in node.preparing and (not queue or self.rng.random() < 0.2):
            del node.preparing[shard]
            self.apply(node, node.region.on_prepared(self.now, shard))
            return
        if shard in node.draining and (not queue or self.rng.random() < 0.2):
            node.remaining[shard] = list(queue)
            del node.queues[shard], node.draining[shard]
            self.apply(node, node.region.on_drained(self.now, shard))
            return
        sender, number = queue.popleft()
        log = self.handled.setdefault((shard, sender), [])
        assert not log or log[-1] < number, f"{number} of {sender} after {log[-1]}"
        log.append(number)

    def tick(self, node: Node) -> None:
        if node.region.next_wakeup <= self.now:
            self.apply(node, node.region.tick(self.now))
        if node.coordinator is not None and node.coordinator.next_wakeup <= self.now:
            self.apply(node, node.coordinator.tick(self.now))

    def step(self) -> None:
        """Run one random event."""
        node = self.rng.choice(self.living())
        match self.rng.choices(("deliver", "work", "members", "time"), (12, 4, 1, 1))[0]:
            case "deliver":
                lanes = sorted(self.lanes)
                if lanes:
                    self.deliver(self.rng.choice(lanes))
            case "work":
                self.work(node)
            case "members":
                self.update_members(node)
            case _:
                self.now += self.rng.uniform(0.0, 0.2)
                for each in self.living():
                    self.tick(each)

    def break_connection(self) -> None:
        """Break a random connection, and lose the messages on it."""
        if self.lanes:
            one, other, _ = self.rng.choice(sorted(self.lanes))
            for lane in list(self.lanes):
                if set(lane[:2]) == {one, other} and one != other:
                    self.lost += sum(item[0] == "message" for item in self.lanes[lane])
                    del self.lanes[lane]

    def settle(self, steps: int = 4000) -> None:
        """Run until no message is left and all nodes agree on the owners."""
        for _ in range(steps):
            for node in self.living():
                self.update_members(node)
                for _ in range(3):
                    self.work(node)
            for lane in sorted(self.lanes):
                while lane in self.lanes:
                    self.deliver(lane)
            self.now += 0.1
            for node in self.living():
                self.tick(node)
            if self.at_rest():
                return
        raise AssertionError(f"the cluster does not settle: {self.explain()}")

    def at_rest(self) -> bool:
        living = self.living()
        routes = {tuple(node.region.routes) for node in living if node.open}
        coordinators = [node.coordinator for node in living if node.coordinator is not None]
        quiet = not self.lanes and all(not queue for node in living for queue in node.queues.values())
        seen = all(node.view == len(self.views) - 1 for node in living)
        if not (seen and quiet and len(routes) == 1 and len(coordinators) == 1):
            return False
        loads = [len(node.queues) for node in self.with_type() if node.region.hosts]
        even = max(loads) - min(loads) <= 1
        return even and all(self.nodes[uid].alive if uid else False for uid in routes.pop())

    def explain(self) -> str:
        found = [f"{n.uid}: {n.region.routes} term {n.region.term} own {n.region._owned}" for n in self.living()]
        for node in self.living():
            if node.coordinator is not None:
                found += [f"{node.uid} coordinates {node.coordinator.active} {node.coordinator.assignments}"]
        return "\n".join(found)
