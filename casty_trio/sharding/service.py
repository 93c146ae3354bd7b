"""Sharding on one cluster node: its regions, the coordinators that run here, and the frames between nodes.

Each node has one `ShardingService`. The service

- creates a `Region` when a program spawns a sharded type, or when another node does,
- creates a `CoordinatorService` when a region registers and this node is the oldest member with the type's role,
- passes incoming frames to them, and tells them when members change,
- hands the shards off before the node leaves.

Clients may send messages for any type to any node. Each coordinator sends `RequestReport` to every member, so each node has
a region for each type of the cluster. Where the type was not spawned, the region hosts nothing, but follows the shards like
any other. So messages keep their order when a shard moves, and a later `spawn` continues with the same routes. For a type
that is not known yet, such a region holds the messages until the type is known.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final

import anyio

from casty_trio.actors.children import Children
from casty_trio.actors.context import new_cell
from casty_trio.actors.mailbox_items import MESSAGES_WAITING
from casty_trio.cluster.client_topology import ClientTopology
from casty_trio.cluster.service import ClusterService
from casty_trio.errors import UnknownActorError, UsageError
from casty_trio.event_loop import current_time, open_nursery
from casty_trio.model.allocation import AllocationStrategy, LeastShards
from casty_trio.model.behavior import Behaviors, Daemons, Sharded
from casty_trio.model.context import Mailbox
from casty_trio.model.entity import EntityStore, check_entity_message, is_entity_id
from casty_trio.model.events import HandOffFinished, HandOffStarted, TakeOverAdvanced
from casty_trio.model.member import MemberStatus
from casty_trio.model.ref import ActorRef
from casty_trio.remote.connection import PeerConnection, RemoteReplyRef
from casty_trio.remote.incoming import REFUSED
from casty_trio.remote.peers import Peer
from casty_trio.serialization import refs
from casty_trio.sharding.coordinator import (
    CoordinatorEffect,
    MoveEnded,
    MoveStarted,
    ShardCoordinator,
    StrategyFailed,
)
from casty_trio.sharding.held_messages import AcceptedMessage, EntityMessage, fail_if_not_joined
from casty_trio.sharding.messages import (
    AssignmentsAck,
    FlushMarker,
    ForwardedMessage,
    HandOffComplete,
    RegionMessage,
    RegionReport,
    RegisterRegion,
    RequestReport,
    SendToNode,
    ShardTypeMessage,
)
from casty_trio.sharding.queries import ShardQueries
from casty_trio.sharding.region import DaemonRef, EntityRef, Region, RegionPolicy, RegionRef, wait_shards_moved
from casty_trio.sharding.remembered_entities import DaemonIds
from casty_trio.sharding.routing import TERMS_PER_GENERATION, UNKNOWN_TYPE_TIMEOUT, NodeContext, unknown_type_error
from casty_trio.transport import messages as wire
from casty_trio.transport.frames import FrameKind
from casty_trio.transport.message_buffer import BufferedMessage


class CoordinatorService:
    """Runs the coordinator of a type: sends the messages of `ShardCoordinator`, publishes its events, and logs them.

    When no shard moves any more, the log says how many each member has.

    Parameters:
        node: members and connections.
        shard_type: the name of the type.
        config: the number of shards, and the role of the hosts, "" for all members.
        allocation: chooses the hosts of shards; None for the default strategy.
        after: a term number; the new term gets a higher one.

    Attributes:
        config: as above.
        machine: the state machine.
    """

    def __init__(
        self,
        node: NodeContext,
        shard_type: str,
        config: tuple[int, str],
        allocation: AllocationStrategy | None,
        after: int,
    ) -> None:
        self._node = node
        self._name = shard_type
        self.config: tuple[int, str] = config
        self.machine: ShardCoordinator = ShardCoordinator(
            node.runtime.uid, *config, allocation or LeastShards(), node.settings, after
        )
        self._published = (0, 0)  # term and number of missing reports, as published last; -1 for an active coordinator
        self._logged_owners = Counter[int]()  # the number of shards of each member, as logged last

    # --- Events -------------------------------------------------------------------------------------------------------

    def members_changed(self) -> None:
        """The members of the cluster have changed."""
        state, owners = self._node.cluster.state, self._node.possible_owners(self._name).values()
        unreachable = bool(state.unreachable) or any(member.status == MemberStatus.DOWN for member in state.members)
        self._perform(self.machine.set_members(self._node.now(), owners, unreachable=unreachable))

    def receive(self, sender: int, message: RegionMessage) -> None:
        """Handle a message of a region."""
        self._perform(self.machine.receive(self._node.now(), sender, message))

    def set_strategy(self, allocation: AllocationStrategy) -> None:
        """The type was spawned on this node: use its allocation strategy."""
        self._perform(self.machine.set_strategy(self._node.now(), allocation))

    def tick(self, now: float) -> None:
        """Repeat unanswered messages, and move shards."""
        self._perform(self.machine.tick(now))

    # --- Effects ------------------------------------------------------------------------------------------------------

    def _perform(self, new: list[CoordinatorEffect]) -> None:
        self._publish_progress()
        for effect in new:
            self._perform_one(effect)
        if new and not self.machine.is_moving:  # without effects, no shard has another owner
            self._log_owners()
        self._node.notify()

    def _log_owners(self) -> None:
        """Log how many shards each member has, if that has changed. At the beginning of a term, they are not known."""
        owners = Counter(assignment.owner for assignment in self.machine.assignments.values())
        if owners and owners != self._logged_owners:
            self._logged_owners, members = owners, self._node.cluster.members
            shares = ", ".join(f"{owners[each.uid]} on {each.node_id}" for each in members if each.uid in owners)
            self._node.cluster_log.info("the %d shards of %r: %s", self.config[0], self._name, shares)

    def _publish_progress(self) -> None:
        """Publish the steps by which this coordinator takes over from the last one."""
        coordinator, (term, missing) = self.machine, self._published
        self._published = coordinator.term[0], -1 if coordinator.active else coordinator.missing_reports
        if coordinator.term[0] != term:
            self._publish_step("requested")
        elif coordinator.missing_reports < missing and not coordinator.active:
            self._publish_step("reported")
        if coordinator.active and self._published != (term, missing):
            self._publish_step("activated")
            text = "this node now coordinates the %d shards of %r"
            self._node.cluster_log.info(text, self.config[0], self._name)

    def _publish_step(self, step: str) -> None:
        self._node.runtime.publish(TakeOverAdvanced, self._name, step, self.machine.term[0], self.machine.missing_reports)

    def _perform_one(self, effect: CoordinatorEffect) -> None:
        node, member = self._node, self._node.members.get
        match effect:
            case SendToNode(uid, message):
                node.send(uid, self._name, message)
            case MoveStarted(shard, owner, target):
                node.runtime.publish(HandOffStarted, self._name, shard, member(owner), member(target))
            case MoveEnded(shard, owner, target, seconds):
                node.runtime.publish(HandOffFinished, self._name, shard, member(owner), owner == target, seconds)
            case StrategyFailed(error):
                text = "the allocation strategy of %r failed: %s; shards without a host go to the nodes with the fewest"
                node.throttled_log.warning(("allocation", self._name), text, self._name, repr(error))


INFORM_INTERVAL: Final = 0.1
"""Seconds between two messages to clients about the owners of shards. A message contains all shards."""

ABANDONED_INTERVAL: Final = 0.1
"""Seconds between two searches of a leaving node for asks that no node can answer."""

MOVE_RESERVE: Final = 5.0
"""The last seconds of `leave_timeout`. Entities that still work use half of them to stop, and the rest is for the move."""

MAX_UNKNOWN_TYPES: Final = 100
"""Number of unknown types for which messages are held. Clients may use any names."""


class ShardingService:
    """The sharded types of one node, and the coordinators that run on it.

    Parameters:
        cluster: the membership of the node.
        create_entity_store: creates the store for the remembered entities of a type with a name and a number of shards.

    Attributes:
        topology: sends the members, the types and the owners of shards to clients.
        queries: answers the queries for shards of this node.
    """

    def __init__(
        self,
        cluster: ClusterService,
        create_entity_store: Callable[[str, int], EntityStore],
    ) -> None:
        self._cluster = cluster
        self._runtime = cluster.runtime
        self._remote = cluster.node
        self.topology: ClientTopology = ClientTopology(cluster, self.shard_types)
        self._create_entity_store = create_entity_store
        self._regions: dict[str, Region] = {}
        self._coordinators: dict[str, CoordinatorService] = {}
        self._last_term = 0  # highest term number of coordinators here whose configuration was rejected
        self._inform_clients_at = -math.inf
        self._node = NodeContext(
            cluster,
            receive=self._receive,
            due=self._next_wakeup,
            tick=self._tick,
            on_durable_type=self._on_durable_type,
        )
        self.queries: ShardQueries = self._node.queries
        cluster.hosts.append(self)
        cluster.node.handlers |= {
            FrameKind.ENTITY: self._on_entity_message,
            FrameKind.SHARDS: self._on_message,
            FrameKind.PLACEMENT: self._on_message,
            FrameKind.FLUSH_MARKER: partial(self._on_hand_off_frame, FlushMarker),
            FrameKind.FORWARDED_MESSAGE: self._on_forwarded_message,
            FrameKind.HAND_OFF_COMPLETE: partial(self._on_hand_off_frame, HandOffComplete),
        }

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        """Wake regions and coordinators when a time has come."""
        async with self._node.nursery.open():
            self._node.nursery.start_soon(self._node.timer.run, "sharding")
            self._node.nursery.start_soon(partial(self.queries.end_moved, self._node.wait_changed), "queries")
            yield

    # --- Programs and clients -----------------------------------------------------------------------------------------

    def spawn(self, sharded: Sharded[Any], name: str | None, mailbox: Mailbox | None) -> ActorRef[Any]:
        if mailbox is not None:
            function = "daemons" if isinstance(sharded, Daemons) else "sharded"
            raise UsageError(f"entities have mailboxes of their own: pass mailbox= to Behaviors.{function}")
        if name is None:
            raise UsageError("a sharded type needs a name: clients and other nodes call it by that")
        self._register_messages(sharded, name)
        store: EntityStore | None = DaemonIds(sharded.num_shards) if isinstance(sharded, Daemons) else None
        if sharded.remember_entities:
            store = self._create_entity_store(name, sharded.num_shards)
        new_ref = DaemonRef[Any] if isinstance(sharded, Daemons) else RegionRef[Any]
        cell = self._runtime.spawn_cell(Behaviors.ignore(), name, policy=RegionPolicy(), new_ref=new_ref)
        if sharded.remember_entities:
            self._node.remembered_types.add(name)
        region = Region(self._node, sharded, cell, store, self._region_for)
        coordinator = self._coordinators.get(name)
        if coordinator is not None and sharded.allocation is not None and coordinator.config == region.config:
            coordinator.set_strategy(sharded.allocation)
        self._add_region(region)
        if sharded.is_durable:
            self._node.add_durable_type(name)
        self.topology.changed()
        return cell.ref

    def _add_region(self, region: Region) -> None:
        """Replace the region of a type, if there is one."""
        former = self._regions.get(region.shard_type)
        self._regions[region.shard_type] = region  # first, because this node handles its messages to itself at once
        if former is not None:
            region.succeed(former)
        if self._node.members:
            region.members_changed()

    def _register_messages(self, behavior: Sharded[Any], name: str) -> None:
        example = "it (def cart(entity_id: str) -> Behavior[CartMessage])"
        if isinstance(behavior, Daemons):
            example = "it (def worker(index: int, count: int) -> Behavior[Job])"
        self._remote.codec.register_handled(behavior.message_types, f"the factory of {name!r}", example)

    def _forwarding_region(self, shard_type: str, num_shards: int, role: str = "") -> Region:
        """A region that hosts nothing and forwards messages."""
        behavior = Sharded[Any](lambda _: Behaviors.ignore(), num_shards, (), role, proxy=True)
        parent = Children[Any]("", meter=self._runtime.meters.other)  # the name may come from a client
        cell = new_cell(self._runtime, parent, shard_type, Behaviors.ignore(), policy=RegionPolicy(), new_ref=RegionRef)
        region = Region(self._node, behavior, cell, None, self._region_for)
        region.router.forwards = True
        return region

    def _region_for(self, shard_type: str) -> Region | None:
        """Find the region of a type, or create one that forwards messages, or holds them until the type is known.

        None for a type without a region if this node is the only member, or if `MAX_UNKNOWN_TYPES` is reached.
        """
        region, has_others = self._regions.get(shard_type), len(self._node.members) > 1
        if region is not None and region.over and has_others:
            region = self._forwarding_region(shard_type, *region.config)
            self._add_region(region)
        elif region is None and has_others and sum(each.is_unknown for each in self._running) < MAX_UNKNOWN_TYPES:
            region = self._forwarding_region(shard_type, 1)
            region.router.check_hosts_at = self._node.now() + UNKNOWN_TYPE_TIMEOUT
            self._add_region(region)
        return region

    def spawned_region(self, shard_type: str) -> Region | None:
        """The region of a type, if a program has spawned it here, and it has not ended."""
        region = self._regions.get(shard_type)
        return region if region is not None and not region.over and not region.router.forwards else None

    @property
    def spawned_regions(self) -> list[Region]:
        """The regions of all types that a program has spawned here, and that have not ended."""
        return [region for region in self._running if not region.router.forwards]

    @property
    def _running(self) -> list[Region]:
        """The regions that have not ended, including those that only forward messages."""
        return [region for region in self._regions.values() if not region.over]

    def shard_types(self) -> tuple[wire.ShardTypeState, ...]:
        owners = {name: region.router.assignments.routes for name, region in self._regions.items() if region.has_routes}
        positions = {member.uid: position for position, member in enumerate(self._cluster.members)}
        durable_types = self._node.durable_types
        return tuple(
            wire.ShardTypeState(name, len(uids), tuple(positions.get(uid, -1) for uid in uids), name in durable_types)
            for name, uids in sorted(owners.items())
        )

    def resolve_entity(self, shard_type: str, entity_id: str) -> ActorRef[Any] | None:
        region = self._region_for(shard_type)
        if region is None:
            return None
        check_entity_message(shard_type, entity_id)
        return EntityRef(region, entity_id)

    def resolve_stored(self, shard_type: str, entity_id: str) -> ActorRef[Any]:
        """Like `resolve_entity`, for a ref in a store. While its type is unknown, the ref refuses messages."""
        ref = self.resolve_entity(shard_type, entity_id)
        if ref is not None:
            return ref
        region = self._forwarding_region(shard_type, 1)
        region.over, region.router.rejection = True, unknown_type_error(self._runtime.node_id, shard_type)
        return EntityRef(region, entity_id)

    def wake_entity(self, shard_type: str, entity_id: str) -> bool:
        """Messages wait in the store for an entity. Ask it to take them, and return True, if this node owns its shard."""
        region = self.spawned_region(shard_type)
        if region is None or not is_entity_id(entity_id) or not region.is_here(entity_id):
            return False
        region.deliver(entity_id, MESSAGES_WAITING, None)
        return True

    def forget_entity(self, shard_type: str, entity_id: str, has_new_state: bool) -> bool:
        """An operator has deleted an entity. Let it stop, and return True, if this node owns its shard."""
        region = self.spawned_region(shard_type)
        if region is None or not is_entity_id(entity_id) or not region.is_here(entity_id):
            return False
        region.entities.forget_deleted(entity_id, has_new_state)
        return True

    def entity_home(self, shard_type: str, entity_id: str) -> int | None:
        region = self._regions.get(shard_type)
        if region is None or not region.has_routes:
            return None
        return region.router.assignments.routes[region.router.shard_of(entity_id)]

    def write_ref(self, ref: ActorRef[Any]) -> tuple[int, bytes] | None:
        return refs.pack_entity(ref.shard_type, ref.entity_id) if isinstance(ref, EntityRef) else None

    # --- Members ------------------------------------------------------------------------------------------------------

    def cluster_changed(self) -> None:
        node, members = self._node, self._cluster.members
        if all(member.uid != self._runtime.uid for member in members):  # this node is no member yet, or not any more
            if node.members and self._cluster.looks_for_cluster:
                self.node_downed()  # the members of the other cluster own these shards
            for region in list(self._regions.values()):
                for message in region.router.held.messages():
                    fail_if_not_joined(self._cluster, message)
            return
        node.members = {m.uid: m for m in sorted(members, key=lambda member: member.age)}
        # Regions come first, because a coordinator may assign the shards of removed members to others at once.
        for region in list(self._regions.values()):  # one may be added, for a ref in a message that comes back
            region.members_changed()
        for name, coordinator in list(self._coordinators.items()):
            if node.oldest_host(coordinator.config[1]) != self._runtime.uid:
                del self._coordinators[name]
            else:
                coordinator.members_changed()

    def _on_durable_type(self) -> None:
        """A type is durable: its shards need not wait for members whose process has ended, and clients may repeat asks."""
        self.cluster_changed()
        self.topology.changed()

    def node_downed(self) -> None:
        self._forget_members()
        for region in self._running:
            region.node_downed()

    def node_left(self) -> None:
        self._forget_members()
        for region in self._running:
            region.node_left(f"{self._runtime.node_id} has left the cluster")

    def reload_remembered(self) -> None:
        """Read the ids of all remembered entities from their stores again."""
        for region in self._running:
            if region.entities.remembering is not None:
                region.entities.remembering.reload()

    def _forget_members(self) -> None:
        self._node.members = {}
        self._node.sent_to_self.clear()
        self._coordinators.clear()
        self._last_term = 0  # this node may join another cluster
        self._node.notify()

    async def settle(self) -> None:
        await self._node.wait_until(self._is_settled)

    def _is_settled(self) -> bool:
        """Whether the shards of all types on this node have owners and stay there."""
        members = self._node.members.values()
        youngest = max((member.up_number for member in members if member.status == MemberStatus.UP), default=0)
        return not members or all(region.is_settled(youngest) for region in self._running)

    # --- Leaving the cluster ------------------------------------------------------------------------------------------

    @property
    def hosts_nothing(self) -> bool:
        return all(region.entities.empty for region in self._running)

    @property
    def holds_messages(self) -> bool:
        """Whether messages wait here for shards that other members have, or will get."""
        return any(region.router.held.count and region.must_hand_off for region in self._running)

    def stop_hosting(self, until: float) -> None:
        """Have the shards of this node move to others, as far as there are any, before a point in scheduler time."""
        left = until - current_time()
        reserve = _reserve(left)
        for region in self._running:
            region.stop_hosting(work_for=left - reserve, cancel_after=left - reserve / 2)

    async def hand_over(self, until: float) -> None:
        """Wait until the shards of this node have moved, or until a point in scheduler time, and stop all entities."""
        self.stop_hosting(until)
        began = current_time()
        await wait_shards_moved(self._node, self._running, until)
        if late := [repr(region.shard_type) for region in self._running if region.must_hand_off]:
            text = "the shards of %s have not moved in time, so messages to them may be lost: raise %s"
            self._node.cluster_log.warning(text, ", ".join(late), "ShardingSettings.leave_timeout")
        for region in self._running:  # a step that started now would be cancelled in a moment
            region.entities.is_ending = True
        async with open_nursery() as nursery:
            nursery.start_soon(self._fail_abandoned_asks)
            await self._wait_for_tasks(began, until - _reserve(until - began))
            await self._finish_entities()
            await self._stop_entities()
            nursery.cancel_scope.cancel()

    async def _wait_for_tasks(self, began: float, until: float) -> None:
        """Let entities that no other member takes finish the tasks that they have begun before a point in time."""
        with anyio.CancelScope(deadline=until):
            while any(region.entities.has_tasks(began) for region in self._running):  # noqa: ASYNC110 - no end is announced
                await anyio.sleep(ABANDONED_INTERVAL)

    async def _fail_abandoned_asks(self) -> None:
        """Fail asks that no node can answer, because this node waits for the handlers that have sent them."""
        while True:
            for region in self._running:
                region.router.fail_abandoned_asks()
            await anyio.sleep(ABANDONED_INTERVAL)

    async def _finish_entities(self) -> None:
        """Let entities that no other member takes finish, and handle their stop message."""
        until = current_time() + self._node.settings.drain_timeout
        async with open_nursery() as nursery:
            for region in self._running:
                if not region.must_hand_off:
                    nursery.start_soon(region.finish, until)

    async def _stop_entities(self) -> None:
        """Stop entities that other members will start when this node is removed, and wait until the last one has ended."""
        regions = [region for region in self._running if not self._node.is_only_host(region.router.role)]
        for region in regions:
            region.entities.stop_for_good()
        await self._node.wait_until(lambda: all(region.entities.empty or region.cell.ended for region in regions))

    # --- Messages between coordinators and regions --------------------------------------------------------------------

    def _on_message(self, connection: PeerConnection, body: memoryview) -> None:
        frame = wire.unpack(ShardTypeMessage, body)
        region = self._regions.get(frame.shard_type)
        if frame.durable:
            self._node.add_durable_type(frame.shard_type)
        if frame.remembers and region is not None and region.forgets:
            text = "%r has remember_entities=True on %s and not here, where its entities start only with a message"
            peer_name = connection.link.peer_name
            self._node.throttled_log.warning(("forgets", frame.shard_type), text, frame.shard_type, peer_name)
        self._receive(connection.link.peer.uid, frame.shard_type, frame.message)

    def _receive(self, sender: int, name: str, message: RegionMessage) -> None:
        if isinstance(message, RegisterRegion | RegionReport | AssignmentsAck):
            self._receive_for_coordinator(sender, name, message)
            return
        if isinstance(message, RequestReport):
            self._add_remote_type(name, message)
        region = self._regions.get(name)
        if region is not None:
            region.receive(sender, message)

    def _add_remote_type(self, name: str, request: RequestReport) -> None:
        """A coordinator requests a report. If the type does not run here, follow its shards, to forward messages."""
        region, config = self._regions.get(name), (request.num_shards, request.role)
        if region is None or (region.config != config and self.spawned_region(name) is None):
            self._add_region(self._forwarding_region(name, *config))
            self._node.routes_changed = True

    def _receive_for_coordinator(self, sender: int, name: str, message: RegionMessage) -> None:
        coordinator = self._coordinators.get(name)
        if isinstance(message, RegisterRegion) and coordinator is None:
            coordinator = self._new_coordinator(name, message)
        if coordinator is not None:
            coordinator.receive(sender, message)
            if coordinator.machine.rejection is not None:
                self._coordinators.pop(name, None)
                self._last_term = max(self._last_term, coordinator.machine.term[0])

    def _new_coordinator(self, name: str, message: RegisterRegion) -> CoordinatorService | None:
        """Coordinate a type from now on, if this node is the oldest member with its role."""
        if self._node.oldest_host(message.role) != self._runtime.uid:
            return None
        config, region = (message.num_shards, message.role), self._regions.get(name)
        allocation, term = None, 0
        if region is not None and not region.over:
            allocation = region.entities.behavior.allocation if region.config == config else None
            term = region.router.assignments.term[0]
        after = max(term, message.term[0], self._last_term, self._limit_of_forgotten_terms())
        coordinator = CoordinatorService(self._node, name, config, allocation, after)
        self._coordinators[name] = coordinator
        coordinator.members_changed()
        return coordinator

    def _limit_of_forgotten_terms(self) -> int:
        """A number above the terms that no member remembers. A store may still contain them, and would refuse lower ones.

        Each coordinator informs all members that are up. So if its term is forgotten, the members have changed since, or the
        type was stopped on all nodes. The counters in the store, or without one the clock, matter only in the second case.
        """
        view, table = self._cluster.gossip.view, self._cluster.gossip.table
        if table is not None:
            return table.version * TERMS_PER_GENERATION + sum(row.counter for row in table.rows)
        generation = view.generation if view is not None else 0
        return generation * TERMS_PER_GENERATION + int(self._runtime.env.wall_time())

    # --- Frames of a hand-off -----------------------------------------------------------------------------------------

    def _on_forwarded_message(self, connection: PeerConnection, body: memoryview) -> None:
        frame = wire.unpack(ForwardedMessage, body)
        slot = _slot_of(connection, frame)
        region = self._regions.get(frame.shard_type)
        message = self._remote.incoming.decode(connection, frame, slot, forward=frame.encoded and slot is None)
        if region is not None:
            decoded = (frame.entity_id, message, slot) if message is not REFUSED else None
            region.incoming.add(frame, decoded)

    def _on_hand_off_frame(
        self, kind: type[FlushMarker | HandOffComplete], connection: PeerConnection, body: memoryview
    ) -> None:
        frame = wire.unpack(kind, body)
        region = self._regions.get(frame.shard_type)
        if region is not None:
            region.receive(connection.link.peer.uid, frame)

    # --- Messages for entities ----------------------------------------------------------------------------------------

    def _on_entity_message(self, connection: PeerConnection, body: memoryview) -> None:
        """Handle a message of another node, which takes this one for the owner, or of a client."""
        frame = wire.unpack_entity(body)
        slot = _slot_of(connection, frame)
        from_client = connection.peer is None
        region = self._region_for(frame.shard_type) if from_client else self._regions.get(frame.shard_type)
        problem = self._problem(region, frame)
        if problem is not None:
            self._remote.incoming.refuse_message(connection, frame, slot, problem)
            return
        assert region is not None  # that would be a problem
        is_forwarded = from_client and not region.is_here(frame.entity_id)
        is_accepted = slot is None and frame.is_accepted
        has_to_wait = is_accepted and not region.entities.has_room(frame.entity_id)
        limit = region.entities.memory_limit
        message = self._remote.incoming.decode(connection, frame, slot, forward=is_forwarded or has_to_wait, limit=limit)
        if message is not REFUSED:
            message = AcceptedMessage(message) if is_accepted else message
            region.deliver_remote(frame.entity_id, message, slot, from_client=from_client)

    def _problem(self, region: Region | None, frame: wire.EntityFrame) -> Exception | None:
        if not frame.entity_id:
            return UnknownActorError("an entity id is a string that is not empty")
        if region is None:
            return unknown_type_error(self._runtime.node_id, frame.shard_type)
        return region.problem(frame.num_shards)

    def take_back(self, peer: Peer, lost: list[BufferedMessage]) -> list[BufferedMessage]:
        """Hold messages that were not sent to a removed node. Returns those that are not for entities."""
        rest, returned = list[BufferedMessage](), dict[str, list[tuple[int, EntityMessage]]]()
        running = {region.shard_type: region for region in self._running}
        for unsent in lost:
            frame = wire.unpack_entity(unsent.body) if unsent.kind == FrameKind.ENTITY else None
            read = self._remote.refs.read_back(peer, frame) if frame is not None and frame.shard_type in running else None
            if frame is None or read is None:
                rest.append(unsent)
            else:
                message = frame.entity_id, AcceptedMessage(read[0]) if frame.is_accepted else read[0], read[1]
                returned.setdefault(frame.shard_type, []).append((unsent.uid, message))
        for name, messages in returned.items():
            running[name].router.hold_returned(messages)
        return rest

    # --- Time ---------------------------------------------------------------------------------------------------------

    def _next_wakeup(self) -> float:
        times = [region.next_wakeup for region in self._regions.values()]
        times += [coordinator.machine.next_wakeup for coordinator in self._coordinators.values()]
        times += [self._inform_clients_at] if self._node.routes_changed else []
        return min(times, default=math.inf)

    def _tick(self) -> None:
        now = self._node.now()
        for name, region in list(self._regions.items()):
            if region.next_wakeup <= now:
                region.tick(now)
            if region.is_unknown and region.next_wakeup == math.inf:  # no message waits any more
                del self._regions[name]
                region.on_end()
        for coordinator in list(self._coordinators.values()):
            if coordinator.machine.next_wakeup <= now:
                coordinator.tick(now)
        if self._node.routes_changed and now >= self._inform_clients_at:
            self._node.routes_changed = False
            self._inform_clients_at = now + INFORM_INTERVAL
            self.topology.changed()


def _reserve(seconds: float) -> float:
    """The last part of the time of a leaving node, in which it does not wait for work any more."""
    return min(seconds / 5, MOVE_RESERVE)


def _slot_of(connection: PeerConnection, frame: ForwardedMessage | wire.EntityFrame) -> RemoteReplyRef | None:
    """The reply ref for a message to an entity, if it is an ask."""
    if not frame.ask:
        return None
    is_query = frame.name.startswith(wire.QUERY_PREFIX)
    slot = connection.accept_ask(frame, "", frame.shard_type, frame.entity_id, is_query=is_query)
    if frame.ask_id and connection.peer is not None:  # a client could ask for the replies of others
        slot.given_id = frame.ask_id
    slot.repeated = int(frame.repeated)
    slot.nested = frame.nested and connection.peer is not None
    slot.returnable = type(frame) is wire.EntityFrame and connection.peer is not None
    return slot
