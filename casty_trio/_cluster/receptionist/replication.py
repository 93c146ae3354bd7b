"""Runs a `PagedRegistry` on the connections of a node. The services have one registry, and the topics have another."""

import math
from collections.abc import Callable, Iterator
from typing import Final

import anyio

from casty_trio._actors.services.local_receptionist import next_report
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._base.refs.address import ActorAddress
from casty_trio._cluster.membership.machine_driver import WakeupTimer
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._cluster.receptionist import registry as protocol
from casty_trio._cluster.receptionist.pages import PagedRegistry
from casty_trio._cluster.receptionist.registry import Message, PageMessage, RegistryEntry
from casty_trio._cluster.remote.connection import PeerConnection

COMPARE_INTERVAL: Final = 1.0
"""Seconds between two comparisons of this node's registry with that of another member, which find lost changes."""


class RegistryService:
    """A replicated registry of actors.

    Received messages are handled immediately. A task sends the changes of this node at a limited rate, so that changes in
    quick succession travel together.

    Parameters:
        cluster: the membership of this node.
        kind: the `FrameKind` of its messages: SERVICES or TOPICS.
        changed: called immediately with the keys under which entries have changed, but not by `add` and `remove`.
        max_pages: how many times this node may fill the limits of one `Registry`.

    Attributes:
        state: the registry as this node sees it. Use `add` and `remove` to change it.
        members: the other nodes whose entries it has, by uid.
        withdrawn: the uids of the leaving nodes, whose actors get no new work. This node may be one of them.
    """

    def __init__(
        self, cluster: ClusterService, kind: int, changed: Callable[[tuple[str, ...]], None], max_pages: int = 1
    ) -> None:
        self._cluster = cluster
        self._kind = kind
        self._changed = changed
        self._max_pages = max_pages
        self._now = cluster.runtime.env.now
        self._next_flush = -math.inf
        self._progress = anyio.Event()  # set and replaced when `awaited` may have changed
        self.state: PagedRegistry = self._new_registry()
        self.members: dict[int, Member] = {}
        self.withdrawn: set[int] = set()
        self._timer = WakeupTimer(self._now, self._next_wakeup, self._tick)
        cluster.node.handlers[kind] = self._on_frame

    def _new_registry(self) -> PagedRegistry:
        uid = self._cluster.runtime.uid
        return PagedRegistry(uid, COMPARE_INTERVAL, self._send, self._changed, now=self._now, max_pages=self._max_pages)

    async def run(self) -> None:
        """Send this node's changes to all members, and regularly compare registries with one of them, until cancelled."""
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

    def withdraw(self, uid: int) -> None:
        """Add a node to `withdrawn`. Its entries stay, because they admit the messages that clients have already sent."""
        connected = [each.link.peer.uid for each in self._cluster.node.connections]  # a joining node has no members yet
        self.withdrawn &= {self.state.uid, *self.members, *connected}
        self.withdrawn.add(uid)
        self._changed((*self.state.remote_keys(), *(entry.lookup_key for entry in self.state.own)))

    def remote_entries(self, key: str) -> Iterator[tuple[RegistryEntry, ActorAddress]]:
        """The entries of other members under a key, in no particular order."""
        for uid, entry in self.state.remote_entries(key):
            yield entry, self.address_of(uid, entry)

    def address_of(self, uid: int, entry: RegistryEntry) -> ActorAddress:
        """The address of the actor in an entry of the member ``uid``."""
        return ActorAddress(self._cluster.runtime.name, entry.path, *self.members[uid].address, uid, entry.incarnation)

    @property
    def awaited(self) -> list[Member]:
        """The members that are up, and whose entries have not arrived yet."""
        return [each for each in self._cluster.members if each.status == MemberStatus.UP and each.uid in self.state.awaited]

    async def settle(self) -> None:
        """Wait until each member that is up has sent its entries."""
        while self.awaited:
            await self._progress.wait()

    def _notify(self) -> None:
        self._progress.set()
        self._progress = anyio.Event()

    def cluster_changed(self) -> None:
        """Pass the current members to the registry. It drops the entries of exiting, down and removed members.

        After this node has left the cluster, it keeps the entries of each member to which it is still connected.
        """
        # After this node has left, its actors still send messages while they stop.
        uid = self._cluster.runtime.uid
        node = self._cluster.node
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
        self._notify()

    def _rejoin(self) -> None:
        """Start a new registry with only the entries of this node, after it has joined again under a new uid."""
        previous, self.state, self.members = self.state, self._new_registry(), {}
        for entry in previous.own:
            self.state.add(entry)
        self._changed((*previous.remote_keys(), *(entry.lookup_key for entry in previous.own)))

    def _on_frame(self, connection: PeerConnection, body: memoryview) -> None:
        """Handle a frame of this registry.

        Raises:
            ProtocolError: the frame is malformed or too large.
        """
        self.state.receive(connection.link.peer.uid, protocol.unpack(body))
        self._notify()

    def _send(self, uid: int, message: Message | PageMessage) -> None:
        """Send a message to a member, without retries. The regular comparison of the registries makes up for a loss."""
        # All pages together may be larger than the queue of a connection, and must leave room for the messages of actors.
        connection = self._cluster.connections.connection_to(uid)
        if isinstance(message, PageMessage) and message.number and connection is not None and connection.link.is_congested:
            return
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
