"""Services of all nodes, as one node sees them, and the replicated registry behind them.

`RegistryService` runs a `Registry`. The services have one, and the topics have another (`TopicService`).

`ReceptionistService` connects the registry of the services with the local receptionist and with clients. `LocalReceptionist`
(in `actors.local_receptionist`) handles the messages of programs and their subscriptions. It calls this service for
everything that concerns other nodes.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Iterator
from contextlib import asynccontextmanager
from typing import Any, Final

from casty_trio.actors.local_receptionist import RemoteListings, next_report
from casty_trio.actors.local_refs import LocalRef
from casty_trio.actors.service_nursery import ServiceNursery
from casty_trio.cluster.client_topology import ClientFeed
from casty_trio.cluster.service import ClusterService
from casty_trio.cluster.state_machines import WakeupTimer
from casty_trio.model.address import ActorAddress
from casty_trio.model.behavior import behavior_message_types
from casty_trio.model.context import Behavior
from casty_trio.model.member import Member, MemberStatus
from casty_trio.model.ref import ActorRef
from casty_trio.model.services import ServiceEntry, ServiceKey
from casty_trio.registry import registry as protocol
from casty_trio.registry.registry import Message, Registry, RegistryEntry
from casty_trio.remote.connection import PeerConnection
from casty_trio.transport import messages
from casty_trio.transport.frames import FrameKind

COMPARE_INTERVAL: Final = 1.0
"""Seconds between two comparisons with another member, each in turn. They find changes that were lost."""


# --- The registry -----------------------------------------------------------------------------------------------------


class RegistryService:
    """A replicated registry of actors.

    Received messages are handled at once. A task sends the changes of this node at a limited rate, so that changes in quick
    succession travel together.

    Parameters:
        cluster: the membership of this node.
        kind: the kind of frames.
        changed: called at once with the keys under which entries have changed, but not by `add` and `remove`.

    Attributes:
        state: the registry as this node sees it. Use `add` and `remove` to change it.
        members: the other nodes whose entries it has, by uid.
    """

    def __init__(self, cluster: ClusterService, kind: int, changed: Callable[[tuple[str, ...]], None]) -> None:
        self._cluster = cluster
        self._kind = kind
        self._changed = changed
        self._next_flush = -math.inf
        self.state: Registry = self._new_registry()
        self.members: dict[int, Member] = {}
        self._now = cluster.runtime.env.now
        self._timer = WakeupTimer(self._now, self._next_wakeup, self._tick)
        cluster.node.handlers[kind] = self._on_frame

    def _new_registry(self) -> Registry:
        return Registry(self._cluster.runtime.uid, COMPARE_INTERVAL, self._send, self._changed)

    async def run(self) -> None:
        """Send changes, and compare with other members when it is time."""
        await self._timer.run()

    def add(self, entry: RegistryEntry) -> None:
        """Register an actor of this node.

        Raises:
            UsageError: there is no room.
        """
        self.state.add(entry)
        self._timer.wake()

    def remove(self, entry: RegistryEntry) -> None:
        self.state.remove(entry)
        self._timer.wake()

    def remote_entries(self, key: str) -> Iterator[tuple[RegistryEntry, ActorAddress]]:
        """The entries of other members under a key, in no particular order."""
        name = self._cluster.runtime.name
        for uid, entry in self.state.remote_entries(key):
            yield entry, ActorAddress(name, entry.path, *self.members[uid].address, uid, entry.incarnation)

    def cluster_changed(self) -> None:
        """Update the members. The entries of exiting, down and removed ones are dropped.

        After this node has left, its actors still send messages while they stop. So it keeps the entries of another member
        until the connection to it ends.
        """
        uid, node = self._cluster.runtime.uid, self._cluster.node
        if self.state.uid != uid:
            self._rejoin()
        before = self.members.keys()
        if self._cluster.has_left:
            members = self.members.values()
            self.members = {m.uid: m for m in members if node.peers.connection_to(m.address, m.uid) in node.connections}
        else:
            self.members = {m.uid: m for m in self._cluster.members if m.status < MemberStatus.EXITING and m.uid != uid}
        if self.members.keys() != before:
            self.state.set_members(self._now(), self.members)
            self._timer.wake()

    def _rejoin(self) -> None:
        """This node has joined again as a new member: keep its own entries only, which have new addresses."""
        former, self.state, self.members = self.state, self._new_registry(), {}
        for entry in former.own:
            self.state.add(entry)
        self._changed((*former.remote_keys(), *(entry.lookup_key for entry in former.own)))

    def _on_frame(self, connection: PeerConnection, body: memoryview) -> None:
        """Handle a frame of this registry.

        Raises:
            ProtocolError: the frame is malformed or too large.
        """
        self.state.receive(connection.link.peer.uid, protocol.unpack(body))

    def _send(self, uid: int, message: Message) -> None:
        """Send a message. If it is lost, the next comparison repairs that."""
        self._cluster.connections.write(
            uid, self._kind, protocol.pack(message), "the list of the services and topics on this node"
        )

    def _tick(self) -> None:
        """Send the changes of this node, and compare with another member, if it is time."""
        started = self._now()
        if self.state.has_unsent and started >= self._next_flush:
            self.state.flush()
            self._next_flush = next_report(started, self._now())
        self.state.tick(self._now())

    def _next_wakeup(self) -> float:
        return min(self.state.next_wakeup, self._next_flush if self.state.has_unsent else math.inf)


# --- The receptionist -------------------------------------------------------------------------------------------------


class ReceptionistService(RemoteListings):
    """The services of all nodes, as one node sees them."""

    def __init__(self, cluster: ClusterService) -> None:
        self.cluster: ClusterService = cluster
        self._client_entries: dict[str, frozenset[ServiceEntry]] = {}  # the services that clients know, by key
        self.clients: ClientFeed = ClientFeed(cluster, FrameKind.LISTINGS, "services of the cluster", self._pack_all)
        services = cluster.runtime.services
        services.remote = self
        self.registry: RegistryService = RegistryService(cluster, FrameKind.SERVICES, services.changed)
        self._nursery = ServiceNursery(cluster.runtime.name)

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        """Exchange the registered services with other members."""
        async with self._nursery.open():
            self._nursery.start_soon(self.registry.run, "services")
            yield

    def knows(self, address: ActorAddress) -> bool:
        """Whether an actor, on any node, offers a service."""
        if address.uid == self.cluster.runtime.uid:
            return self.cluster.runtime.services.exposed(address.path, address.incarnation) is not None
        return self.registry.state.has_remote(address.uid, address.path, address.incarnation)

    # --- Clients ------------------------------------------------------------------------------------------------------

    def client_subscribed(self, connection: PeerConnection) -> None:
        """Send all services to a new client."""
        self.report(self.cluster.runtime.services.changed_names)  # so that `_pack_all` includes them
        self.clients.subscribed(connection)

    def report(self, names: Collection[str]) -> None:
        added, removed = list[ServiceEntry](), list[ServiceEntry]()
        for key in sorted(names):
            local = [ref.address for ref in self.cluster.runtime.services.offering(key)]
            remote = [address for _, address in self.registry.remote_entries(key)]
            before = self._client_entries.pop(key, frozenset())
            after = frozenset(ServiceEntry(key, address) for address in (*local, *remote))
            added += sorted(after - before)
            removed += sorted(before - after)
            if after:
                self._client_entries[key] = after
        if added or removed:
            self.clients.changed(lambda: self._frames(self.clients.version - 1, added, removed))

    def _pack_all(self) -> list[bytes]:
        entries = self._client_entries
        return self._frames(0, (entry for key in sorted(entries) for entry in sorted(entries[key])))

    def _frames(self, base: int, added: Iterable[ServiceEntry], removed: Iterable[ServiceEntry] = ()) -> list[bytes]:
        part = min(messages.PART, self.cluster.node.link_settings.max_message // 2)
        return messages.frames_of(base, self.clients.version, added, removed, part=part)

    # --- Calls of the local receptionist ------------------------------------------------------------------------------

    def check(self, ref: LocalRef[Any], behavior: Behavior[Any], keys: Iterable[ServiceKey[Any]]) -> None:
        types = behavior_message_types(behavior) or behavior_message_types(ref.cell.behavior.initial)
        self.cluster.node.codec.register_handled(types, f"the behaviour of {ref.path}")
        for key in keys:
            self.registry.state.check_room(_entry(key.name, ref))

    def register(self, name: str, ref: LocalRef[Any]) -> None:
        self.cluster.node.codec.register_sendable(behavior_message_types(ref.cell.behavior.initial))
        self.registry.add(_entry(name, ref))

    def deregister(self, name: str, ref: LocalRef[Any]) -> None:
        self.registry.remove(_entry(name, ref))

    def refs(self, name: str) -> Iterable[ActorRef[Any]]:
        return [self.cluster.node.peers.ref(address, dial=True) for _, address in self.registry.remote_entries(name)]


def _entry(name: str, ref: LocalRef[Any]) -> RegistryEntry:
    return RegistryEntry(name, ref.path, ref.incarnation)
