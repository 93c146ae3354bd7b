"""The state of the cluster for clients: members, and homes of shards.

`ClientFeed` sends it to them. `ReceptionistService` has a `ClientFeed` of its own for the services.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import anyio

from casty_trio._base.errors import LinkClosedError, LinkFullError
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._cluster.remote.connection import PeerConnection
from casty_trio._wire.transport import messages
from casty_trio._wire.transport.frames import FrameKind
from casty_trio.errors import MessageTooLargeError

RESEND_INTERVAL: Final = 60.0
"""Seconds after which a node tries again to send data that exceeded a client's limit for messages."""


class ClientFeed:
    """Replicates the cluster's state or its services to subscribed clients: first a full snapshot, then each change.

    If a client cannot receive a change because its connection is full, a task sends it all data as soon as there is room.

    Parameters:
        cluster: the membership of this node.
        kind: the kind of the frames.
        content: the name of the data, for logs.
        pack: returns the frames with all data.

    Attributes:
        version: the number of the current version of the data.
    """

    def __init__(self, cluster: ClusterService, kind: int, content: str, pack: Callable[[], list[bytes]]) -> None:
        self._cluster = cluster
        self._kind = kind
        self._content = content
        self._pack = pack
        self._packed: list[bytes] = []  # the frames with all data of this version, once they were needed
        self._versions: dict[PeerConnection, int] = {}  # the version that each client has; 0 for none
        self.version: int = 1

    def subscribed(self, connection: PeerConnection) -> None:
        """Send a full snapshot to a new client, and subscribe the client to changes.

        A snapshot that would fill over half of the connection's queue is sent gradually, by a background task.
        """
        self._versions[connection] = 0
        frames = self.all_frames()
        # Other data needs room in the queue, too.
        if sum(map(len, frames)) > self._cluster.node.link_settings.queue // 2:
            self._start_sending(connection)
        else:
            self._write(connection, frames)

    def ended(self, connection: PeerConnection) -> None:
        self._versions.pop(connection, None)

    def changed(self, pack_change: Callable[[], list[bytes]]) -> None:
        """Send a change to all clients; ``pack_change`` returns its frames."""
        self.version += 1
        self._packed = []
        current = [connection for connection, version in self._versions.items() if version == self.version - 1]
        frames = pack_change() if current else []
        for connection in current:  # the others get all data from their task
            self._write(connection, frames)

    def all_frames(self) -> list[bytes]:
        """The frames of a full snapshot. They are cached until the next change."""
        if not self._packed:
            self._packed = self._pack()
        return self._packed

    def _write(self, connection: PeerConnection, frames: list[bytes]) -> None:
        self._versions[connection] = 0
        try:
            for frame in frames:
                connection.link.write(self._kind, frame)
            self._versions[connection] = self.version
        except LinkClosedError:
            pass  # the client gets the data from its next contact
        except LinkFullError, MessageTooLargeError:
            self._start_sending(connection)

    def _start_sending(self, connection: PeerConnection) -> None:
        self._cluster.node.nursery.start_soon(partial(self._send_all, connection), f"{self._content} for a client")

    async def _send_all(self, connection: PeerConnection) -> None:
        """Send a full snapshot to a client as its connection has room. Repeat this if the data has changed meanwhile."""
        while self._versions.get(connection, self.version) != self.version:
            try:
                # Raises if a frame is too large, before the client gets the others and has to keep them.
                await connection.link.wait_for_room(self._kind, max(self.all_frames(), key=len))

                # The data may change while a frame waits for room, so the version is noted before the first one.
                version = self.version
                for frame in self.all_frames():
                    await connection.link.send(self._kind, frame)
            except LinkClosedError:
                return
            except MessageTooLargeError as error:
                text = "the %s cannot be sent to %s: %s"
                key = self._content, connection.link.peer.node_id
                self._cluster.node.throttled_log.warning(key, text, self._content, connection, error)
                if self._kind == FrameKind.STATE:  # a client cannot work without it
                    connection.link.close(f"the {self._content} is too large for you")
                    return
                await anyio.sleep(RESEND_INTERVAL)
            else:
                # The client may have gone meanwhile, and must not get an entry again.
                if connection in self._versions:
                    self._versions[connection] = version


class ClientTopology:
    """Sends the state of the cluster to the subscribed clients.

    Parameters:
        cluster: the membership of this node.
        shard_types: returns the homes of the shards of all types.
    """

    def __init__(self, cluster: ClusterService, shard_types: Callable[[], tuple[messages.ShardTypeState, ...]]) -> None:
        self._cluster = cluster
        self._shard_types = shard_types
        self._state: messages.StateFrame | None = None
        self.clients: ClientFeed = ClientFeed(
            cluster, FrameKind.STATE, "state of the cluster", lambda: [messages.pack(self._state)]
        )

    def client_subscribed(self, connection: PeerConnection) -> None:
        """Send the members and the homes of shards to a new client, and subscribe it to their changes."""
        self.changed()
        self.clients.subscribed(connection)

    def changed(self) -> None:
        """Send the members and the homes of shards to the clients, if they have changed since they were last sent."""
        state = self._cluster.state
        role = self._cluster.runtime.all_settings.receptionist.role
        members = state.members or (self._cluster.self_node,)  # a node accepts clients before it has joined a cluster
        unreachable = {member.uid for member in state.unreachable}
        rows = tuple(
            messages.MemberState(m.node_id, m.host, m.port, m.uid, str(m.status), m.roles, m.uid in unreachable)
            for m in members
        )
        leader_index = state.members.index(state.leader) if state.leader is not None else -1
        frame = messages.StateFrame(state.cluster, rows, leader_index, self._shard_types(), role)
        if frame != self._state:
            self._state = frame
            self.clients.changed(self.clients.all_frames)
