"""The connections of a node to the members and seeds of its cluster. The cluster's services send their frames here."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from casty_trio._actors.refs import WatchableRef
from casty_trio._base.errors import LinkClosedError, LinkFullError
from casty_trio._base.interfaces.events import ClusterState
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._base.logs import ThrottledLogger
from casty_trio._base.refs.address import ActorAddress
from casty_trio._cluster.membership import messages
from casty_trio._cluster.membership.membership_view import MAX_MEMBERS, MembershipView
from casty_trio._cluster.membership.messages import (
    Address,
    GossipView,
    Join,
)
from casty_trio._cluster.remote.connection import PeerConnection
from casty_trio._cluster.remote.peer import Peer
from casty_trio._cluster.remote.peers import Peers
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.link import Link
from casty_trio.errors import MessageTooLargeError


class MemberConnections:
    """Keeps this node connected to the members and seeds, and sends frames to members by their uids.

    Attributes:
        by_uid: the current members. `ClusterService` sets them.
        previous_members: the other members of the previous cluster, until this node has joined again.
        sent_messages: the number of membership messages that this node has sent.
        sent_bytes: their total size.
    """

    def __init__(self, peers: Peers, throttled_log: ThrottledLogger) -> None:
        self.by_uid: dict[int, Member] = {}
        self.previous_members: tuple[Member, ...] = ()
        self.sent_messages: int = 0
        self.sent_bytes: int = 0
        self._runtime = peers.runtime
        self._peers = peers
        self._throttled_log = throttled_log
        self._managed: tuple[Address, ...] = ()  # the peers that are wanted or members

    def peer_of(self, uid: int) -> Peer | None:
        """The peer that sends to another member; None for this node, and for a uid that is not a member."""
        member = self.by_uid.get(uid)
        return self._peers.at(*member.address) if member is not None and uid != self._runtime.uid else None

    def ref_at(self, uid: int, path: str) -> WatchableRef[Any] | None:
        """Return a ref to the actor at ``path`` on the member ``uid``, in any incarnation; None if that is not a member."""
        member = self.by_uid.get(uid)
        if member is None:
            return None
        ref = self._peers.ref(ActorAddress(self._runtime.name, path, *member.address, uid), dial=True)
        assert isinstance(ref, WatchableRef)  # as refs to other nodes are
        return ref

    def has_lost_connection(self, uid: int) -> bool:
        """Whether the connection to another member is broken. False if there was none yet."""
        peer = self.peer_of(uid)
        return peer is not None and peer.uid == uid and peer.connection is None

    def lacks_connection(self, uid: int) -> bool:
        """Whether ``uid`` is another member, and its connection is broken or has not opened yet."""
        return self.peer_of(uid) is not None and self.connection_to(uid) is None

    def connection_to(self, uid: int) -> PeerConnection | None:
        """The connection to another member, if there is one."""
        member = self.by_uid.get(uid)
        return self._peers.connection_to(member.address, uid) if member is not None else None

    def dial_error(self, address: Address) -> str:
        """The reason why the last dial to an address has failed; empty if it has not."""
        peer = self._peers.known(*address)
        return peer.problem if peer is not None else ""

    # --- Sending ------------------------------------------------------------------------------------------------------

    def write(self, uid: int, kind: int, body: bytes, content: str, *, reserved: bool = False) -> None:
        """Send a frame to another member, or drop it if there is no connection or no room: the caller repeats it.

        Parameters:
            content: what the frame contains, for the log if it is too large.
            reserved: see `WriteQueue.write_reserved`.
        """
        connection = self.connection_to(uid)
        if connection is not None:
            write = connection.link.write_reserved if reserved else connection.link.write
            self._write(write, kind, body, content)

    def write_control(self, connection: PeerConnection, kinds: tuple[int, int], body: bytes, content: str) -> None:
        """Send a frame ahead of all queued messages, or behind them if it is too large for a control frame.

        It is dropped if the connection is closed or full. ``content`` names it in the log if it exceeds the size limit.

        Parameters:
            kinds: the kind of the control frame, and that of the normal frame for a large message.
        """
        control, normal = kinds
        if len(body) < connection.link.session.max_frame:
            self._write(connection.link.write_control, control, body, content)
        else:
            self._write(connection.link.write, normal, body, content)

    def send(self, address: Address, uid: int, message: object) -> None:
        """Send a gossip message or heartbeat to the process ``uid`` at an address; 0 stands for any process there.

        Without a connection, the message is dropped. The membership protocol tolerates that.
        """
        connection = self._peers.connection_to(address, uid)
        if connection is None:
            return
        body = messages.pack(message)
        self.write_control(connection, (FrameKind.MEMBERSHIP, FrameKind.VIEW), body, "the list of members")
        self.sent_messages += 1
        self.sent_bytes += len(body)

    def send_join(self, address: Address, uid: int, request: Join) -> None:
        """Send a request to join, together with the current state of this node's connections."""
        connected = [each for each in self._managed if self._peers.connection_to(each, 0) is not None]
        failed = [each for each in self._managed if self.dial_error(each)]
        self.send(
            address, uid, Join(request.member, request.moves, tuple(connected[:MAX_MEMBERS]), tuple(failed[:MAX_MEMBERS]))
        )

    def send_view(self, link: Link, view: MembershipView) -> None:
        """Send the view of this node over a connection that is only for an exchange of views."""
        self._write(link.write, FrameKind.VIEW, messages.pack(GossipView(view)), "the list of members")

    def _write(self, write: Callable[[int, bytes], object], kind: int, body: bytes, content: str) -> None:
        try:
            with suppress(LinkClosedError, LinkFullError):
                write(kind, body)
        except MessageTooLargeError as error:
            self._throttled_log.warning(("large", kind), "%s cannot be sent to the others: %s", content, error)

    # --- Changes of the members ---------------------------------------------------------------------------------------

    def update(self, state: ClusterState, addresses: Iterable[Address]) -> None:
        """Keep a connection to each of the ``addresses``, which are those of the members and seeds."""
        wanted = dict.fromkeys(addresses)
        # A node in no cluster cannot decide that another one is gone, so it treats seeds and previous members as members.
        members = dict.fromkeys(member.address for member in state.members or self.previous_members)
        if not state.members:
            members |= wanted
        managed = tuple(address for address in wanted | members if not self._peers.lives_at(*address))
        for address in (*self._managed, *managed):
            self._peers.at(*address).keep_connected(wanted=address in wanted, member=address in members)
        self._managed = managed

    def forget_previous_members(self, view: MembershipView) -> None:
        """After this node has joined again, drop the messages and watches for previous members that are not in ``view``."""
        previous, self.previous_members = self.previous_members, ()
        for member in previous:
            if view.member(member.uid) is None:
                self._peers.at(*member.address).process_removed(member.uid, "it is no longer a member")

    def quarantine_removed(self, old: ClusterState) -> None:
        """Refuse all further communication with the nodes that were members in ``old``, and are no longer members."""
        # The leader does not wait until an exiting node has seen a change. So that node may miss the whole leave of another.
        own = self.by_uid.get(self._runtime.uid)
        may_miss_leave = own is not None and own.status == MemberStatus.EXITING
        for member in old.members:
            if member.uid not in self.by_uid:
                was_leaving = member.status in (MemberStatus.LEAVING, MemberStatus.EXITING)
                left = was_leaving or (may_miss_leave and member.status != MemberStatus.DOWN)
                why = "it has left the cluster" if left else "it was removed from the cluster"
                self._peers.remove(member, why, left=left)

    def confirm_before_exit(self, state: ClusterState) -> None:
        """Ask each exiting member to confirm the messages that it has received. If this node exits, ask all members.

        So the end of these connections does not report delivered messages as possibly lost.
        """
        # The connections of a leaving member end soon. `LinkLost` must not report messages that have arrived.
        exiting = {member.uid for member in state.members if member.status == MemberStatus.EXITING}
        for uid in self.by_uid if self._runtime.uid in exiting else exiting:
            connection = self.connection_to(uid)
            if connection is not None:
                connection.link.request_confirmation()

    def release_all(self) -> None:
        """Stop reconnecting to members and seeds, because this node has left the cluster."""
        for address in self._managed:
            self._peers.at(*address).keep_connected(wanted=False, member=False)
        self._managed = ()
