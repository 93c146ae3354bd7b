"""The runtime of a clustered system: creates the services of a node, and lets the node join, leave and join again.

Programs use it through `ClusteredActorSystem`.

| Part | Task |
| --- | --- |
| `ActorRuntime` | the actors of this node |
| `Node` | connections to other nodes and clients |
| `ClusterService` | the membership: who is in the cluster, and whether this node is |
| `SeedDiscovery` | the look-up of seed nodes, if ``seed_nodes`` is a function |
| `StoreMembership` | the table of members, if there is a store |
| `ShardingService`, `SingletonService` | entities, daemons and singletons |
| `ReceptionistService`, `TopicService` | the replicated registry of services and subscriptions |
| `BarrierService` | barriers, at which parties on several nodes wait for each other |
| `ClientTopology` | what clients know about the cluster |
| `PersistenceService`, `DataService` | the state of actors in the store, and values of which each node has a copy |

The parts do not know each other. Each method below that handles an event calls the services that the event concerns, in the
order in which they need it.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from types import NoneType
from typing import Any, Final, Literal, TypeVar, cast

import anyio
from anyio.lowlevel import checkpoint
from msgspec.structs import astuple

from casty_trio.actors.mailbox import MessagesWaiting, UnclearMessage
from casty_trio.actors.runtime import ActorRuntime
from casty_trio.actors.service_nursery import ServiceNursery
from casty_trio.cluster.client_topology import ClientTopology
from casty_trio.cluster.downing import DowningStrategy, KeepMajority, StoreDecides
from casty_trio.cluster.gossip import MembershipEnded
from casty_trio.cluster.member_events import current_events
from casty_trio.cluster.seed_discovery import SeedDiscovery
from casty_trio.cluster.service import ClusterService
from casty_trio.data.service import DataService
from casty_trio.discovery.lookups import Addresses
from casty_trio.errors import (
    DecodeError,
    HandshakeError,
    LinkClosedError,
    NodeDownedError,
    ProtocolError,
    SystemClosedError,
    UnknownActorError,
    UsageError,
    WaitTimeoutError,
)
from casty_trio.event_loop import current_time
from casty_trio.model.address import ActorAddress, check_name
from casty_trio.model.behavior import Broadcasted, Sharded, Singleton
from casty_trio.model.context import Behavior, Mailbox
from casty_trio.model.entity import EntityStore, check_entity_message
from casty_trio.model.events import ClusterState, Event, EventTypes
from casty_trio.model.member import Member, MemberStatus
from casty_trio.model.projection import Projection
from casty_trio.model.ref import ActorRef
from casty_trio.model.statistics import RegionState, ShardingStatistics
from casty_trio.persistence.entity_store import DurableEntityStore
from casty_trio.persistence.service import PersistenceService
from casty_trio.persistence.store import StateStore
from casty_trio.persistence.store_calls import StoreCalls
from casty_trio.persistence.store_membership import StoreMembership
from casty_trio.registry.barriers import BarrierService
from casty_trio.registry.broadcast import AllMembersRef, spawn_broadcasted
from casty_trio.registry.receptionist import ReceptionistService
from casty_trio.registry.topics import TopicService
from casty_trio.remote.addresses import NodeAddresses
from casty_trio.remote.connection import PeerConnection
from casty_trio.remote.node import Node
from casty_trio.remote.peers import Peer
from casty_trio.serialization import refs
from casty_trio.serialization.codec import Codec
from casty_trio.serialization.state_codec import StateCodec
from casty_trio.sharding.service import ShardingService
from casty_trio.sharding.singleton import SingletonService
from casty_trio.transport.connection import BufferedMessage, Connector, Link
from casty_trio.transport.frames import FrameKind
from casty_trio.transport.messages import RoomQuery
from casty_trio.validation import check_addresses, check_choice, check_count, check_instance, check_roles, check_seconds

T = TypeVar("T")

REJOIN_TIMEOUT: Final = 5.0
"""Seconds that a node which joins again waits for its former shards and singletons to stop."""

JOIN_TIMEOUT: Final = 15.0
"""Seconds for which the start of a node with a store and without seeds waits until the node is a member."""

RELAY_TIMEOUT: Final = 5.0
"""Seconds that a leaving node waits for messages and replies that pass through it to others; and again for the parties of
barriers that it has released."""

POLL_INTERVAL: Final = 0.02
"""Seconds between two checks whether this node may continue to leave its cluster, or to join again."""


class ClusterRuntime:
    """The parts of a node, connected. See `ClusteredActorSystem` for the parameters that are not described here.

    Parameters:
        runtime: the actors of the node.
        addresses: where the node listens, and where others reach it.
        codec: encodes messages.
        connector: opens connections.
    """

    def __init__(
        self,
        runtime: ActorRuntime,
        addresses: NodeAddresses,
        codec: Codec,
        connector: Connector,
        *,
        seed_nodes: Addresses | None,
        roles: Iterable[str] | None,
        required_quorum: int | None,
        downing: DowningStrategy | Literal["auto"] | None,
        on_downed: str,
        check_serialization: bool,
        insecure: bool,
        store: StateStore | None,
    ) -> None:
        if required_quorum is not None:
            check_count("required_quorum", required_quorum, 1)
        if downing == "auto":
            downing = KeepMajority() if store is None else StoreDecides()
        check_instance("downing", downing, DowningStrategy)
        check_choice("on_downed", on_downed, ("auto", "raise", "rejoin"))
        check_instance("store", store, StateStore)
        codec.register(MessagesWaiting)
        codec.register(UnclearMessage)
        codec.register(RoomQuery)
        self._required_quorum = required_quorum
        self._rejoins = on_downed == "rejoin" or (on_downed == "auto" and store is not None)
        seeds = None if callable(seed_nodes) else check_addresses("seed_nodes", seed_nodes or ())

        self.runtime: ActorRuntime = runtime
        self.node: Node = Node(
            runtime,
            addresses,
            self,
            codec=codec,
            connector=connector,
            check_serialization=check_serialization,
            insecure=insecure,
        )
        self.cluster: ClusterService = ClusterService(
            self.node,
            seeds,
            check_roles("roles", roles),
            downing,
            required=required_quorum if callable(seed_nodes) and required_quorum != 1 else None,
            has_store=store is not None,
            hosts_nothing=lambda: self.hosts_nothing,
            on_changed=self._on_cluster_changed,
            on_merged=self._on_clusters_merged,
            on_ended=self._on_membership_ended,
        )
        self._discovery = SeedDiscovery(self.cluster, seed_nodes) if callable(seed_nodes) else None
        self.sharding: ShardingService = ShardingService(
            self.cluster, lambda: self.topology.changed(), self._create_entity_store
        )
        self._receptionist = ReceptionistService(self.cluster)
        self.topics: TopicService = TopicService(self.cluster, lambda keys: self._barriers.changed(keys))
        self._barriers = BarrierService(self.cluster, self.topics.registry)
        self._singletons = SingletonService(self.cluster)
        self.topology: ClientTopology = ClientTopology(self.cluster, self.sharding.shard_types)
        self._draining_clients: set[PeerConnection] = set()  # those that may still send messages for entities
        calls = self._store_calls = StoreCalls(runtime, store) if store is not None else None
        self.store_membership: StoreMembership | None = (
            StoreMembership(self.cluster, calls, self._is_idle, self._on_clusters_merged) if calls is not None else None
        )
        if (membership := self.store_membership) is not None:
            membership.on_read.append(lambda: connector.use_stored_secrets(membership.table.secrets))
        self.data: DataService = self._create_data_service()

        self._ended: MembershipEnded | None = None  # set if this node does not join again
        self._leave_requested = self._handed_over = self._refuses_clients = False
        self._nursery = ServiceNursery(runtime.name)
        self._handing_over = anyio.Lock()
        self.node.handlers[FrameKind.SUBSCRIBE] = self._on_subscribe
        self.node.handlers[FrameKind.LEAVING] = self._on_client_drained
        runtime.event_stream.initial_events = self._initial_events
        runtime.shutdown.add_step("drain", self._hand_over)
        runtime.shutdown.add_limited_step("leave", "leaving the cluster", self._leave_at_end)
        runtime.shutdown.add_step("actors", self._singletons.release_leases)

    def _create_data_service(self) -> DataService:
        """Create the service of the shared values and, if there is a store, that of the durable actors."""
        codec = StateCodec(self.node.codec, self.write_ref, self._read_stored_ref, warn=self.runtime.log.warning)
        calls = self._store_calls
        if calls is not None:
            messages = StateCodec(self.node.codec, self.node.peers.write_ref, self._read_message_ref, foreign=True)
            wake, forget = self.sharding.wake_entity, self.sharding.forget_entity
            self.runtime.persistence = PersistenceService(self.runtime, calls, codec, messages, wake, forget)
        return DataService(self.cluster, codec, calls)

    def _create_entity_store(self, shard_type: str, num_shards: int) -> EntityStore:
        """Create the store for the remembered entities of a type."""
        if self._store_calls is None:
            raise UsageError(f"{shard_type!r} has remember_entities=True: give its system a store, such as store='state.db'")
        return DurableEntityStore(self.runtime.log, self._store_calls, shard_type, num_shards)

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        """The whole life of a node. Each service starts after those that it needs, and ends before them."""
        async with (
            self.node.listen() as listener,
            self.runtime.open(),
            self.runtime.open_persistence(),
            self.node.open(listener),
            self.cluster.open(),
            self._discovery.open() if self._discovery is not None else nullcontext(),
            self.store_membership.open() if self.store_membership is not None else nullcontext(),
            self._receptionist.registry.open(),
            self.topics.registry.open(),
            self._barriers.open(),
            self.data.open(),
            self.sharding.open(),
            self._singletons.open(),
            self._nursery.open(),
            self.runtime.run_actors(),
        ):
            yield

    async def wait_for_start(self) -> None:
        """Wait until the block may begin. Without seeds, a program expects that its node is a member at once."""
        if self._required_quorum:
            await self.wait_for(self._required_quorum)
        elif not self.cluster.has_seeds:
            with anyio.move_on_after(JOIN_TIMEOUT):
                while self.cluster.looks_for_cluster:
                    await self.cluster.changed.wait()

    def spawn(self, behavior: Behavior[Any], name: str | None = None, *, mailbox: Mailbox | None = None) -> ActorRef[Any]:
        """Start an actor at the top of the tree, or a behaviour that spreads over the cluster."""
        if issubclass(type(behavior), Sharded):
            return self._spawn_sharded(cast("Sharded[Any]", behavior), name, mailbox)
        if isinstance(behavior, Projection):
            actor = self.runtime.require_persistence().projection_actor(name, behavior)
            singleton = Singleton(actor, behavior.role, stop_message=None, message_types=(NoneType,))  # it takes no messages
            return self._singletons.spawn(singleton, name, mailbox, needs_store=True)
        if isinstance(behavior, Broadcasted):
            return spawn_broadcasted(self.cluster, behavior, name, mailbox)
        if isinstance(behavior, Singleton):
            return self._singletons.spawn(behavior, name, mailbox)
        return self.runtime.spawn_cell(behavior, name, mailbox=mailbox).ref

    def _spawn_sharded(self, sharded: Sharded[Any], name: str | None, mailbox: Mailbox | None) -> ActorRef[Any]:
        if sharded.event_retention < math.inf:
            self.runtime.require_persistence()
        ref = self.sharding.spawn(sharded, name, mailbox)
        if self.runtime.persistence is not None and name is not None:
            self.runtime.persistence.retain_events(name, sharded.event_retention)
        return ref

    # --- Waiting for the cluster --------------------------------------------------------------------------------------

    async def wait_for(self, n: int, *, timeout: float = 60.0) -> None:
        """Wait until ``n`` members are up and their shards stay; see `ClusteredActorSystem.wait_for`."""
        check_count("n", n, 1)
        check_seconds("timeout", timeout)
        self.runtime.check_running()
        await checkpoint()
        with anyio.move_on_after(timeout):
            while True:
                while not self._are_up(n):
                    if self._ended is not None:
                        raise self._end_error(self._ended)
                    await self.cluster.changed.wait()
                await self.sharding.settle()
                if self._are_up(n):
                    return
        members = self.cluster.members
        up = sum(member.status == MemberStatus.UP for member in members)
        text = f"{self.runtime.name}: {up} of {n} members {'is' if up == 1 else 'are'} up after {timeout:g} s"
        if self._are_up(n):
            text += ", but their shards still move"
        if not members:
            node_id = self.runtime.node_id
            text += f"; {node_id} has joined none: the log says which nodes or store it did not reach, or why it was refused"
        raise WaitTimeoutError(text)

    def _are_up(self, n: int) -> bool:
        state, uid = self.cluster.state, self.runtime.uid
        up = [member for member in state.members if member.status == MemberStatus.UP]
        return state.converged and len(up) >= n and any(member.uid == uid for member in up)

    async def barrier(self, name: str, n: int, *, timeout: float = 60.0) -> None:
        """Wait at a barrier; see `ClusteredActorSystem.barrier`."""
        self.runtime.check_running()
        check_name(name, "barrier")
        check_count("n", n, 1)
        check_seconds("timeout", timeout)
        ended = self.cluster.gossip.ended
        if ended is not None and not ended.moves:
            await checkpoint()
            raise self._end_error(ended)
        await self._barriers.wait(name, n, timeout)

    # --- Leaving the cluster ------------------------------------------------------------------------------------------

    async def leave(self) -> None:
        """Leave the cluster, and wait until the others have agreed; see `ClusteredActorSystem.leave`."""
        if self._ended is None:
            self.runtime.check_running()
            if not self._leave_requested:  # in its own task, because the node goes on leaving if the caller is cancelled
                self._leave_requested = True
                self._nursery.start_soon(self._leave, "leaving")
        await self._wait_ended()
        await checkpoint()

    async def _leave(self) -> None:
        self._leave_requested = True
        await self._hand_over()
        self.cluster.leave()
        await self._wait_ended()
        if self._discovery is not None:
            await self._discovery.withdraw()

    async def _wait_ended(self) -> None:
        while self._ended is None:
            await self.cluster.changed.wait()

    async def _leave_at_end(self) -> None:
        """Leave in agreement with the others; at once if the block is cancelled or the time of the phase is over."""
        try:
            await self._leave()
        finally:
            self.cluster.leave(wait=False)

    async def _hand_over(self) -> None:
        """Move singletons, shards, shared values and then clients to other nodes.

        `leave` and two phases of the shutdown call it. After it has finished once, further calls do nothing.
        """
        async with self._handing_over:
            if self._handed_over or self._ended is not None:
                return
            if self.cluster.members:
                self.node.cluster_log.info("leaving the cluster: shards, singletons and clients move to other nodes first")
            until = current_time() + self.runtime.all_settings.sharding.leave_timeout
            self.sharding.stop_hosting(until)
            await self._singletons.hand_over()
            await self.sharding.hand_over(until)  # after the singletons: stopped entities must not start again
            await self.data.hand_over(max(until - current_time(), 1.0))
            with anyio.CancelScope(deadline=max(until, current_time() + self.node.link_settings.close_timeout)):
                await self.drain_clients()
            # Asks that moved with their shards are answered through this node, and other shards may be moving, too.
            left = max(until - current_time(), RELAY_TIMEOUT)
            await _wait_until(lambda: not (self.sharding.holds_messages or self.node.peers.has_relayed_asks), left)
            released = set(self._barriers.releases)  # parties that may never continue if this node ends before they do
            await _wait_until(lambda: released.isdisjoint(self._barriers.releases), RELAY_TIMEOUT)
            self._handed_over = True

    async def drain_clients(self) -> None:
        """Ask clients to send messages for entities to other nodes, and wait until they have confirmed it.

        A confirmation arrives after the client's earlier messages, so it may take long while bytes still arrive.
        """
        others = [member for member in self.cluster.members if member.uid != self.runtime.uid]
        if not any(map(self.takes_clients, others)):
            return  # clients could connect to no other node
        self._refuses_clients = True
        for connection in [each for each in self.node.connections if each.peer is None]:
            with suppress(LinkClosedError):
                connection.link.write_always(FrameKind.LEAVING, b"")
                self._draining_clients.add(connection)
        before = -1
        while before != (received := sum(each.link.statistics().bytes_in for each in self._draining_clients)):
            before = received
            await _wait_until(lambda: not self._draining_clients, self.node.link_settings.close_timeout)

    def _on_client_drained(self, connection: PeerConnection, body: memoryview) -> None:
        """A client confirms that it sends no more messages for entities to this node."""
        self._draining_clients.discard(connection)

    def down(self, node: Member | str) -> None:
        """Declare a member down; see `ClusteredActorSystem.down`."""
        wanted, members = node.uid if isinstance(node, Member) else node, self.cluster.members
        uids = [member.uid for member in members if wanted in (member.uid, member.node_id)]  # two while a node starts again
        if not uids:
            raise UsageError(f"{node!s:.100} is no member: these are {', '.join(each.node_id for each in members)}")
        self.cluster.down(uids, f"requested on {self.runtime.node_id}")

    # --- The end of a membership --------------------------------------------------------------------------------------

    def _on_membership_ended(self, ended: MembershipEnded) -> None:
        if not ended.moves:
            self._barriers.close(self._end_error(ended))
        if ended.left:
            self._ended = ended
            if self.cluster.members:
                self.node.cluster_log.info("left the cluster: %s", ended.why)
            else:
                self.node.cluster_log.info("stops before it has joined a cluster")
            self.sharding.node_left()
            self._singletons.node_left()
            return
        if ended.moves or self._rejoins:  # a node that moves to a larger cluster was not declared down
            what = "moves to another cluster" if ended.moves else "is down and joins again as a new member"
            self.node.cluster_log.warning("this node %s: %s", what, ended.why)
        else:
            self._ended = ended
            self.node.cluster_log.error("this node is down and stops its actors: %s", ended.why)
        self.sharding.node_downed()
        self._singletons.node_downed()
        if self._ended is not None:
            self._nursery.start_soon(partial(self._fail, self._end_error(ended)), "end")
            return
        self._disconnect()
        if self.hosts_nothing:
            self._join_again()  # at once, so that calls after this one concern the new membership
        else:
            self._nursery.start_soon(self._join_when_stopped, "rejoin")

    def _end_error(self, ended: MembershipEnded) -> Exception:
        """The error for calls that wait for the cluster when this node is no longer a member."""
        if ended.left:
            return SystemClosedError(f"{self.runtime.node_id} has left the cluster: {ended.why}")
        return NodeDownedError(f"{self.runtime.node_id} is down: {ended.why}")

    async def _fail(self, error: Exception) -> None:
        """End the block of the system with an error."""
        await checkpoint()
        self.runtime.stop_actors()
        raise error

    async def _join_when_stopped(self) -> None:
        """Join again when the former shards and singletons have stopped: others start them when they see the new member."""
        await _wait_until(lambda: self.hosts_nothing, REJOIN_TIMEOUT)
        self._join_again()

    def _join_again(self) -> None:
        self._disconnect()  # also connections that were made meanwhile with the former uid
        self.runtime.uid = self.runtime.env.uid()
        self.cluster.rejoin()
        if self._leave_requested:
            self.cluster.leave()

    def _disconnect(self) -> None:
        self.node.peers.disconnect(f"{self.runtime.node_id} joins again as a new member")

    @property
    def hosts_nothing(self) -> bool:
        """Whether no shard and no singleton runs on this node."""
        return self.sharding.hosts_nothing and self._singletons.hosts_nothing

    def _is_idle(self) -> bool:
        """Whether this node hosts nothing, and has stored all changes."""
        persistence = self.runtime.persistence
        return self.hosts_nothing and (persistence is None or not persistence.statistics().waiting)

    # --- Changes of the cluster ---------------------------------------------------------------------------------------

    def _on_cluster_changed(self) -> None:
        self.runtime.publish(ClusterState, *astuple(self.cluster.state))
        self.sharding.cluster_changed()
        self._receptionist.registry.cluster_changed()
        self.topics.registry.cluster_changed()
        self.topics.followed.feeds.update_sources()
        self._barriers.changed()
        self._singletons.cluster_changed()
        self.topology.changed()

    def _on_clusters_merged(self) -> None:
        """Find out what the other cluster has changed in the store. Otherwise, actors would answer from old states."""
        self.sharding.reload_remembered()
        if self.runtime.persistence is not None:
            self.runtime.persistence.check_claims()

    def _initial_events(self, event_types: EventTypes) -> Iterable[Event]:
        """The events that a new subscriber receives first: they describe the present state."""
        if event_types == (Event,):
            return ()
        state = self.cluster.state
        members = [make(*fields) for make, fields in current_events(state)]
        events = (*members, state, *self.topics.clients.present())
        return [event for event in events if isinstance(event, event_types)]

    # --- Connections: the methods of `ClusterHooks` -------------------------------------------------------------------

    @property
    def cluster_id(self) -> int:
        return self.cluster.state.cluster

    def peer_connected(self, peer: Peer) -> None:
        self.cluster.connected(peer)
        self._receptionist.registry.state.connected(peer.uid)
        self.topics.registry.state.connected(peer.uid)
        self.topics.followed.feeds.update_sources()
        self.data.connected(peer.uid)

    def connection_ended(self, connection: PeerConnection) -> None:
        self._draining_clients.discard(connection)
        self._receptionist.clients.ended(connection)
        self.topology.clients.ended(connection)
        self.topics.connection_ended(connection)
        if connection.peer is not None and self.cluster.has_left:
            self._receptionist.registry.cluster_changed()
            self.topics.registry.cluster_changed()

    def connections_closing(self) -> None:
        self.topics.followed.stop_publishing()

    def connection_refused(self, peer: Peer) -> None:
        self.cluster.connection_refused(peer.uid)

    def refused_as_gone(self, peer: Peer) -> None:
        self.cluster.refused_as_gone(peer.host, peer.port)

    async def exchange_views(self, link: Link) -> None:
        await self.cluster.exchange_views(link)

    def was_removed(self, uid: int) -> bool:
        view = self.cluster.gossip.view
        return view is not None and view.was_removed(uid)

    def take_back(self, peer: Peer, unsent: list[BufferedMessage]) -> list[BufferedMessage]:
        return self._singletons.take_back(peer, self.sharding.take_back(peer, unsent))

    def member_address(self, uid: int) -> tuple[str, int] | None:
        member = self.cluster.by_uid.get(uid)
        return member.address if member is not None else None

    def takes_clients(self, member: Member) -> bool:
        """Whether clients may connect to a member."""
        return self.runtime.all_settings.receptionist.role in ("", *member.roles)

    def refusal_of_clients(self) -> HandshakeError | None:
        if self.takes_clients(self.cluster.self_node):
            return None
        node_id, role = self.runtime.node_id, self.runtime.all_settings.receptionist.role
        return HandshakeError("receptionist", f"{node_id} takes no clients: connect to a node with the role {role!r}")

    def is_exposed(self, address: ActorAddress) -> bool:
        return self._receptionist.knows(address)

    def _on_subscribe(self, connection: PeerConnection, body: memoryview) -> None:
        """A client requests the state of the cluster, and its changes."""
        if connection.subscribed:  # the reply is much larger than the request
            raise ProtocolError("a second SUBSCRIBE on one connection: changes are sent without one")
        if self.cluster.has_left or self._refuses_clients:
            connection.link.close("the node leaves its cluster")
            return
        connection.subscribed = True
        self._receptionist.client_subscribed(connection)  # before the state, with which the client enters its block
        self.topics.clients.connected(connection)
        self.topology.client_subscribed(connection)

    def write_ref(self, ref: ActorRef[Any]) -> tuple[int, bytes] | None:
        if isinstance(ref, AllMembersRef):
            return refs.pack_broadcast(ref.name)
        return self.sharding.write_ref(ref) or self._singletons.write_ref(ref)

    def read_ref(self, code: int, payload: memoryview) -> ActorRef[Any]:
        match code:
            case refs.ENTITY:
                shard_type, entity_id = refs.unpack_entity(payload)
                ref = self.sharding.resolve_entity(shard_type, entity_id)
                if ref is None:  # `resolve_stored` would create a region for each of a client's unknown types
                    raise DecodeError(f"{shard_type}/{entity_id}: no such sharded type here")
                return ref
            case refs.BROADCAST:
                return AllMembersRef(self.cluster, refs.unpack_broadcast(payload))
            case refs.SINGLETON:
                address = refs.unpack_address(payload)
                # The node that has encoded the ref may end, so a singleton of this node comes first.
                return self._singletons.resolve_singleton(address.path) or self.node.resolve_address(address, dial=True)
            case _:
                raise DecodeError(f"extension type {code} is no ref")

    def _read_stored_ref(self, code: int, payload: memoryview) -> ActorRef[Any]:
        """Decode a ref in a stored state or event."""
        if code == refs.ENTITY:
            return self.sharding.resolve_stored(*refs.unpack_entity(payload))
        return self.read_ref(code, payload)

    def _read_message_ref(self, code: int, payload: memoryview) -> ActorRef[Any]:
        """Decode a ref in a stored message. Its actor or ask may have ended since."""
        if code == refs.ADDRESS:
            address = refs.unpack_address(payload)
            # The message may be older than the cluster, and then the address of its sender may belong to a stranger.
            return self.node.resolve_address(address, dial=not address.uid or address.uid in self.cluster.by_uid)
        return self._read_stored_ref(code, payload)

    # --- Sharded types; see `ClusteredActorSystem` --------------------------------------------------------------------

    def entity_ref(self, shard_type: str, entity_id: str) -> ActorRef[Any]:
        self.runtime.check_running()
        return self._look_up(shard_type, lambda name: self.sharding.resolve_entity(name, entity_id))

    def shard_homes(self, shard_type: str) -> tuple[Member | None, ...]:
        homes = {shards.name: shards.homes for shards in self.sharding.shard_types()}
        members = self.cluster.members
        return tuple(members[home] if home >= 0 else None for home in self._look_up(shard_type, homes.get))

    def entity_home(self, shard_type: str, entity_id: str) -> Member | None:
        check_entity_message(shard_type, entity_id)
        return self.cluster.by_uid.get(self._look_up(shard_type, lambda name: self.sharding.entity_home(name, entity_id)))

    def sharding_statistics(self, shard_type: str) -> ShardingStatistics:
        return self._look_up(shard_type, self.sharding.spawned_region).statistics()

    def region_state(self, shard_type: str) -> RegionState:
        return self._look_up(shard_type, self.sharding.spawned_region).state()

    def _look_up(self, shard_type: str, find: Callable[[str], T | None]) -> T:
        """Look something up by the name of a sharded type."""
        found = find(shard_type) if isinstance(shard_type, str) else None
        if found is None:
            raise UnknownActorError(
                f"{self.runtime.node_id} has no sharded type {shard_type!r:.300}: spawn it here, too, as a proxy if "
                "it is to route only"
            )
        return found


async def _wait_until(is_true: Callable[[], bool], timeout: float) -> None:
    """Wait for a condition that causes no event when it becomes true, at most for ``timeout`` seconds."""
    with anyio.move_on_after(timeout):
        while not is_true():  # noqa: ASYNC110
            await anyio.sleep(POLL_INTERVAL)
