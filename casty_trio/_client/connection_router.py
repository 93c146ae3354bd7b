"""Chooses the connection for each message of a client, so that no message overtakes an earlier one.

The router also owns the direct connections. It replaces a lost one at the next message, or soon if the client has actors,
because nodes may have refs to them.
"""

import math
from collections.abc import Iterable
from functools import partial
from typing import Final

import anyio
import msgspec

from casty_trio._actors.objects.stream_reader import StreamAsk
from casty_trio._base.errors import ShardCountError
from casty_trio._base.interfaces.events import TopologySnapshot
from casty_trio._base.interfaces.member import Member
from casty_trio._base.refs.address import ActorAddress
from casty_trio._base.refs.entity import shard_of
from casty_trio._base.restart_strategies import Backoff
from casty_trio._client.asks import ClientAsk
from casty_trio._client.connections import REDIRECT, ClientConnection
from casty_trio._client.contact_connection import ContactConnection
from casty_trio._client.contact_points import SERVING
from casty_trio._client.direct_connection import DirectConnection
from casty_trio._client.runtime import ClientRuntime
from casty_trio._wire.serialization.refs import is_reply
from casty_trio.errors import UnknownActorError

SETTLED: Final = 2.0
"""Seconds after which a message has arrived, or never will."""

REDIAL: Final = Backoff(1.0, 600.0, jitter=0.5)
"""The time before the client dials a node again after a direct connection has ended, or could not be made."""


class ConnectionPin(msgspec.Struct, eq=False):
    """Keeps the messages for one shard, or for the actors of one node, on the same connection to preserve their order.

    Another connection could be faster, and a new message would overtake older ones. So the connection changes only when no
    message is on its way. These events end the way of the last message:

    | event | the earlier messages |
    | --- | --- |
    | its reply arrives, or its generator starts | have arrived, too |
    | `SETTLED` seconds pass | have arrived, or never will |
    | it is the call of a generator, and a node returns it | may still be on their way |

    Attributes:
        connection: carries the messages.
        sent_at: when the last message was sent; minus infinity if it has arrived.
        unreturnable_at: the same for the last message that no node can return, which is any but the call of a generator.
        last_ask: the number of the last message if that is an ask; otherwise 0.
    """

    connection: ClientConnection
    sent_at: float
    unreturnable_at: float
    last_ask: int = 0

    def on_reply(self, ask: int) -> None:
        """Record the reply to the ask with the number ``ask``.

        If that ask was the last message sent to this shard or node, all messages to it count as delivered. The next message
        may therefore use another connection without breaking the order.
        """
        if ask == self.last_ask:
            self.sent_at = -math.inf
            self.unreturnable_at = -math.inf

    def on_return(self, ask: int) -> None:
        """Record that a node has returned the call of a generator, which then counts as never sent.

        Otherwise, its attempts would keep the shard pinned to the leaving node that returns them.
        """
        if ask == self.last_ask:
            self.sent_at = self.unreturnable_at

    def on_redirect(self, contact: ContactConnection, now: float) -> None:
        """Switch to the contact, which takes over the unsent messages of a direct connection. They count as sent ``now``."""
        self.connection = contact
        self.sent_at = now
        self.unreturnable_at = now
        self.last_ask = 0

    def may_change(self, now: float) -> bool:
        """Whether the next message to this shard or node can use another connection without overtaking a message.

        All messages sent on ``self.connection`` must count as delivered: because of a reply, or after `SETTLED` seconds.
        """
        connection = self.connection
        if now - self.sent_at < SETTLED:
            return False

        # A buffered message leaves the client after `sent_at`. So for such a message, `SETTLED` counts from its write.
        if now - connection.flushed_at < SETTLED or connection.buffered:
            return False

        # Without a reply, the last message may still be in the queue of a slow link, however old it is.
        is_confirmed = self.sent_at == -math.inf
        return is_confirmed or connection.link is None or not connection.link.pending_bytes


class ConnectionRouter:
    """Chooses the connection for a message: a direct one to the node of the entity or actor, or the contact's.

    Messages use the contact if it is the node itself, if the shard has no node yet, or if the node accepts no clients or
    could not be reached recently. A `ConnectionPin` delays a change of the connection, so that messages stay in order.

    Attributes:
        contact: the connection to the contact.
        num_shards: the number of shards of each sharded type, from the cluster or from the program. It is 0 if neither has
            named one.
        spread: the sharded types that have, or had, shards on other nodes than the contact, and since when. Before that, all
            their messages went through the contact. The time is minus infinity if the client has sent no messages before.
    """

    def __init__(self, runtime: ClientRuntime, contact: ContactConnection) -> None:
        self.contact: ContactConnection = contact
        self.spread: dict[str, float] = {}
        self.num_shards: dict[str, int] = {}
        self._runtime = runtime
        self._shard_homes: dict[str, tuple[Member | None, ...]] = {}
        self._contact_uid = 0
        self._members: dict[int, Member] = {}  # the members that can be dialled, by uid
        self._connections: dict[int, DirectConnection] = {}
        self._pins: dict[tuple[str, int], ConnectionPin] = {}  # by type and shard, or by "" and the uid of a node
        # Nodes to which a connection has ended, by uid: how many dials have failed since, and when to dial again.
        self._lost: dict[int, tuple[int, float]] = {}
        self._removed: set[int] = set()  # the uids in `_connections` that are no longer members
        self._told_at = -math.inf  # the time of the last tell that `to_contact` has routed
        self._closing = False

    def __len__(self) -> int:
        """The number of direct connections."""
        return len(self._connections)

    def num_shards_of(self, shard_type: str) -> int:
        """The number of shards of a sharded type; 0 until a node has sent the state of the cluster.

        Raises:
            UnknownActorError: the cluster has no such type.
        """
        if not self._contact_uid:
            return self.num_shards.setdefault(shard_type, 0)
        if shard_type not in self._shard_homes:
            raise UnknownActorError(f"the cluster has no sharded type {shard_type!r}")
        return self.num_shards[shard_type]

    def declare_type(self, shard_type: str, num_shards: int | None) -> None:
        """Record that the program uses a sharded type. ``num_shards`` is the number of shards that it has given, if any.

        Raises:
            ShardCountError: the cluster or an earlier call has named another number.
            UnknownActorError: no number is known or given, and the cluster has no such type.
        """
        actual = self.num_shards.get(shard_type) or num_shards or self.num_shards_of(shard_type)
        if num_shards not in (None, actual):
            raise ShardCountError(f"{shard_type!r} has {actual} shards, not {num_shards}: they have to agree everywhere")
        self.num_shards[shard_type] = actual

    def update(self, topology: TopologySnapshot, members: Iterable[Member], contact_uid: int) -> None:
        """Update the routes from a new state of the cluster. ``members`` are the reachable ones that accept clients."""
        is_first = not self._contact_uid
        now = anyio.current_time()
        self._shard_homes = dict(topology.shard_homes)
        for name, homes in self._shard_homes.items():
            self.num_shards[name] = len(homes)
            if name not in self.spread and any(home is not None and home.uid != contact_uid for home in homes):
                self.spread[name] = -math.inf if is_first else now
        self.spread = {name: since for name, since in self.spread.items() if name in self._shard_homes}
        if self._contact_uid != contact_uid and not is_first:
            self._lost[self._contact_uid] = (0, now)  # the old contact may have refs to actors of this client, see `_reopen`
        self._contact_uid = contact_uid
        self._update_members(members, {member.uid for member in topology.members}, now)

    def _update_members(self, members: Iterable[Member], uids: set[int], now: float) -> None:
        """Replace the members that can be dialled, and forget types and nodes that are gone.

        Parameters:
            members: those that can be dialled.
            uids: the uids of all members.
            now: the current time.
        """
        self._members = {member.uid: member for member in members}
        # The uid 0 stands for the addresses that only the contact can resolve.
        known = {*self.spread, *uids, 0}
        self._pins = {key: pin for key, pin in self._pins.items() if (key[0] or key[1]) in known}
        self._lost = {uid: lost if uid in self._members else (0, now) for uid, lost in self._lost.items() if uid in uids}
        for uid, connection in list(self._connections.items()):
            if uid in uids and uid not in self._members:  # a node that has left closes the connection itself
                connection.close("the node cannot be reached, or takes no clients", flush=False)
            elif uid not in uids and uid not in self._removed:
                self._removed.add(uid)
                self._close_when_superseded(connection)
        if self._lost:
            self._runtime.call_later(REDIAL.delay(1, self._runtime.env.rng), self._reopen)

    def _close_when_superseded(self, old: DirectConnection) -> None:
        """Close the connection to a removed member, once its process has joined again, and no call is open on it.

        That process keeps its local actors. They may still reply on the old connection, and reach this client on a new one.
        """
        if old.ended.is_set():
            self._removed.discard(old.member.uid)
            return

        if self._has_newer_connection(old.member) and not self._has_open_calls(old):
            old.close("the node has joined again, and has a newer connection", flush=True)
        self._runtime.call_later(SETTLED, partial(self._close_when_superseded, old))

    def _has_newer_connection(self, removed: Member) -> bool:
        current = [self.contact, *(each for uid, each in self._connections.items() if uid in self._members)]
        peers = [each.link.peer for each in current if each.link is not None]
        return any((peer.host, peer.port) == removed.address for peer in peers)

    def _has_open_calls(self, connection: DirectConnection) -> bool:
        """Whether this client, or the node, may still wait for a reply on ``connection``."""
        runtime = self._runtime
        if connection.link is not None and runtime.actors.clock() < runtime.asked_until.get(connection.link, 0.0):
            return True
        return any(ask.connection is connection for ask in runtime.asks.open.values())

    def to_entity(self, shard_type: str, entity_id: str, ask: ClientAsk | None) -> ClientConnection:
        """Choose the connection for a message to an entity: directly to its shard's node if possible, else the contact.

        ``ask`` is None for a tell.
        """
        # No other node is known to have a shard of this type. So there is only one way, and it needs no pin.
        if shard_type not in self.spread:
            return self.contact

        homes = self._shard_homes[shard_type]
        shard = shard_of(entity_id, len(homes))

        # A leaving node has returned the call of a generator. After `SETTLED` seconds, the messages before that call have
        # arrived. The call then ignores the pin, because later messages may keep the pin on the leaving node for long.
        if ask is not None and ask.returned_at is not None:
            waited = self._runtime.actors.clock() - ask.returned_at
            if waited >= SETTLED:
                return self._to_member(homes[shard])

        return self._pinned((shard_type, shard), homes[shard], ask)

    def to_contact(self, ask: ClientAsk | None) -> ClientConnection:
        """Return the contact's connection, for a message that has no other way. ``ask`` is None for a tell."""
        if ask is None:
            self._told_at = self._runtime.actors.clock()
        return self.contact

    def last_unconfirmed(self) -> float:
        """When the contact last got a message whose arrival no reply has confirmed; minus infinity if there is none."""
        pinned = [pin.sent_at for pin in self._pins.values() if pin.connection is self.contact]
        # Until a type was spread, its messages went to the contact without a pin.
        return max([self._told_at, *self.spread.values(), *pinned])

    def to_node(self, address: ActorAddress, ask: ClientAsk | None) -> ClientConnection:
        """Choose the connection for a message to an actor's address: directly to its node if possible, else the contact.

        ``ask`` is None for a tell.
        """
        uid = address.uid
        is_known = uid in self._members or uid in self._connections
        # A process that has joined again still waits for the replies to the asks of its previous membership.
        if not uid or (not is_known and is_reply(address.path)):
            place = (address.host, address.port)
            uid = next((each.uid for each in self._members.values() if each.address == place), uid)
        connection = self._connections.get(uid)
        if uid not in self._members and connection is not None and connection.link is not None:
            return connection  # the node has left, and finishes its work
        return self._pinned(("", uid), self._members.get(uid), ask)

    def is_silent(self, uid: int) -> bool:
        """Whether this client has a connection to the node ``uid`` on which a PING has got no reply."""
        connection = self.contact if uid == self._contact_uid else self._connections.get(uid)
        return connection is not None and connection.link is not None and connection.link.is_silent

    def _pinned(self, key: tuple[str, int], member: Member | None, ask: ClientAsk | None) -> ClientConnection:
        """Return the connection for the next message to the destination ``key``, so that its messages stay in order.

        ``key`` is ``(shard type, shard)`` or ``("", node uid)``. While messages to ``key`` may be in flight, the result is
        the connection that carries them. Otherwise, it is the connection to ``member``, or to the contact if ``member`` is
        None.

        ``ask`` is None for a tell. A reply to ``ask`` proves that the messages sent to ``key`` before it have arrived.
        """
        now = self._runtime.actors.clock()
        pin = self._pins.get(key)
        if pin is None:
            # Until its type was spread, the messages of a shard went to the contact without a pin. The contact may still
            # hold some, so the new pin starts there, as if its last message had been sent at that time.
            since = self.spread.get(key[0], -math.inf)
            connection = self.contact if since > -math.inf else self._to_member(member)
            pin = ConnectionPin(connection, since, since)
            self._pins[key] = pin

        if pin.may_change(now):
            pin.connection = self._to_member(member)

        # The new message is now the last one. A node may return the call of a generator, and the pin then goes back to the
        # time of the last other message.
        pin.sent_at = now
        if ask is None or type(ask.slot) is not StreamAsk:
            pin.unreturnable_at = now

        # Only the reply to the last message frees the pin early. A tell has no reply, so after a tell the pin has to wait.
        pin.last_ask = 0
        if ask is not None:
            pin.last_ask = ask.number
            ask.on_reply = pin.on_reply
            ask.on_return = pin.on_return

        return pin.connection

    def _to_member(self, member: Member | None) -> ClientConnection:
        """Return the direct connection to a member, and open it if necessary.

        Returns the connection to the contact if ``member`` is None, accepts no clients, or could not be reached recently.
        """
        # The contact needs no second connection. It also forwards messages whose node is unknown or cannot be dialled.
        if member is None or member.uid == self._contact_uid or member.uid not in self._members:
            return self.contact

        connection = self._connections.get(member.uid)
        failures, dial_at = self._lost.get(member.uid, (0, -math.inf))
        if connection is None:
            # A client that ends opens no more connections. After a lost connection or a failed dial, it pauses (`REDIAL`).
            is_ending = self._closing or not self._runtime.is_open
            if is_ending or self._runtime.actors.clock() < dial_at:
                return self.contact

            # `start_soon` raises if no event loop runs. So it comes first, and no connection is recorded without its task.
            connection = DirectConnection(self._runtime, self.contact, member, self._unpin, self._on_end)
            self._runtime.start_soon(connection.run, f"connection to {member.node_id}")
            self._connections[member.uid] = connection

        # Messages wait for a first dial. If the last dial has failed, this one will probably fail too, so they do not wait.
        if failures and connection.link is None:
            return self.contact
        return connection

    def _on_end(self, connection: DirectConnection) -> None:
        """Forget a connection that has ended, and dial the node again later."""
        uid = connection.member.uid
        self._connections.pop(uid, None)
        failures = 0 if connection.link is not None else self._lost.get(uid, (0, 0.0))[0] + 1
        delay = REDIAL.delay(failures + 1, self._runtime.env.rng)
        self._lost[uid] = (failures, anyio.current_time() + delay)
        self._runtime.call_later(delay, self._reopen)

    def _reopen(self) -> None:
        """Reopen lost direct connections if the client has actors, because nodes cannot dial a client to reach them."""
        for uid in list(self._lost) if self._runtime.actors.meters.actors else ():
            if uid in self._members and self._members[uid].status in SERVING:
                self._to_member(self._members[uid])

    def _unpin(self, connection: DirectConnection) -> None:
        """Route through the contact all shards whose messages have used a direct ``connection``.

        Messages for plain actors keep using ``connection`` as long as it is connected.
        """
        for (shard_type, _), pin in self._pins.items():
            if pin.connection is connection and (shard_type or connection.link is None):
                pin.on_redirect(self.contact, anyio.current_time())

    async def wait_for_held_tells(self) -> None:
        """Wait until the tells that are held back for leaving nodes have been passed to the contact."""
        with anyio.move_on_after(REDIRECT):
            for connection in list(self._connections.values()):
                await connection.wait_for_held_tells()

    async def close(self) -> None:
        """Write all queued messages, and close the direct connections."""
        self._closing = True
        for connection in self._connections.values():
            connection.close("the client leaves", flush=True)
        for connection in list(self._connections.values()):
            await connection.ended.wait()
