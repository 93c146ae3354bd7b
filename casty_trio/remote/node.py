"""The network side of a node: it listens, dials, and connects the actors of this node with other nodes and clients.

`Node` owns the listener and the connections, and `Dialer` opens those to one other node. `CircularAskDetector` finds asks
that wait for each other.

The task that reads a frame calls the handler of its kind at once. A frame that violates the protocol ends the connection. If
a message cannot be decoded, only this message is refused.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import anyio
import msgspec
from anyio.abc import ByteStream, Listener, SocketAttribute
from anyio.lowlevel import checkpoint

from casty_trio.actors.ask import AskSlot
from casty_trio.actors.deadlock_detection import actor_running_in, blocking_actor, is_held
from casty_trio.actors.local_refs import LocalRef
from casty_trio.actors.refs import AskableRef, ReplySlot, repeat_or_fail
from casty_trio.actors.runtime import ActorRuntime
from casty_trio.actors.service_nursery import ServiceNursery
from casty_trio.errors import (
    ActorFailedError,
    DecodeError,
    EncodeError,
    HandshakeError,
    LinkClosedError,
    LinkFullError,
    MailboxFullError,
    MessageTooLargeError,
    ProtocolError,
    SettingsError,
    UnknownActorError,
    UsageError,
)
from casty_trio.event_loop import StopScope, current_time
from casty_trio.logs import LOG_PERIOD, PrefixedLog, ThrottledLogger, library_logger
from casty_trio.model.address import ActorAddress
from casty_trio.model.failures import circular_ask_error, describe_error, escaped, leaf_errors, no_actor_error
from casty_trio.model.ref import ActorRef
from casty_trio.remote.addresses import NodeAddresses
from casty_trio.remote.admission import (
    KEY_LENGTH,
    AdmissionControl,
    PendingConnection,
    RateLimiter,
    address_of,
    check_open_node,
    is_loopback,
)
from casty_trio.remote.connection import (
    ClientActorRef,
    ClientGateway,
    FrameHandler,
    PeerConnection,
    RemoteReplyRef,
    read_undelivered,
)
from casty_trio.remote.peers import ClusterHooks, Peer, Peers, RemoteRef, on_reply
from casty_trio.serialization import refs
from casty_trio.serialization.codec import Codec
from casty_trio.serialization.memory_limit import MemoryLimit
from casty_trio.serialization.refs import REPLY, EncodedMessage, pack_reply, unpack_reply
from casty_trio.settings import LinkSettings
from casty_trio.transport import messages as wire
from casty_trio.transport.connection import RETRY, Connector, Link, describe_dial_error, dial_error_cause
from casty_trio.transport.frames import FrameKind
from casty_trio.transport.session import PERMANENT, UNTRUSTED, Dial, Identity, Offer

ACCEPT_PAUSE: Final = 0.1
"""Seconds to wait after the operating system could not accept a connection, for example without file descriptors."""

CIRCULAR_ASK_INTERVAL: Final = 0.2
"""Seconds between two looks at the open asks. An ask is followed when it is seen for the second time."""

FINAL_REFUSALS: Final = PERMANENT | UNTRUSTED | {"address", "gone"}
"""Handshake errors after which nothing waits any longer for a node that is no member. Members are dialled again."""

FORWARDING_REFS: Final = frozenset({ClientActorRef, RemoteRef, RemoteReplyRef})
"""Refs that pass messages on to a client or another node, which decodes them."""

MAX_CIRCLE: Final = 16
"""The largest number of actors in a circle of asks that is found across nodes."""

MAX_SENT_REFS: Final = 10_000
"""How many of the refs that were sent to a client are remembered."""

REFUSED: Final = object()
"""Stands for a message that could not be decoded."""


class Node:
    """The connections of this node, and the actors that other nodes and clients reach through them.

    Parameters:
        runtime: the actors of this node.
        addresses: where it listens, and where others reach it.
        codec: encodes messages.
        connector: opens connections.
        check_serialization: whether messages between actors of this node pass through the codec.
        insecure: whether to listen without authentication on an address that other machines reach.

    Attributes:
        node_id: the name of this node.
        cluster: the cluster, as connections use it; see `attach`.
        check: copies messages between actors of this node, if that is enabled.
        connections: the open connections.
        peers: the other nodes.
        clients: the actors of clients.
        nursery: runs the tasks of the connections.
        handlers: the handlers of frames, by their kind. Each service of the cluster adds its own.
        endpoints: the receivers of asks for paths without an actor. Clients reach them, too.
        protocol_errors: how many connections were closed because of what the peer has sent.
    """

    def __init__(
        self,
        runtime: ActorRuntime,
        addresses: NodeAddresses,
        *,
        codec: Codec,
        connector: Connector,
        check_serialization: bool,
        insecure: bool,
    ) -> None:
        if not (connector.authenticated or insecure):
            check_open_node(addresses.host, addresses.bind_host)
        self.runtime: ActorRuntime = runtime
        self.node_id: str = runtime.node_id
        self.cluster: ClusterHooks
        self.codec: Codec = codec
        self.check: SerializationCheck = SerializationCheck(
            codec, runtime.all_settings.link.max_message, enabled=check_serialization
        )
        self.connector: Connector = connector
        self.cluster_log: PrefixedLog = PrefixedLog(library_logger("cluster"), "node", runtime.node_id)
        self.throttled_log: ThrottledLogger = ThrottledLogger(self.cluster_log, runtime.env.now)
        self.link_settings: LinkSettings = runtime.all_settings.link
        self.admission: AdmissionControl = AdmissionControl(runtime.all_settings.access, self.throttled_log, runtime.env.rng)
        self.protocol_errors: int = 0
        self.connections: dict[PeerConnection, None] = {}
        self.nursery: ServiceNursery = ServiceNursery(runtime.name)
        self._addresses = addresses
        runtime.host, runtime.port = addresses.host, addresses.port
        self._accepting = StopScope()
        self._connection_ended = anyio.Event()
        self.circular_asks: CircularAskDetector = CircularAskDetector(runtime)
        self.clients: ClientGateway = ClientGateway(runtime)
        self.peers: Peers = Peers(runtime, codec, self.throttled_log, self.clients, self.nursery, self._start_dialer)
        self.handlers: dict[int, FrameHandler] = {
            FrameKind.ACTOR: self._on_actor,
            FrameKind.CANCEL: self._on_cancel,
            FrameKind.REPLY: on_reply,
            FrameKind.NACK: self._on_nack,
            FrameKind.DELAY: self._on_delay,
            FrameKind.WAIT_QUERY: self.circular_asks.on_query,
            FrameKind.WATCH: lambda connection, body: connection.peer.watches.on_watch(body),
            FrameKind.UNWATCH: lambda connection, body: connection.peer.watches.on_unwatch(body),
            FrameKind.TERMINATED: self._on_terminated,
        }
        self.endpoints: dict[str, Callable[[PeerConnection, object, RemoteReplyRef], None]] = {}
        runtime.shutdown.add_step("connections", self._close_connections)

    def attach(self, cluster: ClusterHooks) -> None:
        """Connect the services of the cluster, before `open`. They are created after this object, because they use it."""
        self.cluster = self.peers.cluster = cluster

    @property
    def address(self) -> tuple[str, int]:
        """Host and port at which others reach this node. With ``port=0``, the port is known once the node listens."""
        return self.runtime.host or "", self.runtime.port or 0

    @property
    def identity(self) -> Identity:
        """The identity that this node gives in handshakes."""
        runtime = self.runtime
        return Identity(runtime.name, "node", self.node_id, runtime.uid, *self.address, cluster=self.cluster.cluster_id)

    # --- The block ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def listen(self) -> AsyncGenerator[Listener[ByteStream]]:
        """Take the address of this node. Its id may contain the port, so this comes before everything else.

        Raises:
            OSError: the address is in use or not available, or its default cannot be found. A note has the details.
            UsageError: Trio does not run here.
        """
        runtime = self.runtime
        runtime.check_can_open()  # before the address is found to be in use
        runtime.host = await self._addresses.find_host(runtime.env)
        listener = await self._listen(runtime.host if self._addresses.bind_host is None else self._addresses.bind_host)
        try:
            runtime.port = self._addresses.port or runtime.env.local_port(listener)
            self.node_id = self._addresses.id_at(runtime.port, runtime.env)
            runtime.rename(self.node_id)
            self.cluster_log.set_prefix(self.node_id)
            yield listener
        finally:
            with anyio.CancelScope(shield=True, deadline=current_time()):
                await listener.aclose()

    @asynccontextmanager
    async def open(self, listener: Listener[ByteStream]) -> AsyncGenerator[None]:
        """Accept connections, and dial other nodes."""
        async with self.nursery.open():
            self.nursery.start_soon(partial(self._serve, listener), "connections")
            self.nursery.start_soon(self.circular_asks.run, "circular asks")
            if self.connector.certificate_expires_at is not None:
                self.nursery.start_soon(self.connector.watch_certificate, "certificate")
            self.cluster_log.info("listening; other nodes and clients reach this node at %s:%d", *self.address)
            yield

    async def _listen(self, host: str) -> Listener[ByteStream]:
        port = self._addresses.bind_port
        try:
            listener = await self.runtime.env.listen(host, port)
        except OSError as error:
            error.add_note(f"{self.node_id} was to listen on {host or 'every address'}, port {port}")
            raise
        addresses = [address_of(each, SocketAttribute.local_address) for each in getattr(listener, "listeners", [listener])]
        if all(map(is_loopback, addresses)) and not is_loopback(host):  # Debian and Ubuntu have such an entry in /etc/hosts
            text = "%s is %s on this machine, so no other machine can connect: pass bind_host='0.0.0.0'"
            self.cluster_log.warning(text, host, addresses[0])
        return listener

    async def _close_connections(self) -> None:
        """Close each connection after a goodbye. The actors have stopped before, so that their replies are sent."""
        self.cluster.connections_closing()
        self.peers.leave()
        self._accepting.cancel()
        for connection in self.connections:
            connection.link.close(f"{self.node_id} leaves")
        with anyio.CancelScope(shield=True) as scope:
            scope.deadline = current_time() + self.link_settings.close_timeout + ACCEPT_PAUSE
            while self.connections:
                await self._connection_ended.wait()
        for connection in self.connections:  # not closed in time: they would end after the last event was published
            if connection.peer is not None:
                connection.peer.detach(connection, f"closed: {self.node_id} leaves")
        self.peers.close()

    async def _serve(self, listener: Listener[ByteStream]) -> None:
        next_log = -math.inf
        async with anyio.create_task_group() as tasks:
            with self._accepting:
                async with listener:
                    await self.connector.wait_for_secrets()
                    while True:
                        try:
                            await listener.serve(self._welcome, tasks)
                        except* (OSError, anyio.BrokenResourceError) as errors:  # a listener may stand for several sockets
                            if (now := self.runtime.env.now()) >= next_log:
                                next_log = now + LOG_PERIOD
                                causes = "; ".join(describe_error(each.__cause__ or each) for each in leaf_errors(errors))
                                self.cluster_log.error("cannot accept connections: %s", causes)
                        await anyio.sleep(ACCEPT_PAUSE)

    async def _welcome(self, stream: ByteStream) -> None:
        """Handle one connection that another node or a client has opened, from the handshake to its end."""
        with self.admission.track(stream) as pending:
            link: Link | None = None
            try:
                with pending.scope:
                    link = await self.connector.accept(self.identity, stream, partial(self._admit, pending))
                if link is None:
                    raise HandshakeError("crowded", "newer connections took its place before the handshake was complete")
            except HandshakeError as error:
                self.admission.refused(pending, error)
            finally:
                if pending.peer is not None:
                    pending.peer.crossing_dials.accept_ended()
            if link is not None:
                self.admission.handshake_done(pending)
                if link.peer.role == "node" and link.peer.views_only:
                    await self.cluster.exchange_views(link)
                else:
                    await self.serve(self.connect(link, pending.peer))

    def _admit(self, pending: PendingConnection, offer: Offer) -> HandshakeError | None:
        """Decide about an authenticated peer. Returns the refusal, if there is one."""
        if offer.role == "client":
            return self.cluster.refusal_of_clients() or self.admission.admit(pending, client=True)
        if offer.views_only:
            return self.admission.admit(pending, client=False)
        refusal = self.admission.admit(pending, client=False) or self.peers.admit(offer)
        if refusal is not None:
            return refusal
        pending.peer = self.peers.at(offer.host, offer.port)
        if pending.from_outside and is_loopback(offer.host):  # an `address_map` may still make it reachable
            node_id, host = escaped(offer.node_id), escaped(offer.host)
            text = "%s announces %s, but connects from %s: set its host to an address that other machines can reach"
            self.throttled_log.warning(("loopback", node_id), text, node_id, host, pending.address)
        return None

    def _start_dialer(self, peer: Peer) -> None:
        self.nursery.start_soon(Dialer(self, peer).run, f"dials to {peer.host}:{peer.port}")

    def connect(self, link: Link, peer: Peer | None = None) -> PeerConnection:
        """Register a connection after its handshake. The caller runs `serve` for it.

        Parameters:
            link: the connection.
            peer: the other node; None for a client.
        """
        connection = PeerConnection(self, link, peer)
        self.connections[connection] = None
        if peer is None:
            self.clients.connected(connection)
        refusal: str | None = None
        if link.session.identity.uid != self.runtime.uid:
            refusal = f"{self.node_id} has started anew"
        elif peer is not None:
            refusal = peer.attach(connection)
        if refusal is not None:
            connection.close(refusal)
        elif self.peers.leaving:
            link.close(f"{self.node_id} leaves")
        elif peer is not None:
            self.cluster.peer_connected(peer)
        return connection

    async def serve(self, connection: PeerConnection) -> None:
        """Handle the frames of a connection until it ends."""
        link, admission = connection.link, self.admission
        pace = RateLimiter(admission.settings.client_rate, admission.client_limited) if connection.peer is None else None
        try:
            reason = await link.run(connection.on_frame, pace)
            if isinstance(link.error, ProtocolError):
                self.protocol_errors += 1
                peer_name = link.peer_name
                self.throttled_log.warning(("ended", peer_name), "the connection to %s ended: %s", peer_name, reason)
            else:
                self.cluster_log.debug("the connection to %s ended: %s", link.peer_name, reason)
        except Exception as error:
            if connection.peer is not None:  # another node would connect again, and send the same
                raise
            self.protocol_errors += 1
            text = "cannot handle what %s has sent: its connection ends"
            self.throttled_log.warning(("failed", type(error).__name__), text, link.peer_name, exc_info=error)
        finally:
            del self.connections[connection]
            if connection.peer is None:  # first, because events of the next steps may be for actors of the client
                self.clients.disconnected(connection)
            connection.end_asks()
            self.cluster.connection_ended(connection)
            if connection.peer is not None:
                connection.peer.detach(connection, link.reason)
            self._connection_ended.set()
            self._connection_ended = anyio.Event()

    # --- Frames ------------------------------------------------------------------------------------------------------

    def _on_cancel(self, connection: PeerConnection, body: memoryview) -> None:
        slot = connection.incoming_asks.get(wire.unpack(wire.CancelFrame, body).ask)
        if slot is not None:
            slot.end()

    def _on_delay(self, connection: PeerConnection, body: memoryview) -> None:
        frame = wire.unpack(wire.DelayFrame, body)
        slot = connection.peer.asks.get(frame.ask)
        if slot is not None:
            slot.on_delay(frame.delay)

    def _on_nack(self, connection: PeerConnection, body: memoryview) -> None:
        peer, nack = connection.peer, wire.unpack(wire.NackFrame, body)
        slot = peer.asks.pop(nack.ask, None)
        if slot is not None:
            repeat_or_fail(slot, wire.nack_error(nack))

    def _on_terminated(self, connection: PeerConnection, body: memoryview) -> None:
        frame = wire.unpack(wire.TerminatedFrame, body)
        failure = None if frame.failure is None else ActorFailedError(escaped(frame.failure, wire.MAX_FAILURE_TEXT))
        watches = self.clients.clients[connection.link.peer.uid] if connection.peer is None else connection.peer.watches
        watches.on_terminated((frame.path, frame.incarnation), failure)

    def _on_actor(self, connection: PeerConnection, body: memoryview) -> None:
        """Deliver a message. Nodes reach every actor; clients reach reply refs and actors that offer a service."""
        frame = wire.unpack_actor(body)
        slot = connection.accept_ask(frame, frame.path) if frame.ask else None
        path, incarnation = frame.path, frame.incarnation
        target: ActorRef[Any] | None
        if connection.peer is not None:
            target = self._find_here(path, incarnation)
        else:
            target = self._find_for_client(frame)
        if target is None or frame.name == wire.FAILED:
            self._on_no_message(connection, frame, slot, target)
            return
        limit = self.codec.memory_limit.for_mailbox(target.max_bytes) if isinstance(target, LocalRef) else None
        message = self.decode(connection, frame, slot, forward=type(target) in FORWARDING_REFS, limit=limit)
        if message is REFUSED:
            return
        try:
            if slot is not None and isinstance(target, AskableRef):
                target.deliver(message, slot)
            else:
                target.tell(message)
        except UsageError as error:  # the target refuses the message, or it is too large for the next node
            self.refuse_message(connection, frame, slot, error)
        except MailboxFullError as error:  # without an ask, the dead letter has been counted
            if slot is not None:
                slot.fail(error)

    def _on_no_message(
        self, connection: PeerConnection, frame: wire.ActorFrame, slot: RemoteReplyRef | None, target: ActorRef[Any] | None
    ) -> None:
        """Handle a frame that no actor gets: pass it to an endpoint, refuse it, or end the ask that it names.

        The last kind says that there will be no reply. It comes from a client whose actor was asked, or for a reply ref
        that was passed on.
        """
        if slot is not None and frame.path in self.endpoints:
            connection.queries.add(slot.number)  # so it is not counted among the asks of the program
            if (message := self.decode(connection, frame, slot)) is not REFUSED:
                self.endpoints[frame.path](connection, message, slot)
            return
        if frame.name != wire.FAILED:
            error = no_actor_error(self.node_id, frame.path, frame.incarnation)
            if connection.peer is None:  # nodes do not tell clients which actors run
                error = UnknownActorError(f"{escaped(frame.path)} is not exposed to clients, or has stopped")
            self.reject_message(frame, slot, error)
            return
        nack = wire.unpack(wire.NackFrame, frame.body)
        ref = connection.asks_to_client.pop(nack.ask, None) if nack.ask else target
        if isinstance(ref, ReplySlot | RemoteRef):
            ref.fail(wire.nack_error(nack))

    def _find_for_client(self, frame: wire.ActorFrame) -> ActorRef[Any] | None:
        """The receiver of a client's message: a reply ref, or an actor that offers a service, on any node."""
        is_here = frame.uid in (0, self.runtime.uid)
        service = self.runtime.services.exposed(frame.path, frame.incarnation) if is_here else None
        target = service or self._slot_at(frame.path)
        member = self.cluster.member_address(frame.uid) if target is None and not is_here else None
        if member is None:
            return target
        address = ActorAddress(self.runtime.name, frame.path, *member, frame.uid, frame.incarnation)
        allowed = refs.is_reply(frame.path) or self.cluster.is_exposed(address)
        return self.peers.ref(address, dial=True) if allowed else None

    def decode(
        self,
        connection: PeerConnection,
        frame: Any,
        slot: RemoteReplyRef | None,
        *,
        forward: bool = False,
        limit: MemoryLimit | None = None,
    ) -> Any:
        """Decode the message in a frame; with ``forward``, it stays encoded for the node that gets it next.

        A message that cannot be decoded is refused alone, and the result is `REFUSED`. So is one that exceeds ``limit``,
        which is that of the connection by default.
        """
        try:
            if not forward:
                return self.codec.decode(frame.name, frame.body, connection.read_ref, limit=limit)
            decode = self.codec.decode if limit is None else partial(self.codec.decode, limit=limit)
            message = EncodedMessage(frame.name, bytes(frame.body), connection.read_ref, decode)
            if len(frame.body) > (limit := limit or self.codec.memory_limit).unchecked:
                limit.check_value(frame.name, (message.parts, message.refs))  # its refs are decoded already
            return message
        except DecodeError as error:
            self.refuse_message(connection, frame, slot, error)
            return REFUSED

    def refuse_message(self, connection: PeerConnection, frame: Any, slot: RemoteReplyRef | None, error: Exception) -> None:
        """As `reject_message`, for an error that the sender has caused. It is logged at a limited rate for each type."""
        peer, text = connection.link.peer_name, "a message for %s from %s is refused: %s"
        target = escaped(", ".join(path for path, _ in wire.recipients_of(frame)))
        self.throttled_log.warning(("message", peer, frame.name[:KEY_LENGTH]), text, target, peer, error)
        self.reject_message(frame, slot, error)

    def reject_message(self, frame: Any, slot: RemoteReplyRef | None, error: Exception) -> None:
        """Report a received message that cannot be delivered: to its asker, if there is one, and as a dead letter."""
        if slot is not None:
            slot.connection.fail_ask(slot.number, error)
            slot.end()
        # The text of a `DecodeError` names the class of the message.
        message = error if isinstance(error, DecodeError) else read_undelivered(self.runtime, self.codec, frame)
        for path, _ in wire.recipients_of(frame):
            self.runtime.dead_letter(message, self.peers.ref_without_actor(escaped(path)), str(error))

    # --- Refs --------------------------------------------------------------------------------------------------------

    def write_ref_to(self, connection: PeerConnection, ref: ActorRef[Any]) -> tuple[int, bytes]:
        """Encode a ref for the other end of a connection.

        Raises:
            EncodeError: it is a broadcast ref, and the other end is a client.
        """
        peer: Peer | None = connection.peer
        if peer is not None:
            return peer.write_ref(ref)
        if isinstance(ref, RemoteReplyRef) and ref.connection is connection:
            return refs.pack_reply(ref.number)
        if isinstance(ref, ClientActorRef) and ref.uid == connection.link.peer.uid:
            return refs.pack_address(ref.client_address(connection))
        written, sent = self.peers.write_ref(ref), connection.sent_refs
        if written[0] == refs.BROADCAST:
            raise EncodeError(f"{ref!r} cannot be sent to a client: only nodes can use it")
        if written[0] == refs.SINGLETON:  # a client reaches it through this node
            written = refs.pack_address(ref.address)
        if written[0] == refs.ADDRESS:
            sent.pop(ref.address, None)  # it becomes the latest again
            sent[ref.address] = None
            if len(sent) > MAX_SENT_REFS:
                del sent[next(iter(sent))]
        return written

    def read_ref_of(self, connection: PeerConnection, code: int, payload: memoryview) -> ActorRef[Any]:
        """Decode a ref of the other end of a connection. The connection decodes the reply refs of its asks itself."""
        if code == refs.ADDRESS:
            return self.resolve_sent(refs.unpack_address(payload), connection)
        if code != refs.ENTITY and connection.peer is None:
            raise DecodeError(f"a client cannot send a ref of extension type {code}")
        if code == refs.RECEIVER_REPLY:
            peer: Peer = connection.peer
            return peer.own_ask(refs.unpack_reply(payload))
        return self.cluster.read_ref(code, payload)

    def read_back(
        self, peer: Peer, frame: wire.EntityFrame | wire.ActorFrame
    ) -> tuple[EncodedMessage, ReplySlot | None] | None:
        """Recover the message and the reply ref from an unsent frame, to send them to another node. None if that fails.

        From then on, the peer no longer keeps the ask.
        """

        def read_ref(code: int, payload: memoryview) -> ActorRef[Any]:
            if code == refs.REPLY:
                return peer.own_ask(refs.unpack_reply(payload))
            if code == refs.RECEIVER_REPLY:
                return peer.own_ask(0)  # the reply ref of an ask of the node that is gone
            if code == refs.ADDRESS:
                return self.resolve_address(refs.unpack_address(payload), dial=False)
            return self.cluster.read_ref(code, payload)

        try:  # the message stays encoded, because its type may not be registered here
            message = EncodedMessage(frame.name, bytes(frame.body), read_ref, self.codec.decode)
        except DecodeError:
            return None
        return message, peer.asks.pop(frame.ask, None) if frame.ask else None

    def resolve(self, uri: str | ActorAddress) -> ActorRef[Any]:
        """The ref to an actor by its address; see `ClusteredActorSystem.resolve`."""
        self.runtime.check_running()
        address = uri if isinstance(uri, ActorAddress) else ActorAddress.parse(str(uri))  # untyped programs may pass None
        if address.system != self.runtime.name:
            raise UsageError(f"{address} is not in the system {self.runtime.name}: nodes talk to those of one name only")
        try:
            refs.pack_address(address)  # a watch is sent later, when nobody could handle the error
        except (UnicodeEncodeError, OverflowError) as error:
            raise SettingsError(f"{address!r} is not an actor address: {error}") from error
        return self.resolve_address(address, dial=True)

    def resolve_sent(self, address: ActorAddress, connection: PeerConnection) -> ActorRef[Any]:
        """The ref for an address in a received message. No node dials an unknown address because of a client.

        Raises:
            DecodeError: the address comes from a client that may not reach the actor, not even through another actor.
        """
        if connection.peer is None:
            if address.uid == connection.link.peer.uid:
                return ClientActorRef(self.clients, address.uid, address.path, address.incarnation)
            connections = {connection, *self.clients.connections_of(connection.link.peer.uid)}
            if all(address not in each.sent_refs for each in connections):
                if not refs.is_reply(address.path) and not self.cluster.is_exposed(address):
                    path = escaped(address.path)
                    raise DecodeError(f"the ref to {path} is not exposed to clients, and was not sent to this one")
                place = self.address if address.uid == self.runtime.uid else self.cluster.member_address(address.uid)
                if place is None:
                    return self.peers.ref_without_actor(address.path)
                host, port = place  # the client may have invented others, and another node would dial them
                address = msgspec.structs.replace(address, host=host, port=port)
        return self.resolve_address(address, dial=connection.peer is not None)

    def resolve_address(self, address: ActorAddress, *, dial: bool) -> ActorRef[Any]:
        """The ref for an address. With ``dial``, this node may connect to an unknown node for it."""
        if self.peers.is_here(address):
            ref = self._find_here(address.path, address.incarnation)
            if ref is not None:
                return ref
        return self.peers.ref(address, dial=dial)

    def _find_here(self, path: str, incarnation: int) -> ActorRef[Any] | None:
        """The local actor, reply ref or actor of a connected client with a path."""
        return self.peers.find_actor(path, incarnation) or self._slot_at(path) or self.clients.at(path, incarnation)

    def _slot_at(self, path: str) -> ReplySlot | None:
        """The reply ref with a path: of an ask of a node, or of a client that is connected to this one."""
        asked = refs.ASK_PATH.fullmatch(path)
        if asked is not None:
            return self.runtime.find_ask(int(asked[1]))
        match = refs.SLOT_PATH.fullmatch(path)
        if match is None:
            return None
        uid, number = int(match[1]), int(match[2])
        for connection in self.clients.connections_of(uid):
            if number in connection.incoming_asks:
                return connection.incoming_asks[number]
        newest = self.clients.connection_of(uid)
        return RemoteReplyRef(newest, number, math.inf) if newest is not None else None


class Dialer:
    """Connects to one other node while this one needs a connection. `run` is its task, until the peer is unused.

    After each failure it waits longer, with jitter. What waits for a node that is no member is dropped when the node stays
    away for `LinkSettings.gone_after` seconds, or refuses this one for good. If it was connected and is not now, its process
    is declared gone.
    """

    def __init__(self, node: Node, peer: Peer) -> None:
        self._node = node
        self._peer = peer
        self._failures = 0  # dials since the last connection
        self._pause_until = -math.inf
        self._deadline = math.inf  # when the other node is declared gone

    async def run(self) -> None:
        peer, node = self._peer, self._node
        # By then, the other node has noticed the end of the last connection, and has given up its watches.
        forget_after = node.link_settings.dead_after + node.link_settings.gone_after
        while not node.peers.leaving:
            if peer.needs_dial:
                gone_at = current_time() + node.link_settings.gone_after
                self._deadline = min(self._deadline, gone_at) if peer.has_waiting and not peer.member else math.inf
                await self._wait_and_dial()
            else:
                self._deadline = math.inf
                with anyio.move_on_after(forget_after if peer.connection is None else math.inf) as scope:
                    await peer.changed.wait()
                if scope.cancelled_caught and peer.connection is None and not (peer.wanted or peer.has_waiting):
                    node.peers.forget(peer)
                    return

    async def _wait_and_dial(self) -> None:
        """Dial once, when the pause is over."""
        peer, node = self._peer, self._node
        if current_time() > self._pause_until + RETRY.maximum:
            self._failures = 0
        with anyio.CancelScope(deadline=min(self._pause_until, self._deadline)):
            while peer.needs_dial and not node.peers.leaving:
                await peer.changed.wait()
        if node.peers.leaving or not peer.needs_dial:
            return
        if current_time() >= self._deadline:
            self._give_up("it could not be reached in time")
            return
        attempt, uid = peer.next_dial(), node.runtime.uid
        link: Link | None = None
        is_gone = False
        try:
            with anyio.CancelScope(deadline=self._deadline):
                link = await node.connector.dial(node.identity, peer.host, peer.port, peer.admit_dialled, attempt)
        except (OSError, HandshakeError) as error:
            is_gone = isinstance(error, HandshakeError) and error.code == "gone"
            self._on_failure(error, uid)
        finally:
            peer.crossing_dials.dial_ended()
        if link is not None:
            self._failures = 0
            self._pause()  # a short one, because the other node may end each connection at once
            connection = node.connect(link, peer)
            node.nursery.start_soon(partial(node.serve, connection), f"connection to {peer.node_id}")
        elif is_gone and peer.wanted and uid == node.runtime.uid:
            await self._exchange_views()

    async def _exchange_views(self) -> None:
        """Dial a seed or member again after one of the two nodes has refused the other one as gone."""
        peer, node = self._peer, self._node
        try:
            link = await node.connector.dial(node.identity, peer.host, peer.port, numbers=Dial(views_only=True))
        except (OSError, HandshakeError):
            return  # the next refusal causes another attempt
        await node.cluster.exchange_views(link)

    def _on_failure(self, error: Exception, uid: int) -> None:
        """Try again later, or give up after a final refusal. ``uid`` is that of this node when it dialled."""
        peer, node = self._peer, self._node
        code = error.code if isinstance(error, HandshakeError) else ""
        where = (peer.host, peer.port)
        self._pause()
        peer.has_other_secret = code == "authentication"
        if code in FINAL_REFUSALS:
            peer.problem = str(error)
            if code == "gone":  # every node that leaves is refused like this, until its process has ended
                node.cluster_log.debug("%s:%d refuses this node: %s", *where, error)
                if isinstance(error, HandshakeError) and error.by_peer and uid == node.runtime.uid:
                    node.cluster.refused_as_gone(peer)
            else:
                node.throttled_log.warning(("refused", *where), "no connection to %s:%d: %s", *where, error)
            self._give_up(f"it refuses us: {error}")
        elif code != "crossing":
            peer.problem = "no answer" if isinstance(error, TimeoutError) else describe_dial_error(error)
            if isinstance(dial_error_cause(error), ConnectionRefusedError):
                node.cluster.connection_refused(peer)
            if peer.has_waiting and not peer.member:  # `MemberLog` reports missing seeds and members
                node.throttled_log.warning(("dial", *where), "%s:%d cannot be reached: %s", *where, peer.problem)

    def _pause(self) -> None:
        self._failures += 1
        now = current_time()
        self._pause_until = now + RETRY.delay(self._failures, self._node.runtime.env.rng, self._deadline - now)

    def _give_up(self, reason: str) -> None:
        peer, self._deadline = self._peer, math.inf
        if peer.connection is None and peer.has_waiting and not peer.member:
            self._node.peers.quarantine(peer, reason)
            peer.process_removed(None, reason)


class CircularAskDetector:
    """Finds asks that wait for each other across nodes, and fails one of them with `CircularAskError`.

    Within a node, the ask that closes a circle raises at once (`casty_trio.actors.ask`). Across nodes, no node sees the
    whole circle. Therefore, each node follows its asks that stay open for a while (edge chasing, as by Chandy, Misra and
    Haas 1983): from the actor that has the message to the ask in which the handler of that actor is suspended, and so on.
    If an ask was sent to another node, a `WaitQuery` continues the search there. A search that comes back to its first ask
    has found a circle.
    """

    def __init__(self, runtime: ActorRuntime) -> None:
        self._runtime = runtime
        # The actors that each recent search has visited, by the uid of its node and the number of its ask.
        self._visited: dict[tuple[int, int], set[object]] = {}
        self._hurried = 0  # the number of the last search of `hurry`

    async def run(self) -> None:
        """Follow each ask that stays open."""
        # The asks that could be followed at the last two looks, by identity, because refs compare by address.
        before: dict[int, AskSlot] = {}
        seen: dict[int, AskSlot] = {}
        while True:
            await anyio.sleep(CIRCULAR_ASK_INTERVAL)
            self._visited.clear()
            slow = [slot for key, slot in seen.items() if key not in before and not slot.closed]
            before, seen = seen, {id(slot): slot for slot in self._runtime.asks if not is_held(slot)}
            for slot in slow:
                cell = actor_running_in(self._runtime, slot.asker)
                if cell is not None and not slot.closed:
                    actors = (self._name(cell.path),)
                    self._follow(slot, wire.WaitQuery(uid=self._runtime.uid, number=slot.number, actors=actors))
                await checkpoint()

    def hurry(self, slot: ReplySlot) -> None:
        """Mark an ask as urgent, and all asks for which it waits, directly or not, also on other nodes."""
        self._hurried += 2  # the numbers of asks are odd
        self._follow(slot, wire.WaitQuery(uid=self._runtime.uid, number=self._hurried, urgent=True))

    def on_query(self, connection: PeerConnection, body: memoryview) -> None:
        """Continue the search of another node with an ask that it has sent to this one.

        Raises:
            ProtocolError: the body is malformed.
        """
        query = wire.unpack(wire.WaitQuery, body)
        slot = connection.incoming_asks.get(query.follows)
        if slot is not None and len(query.actors) < MAX_CIRCLE:
            self._follow(slot, query)

    def _follow(self, slot: ReplySlot, query: wire.WaitQuery) -> None:
        """Search all actors for which the asker waits, directly or not. Actors that are closer come first."""
        first = self._runtime.find_ask(query.number) if query.uid == self._runtime.uid else None
        visited = self._visited.setdefault((query.uid, query.number), set())
        todo: deque[tuple[ReplySlot, tuple[str, ...]]] = deque([(slot, query.actors)])
        while todo:
            slot, actors = todo.popleft()
            if query.urgent and not slot.is_urgent:
                slot.urgent = True
                if (holder := blocking_actor(slot)) is not None:
                    holder.ref.hurry(slot)
            if isinstance(slot.carrier, Peer):
                if slot.carrier.connection is not None:
                    body = wire.pack(msgspec.structs.replace(query, follows=slot.wire_number, actors=actors))
                    # If the query is not sent, or the paths in it are too long, the asks end at their timeouts.
                    with suppress(LinkClosedError, LinkFullError, MessageTooLargeError):
                        slot.carrier.connection.link.write(FrameKind.WAIT_QUERY, body)
                continue
            actor = blocking_actor(slot)
            if actor is None or len(actors) > MAX_CIRCLE or actor in visited:
                continue
            visited.add(actor)
            actors = (*actors, self._name(actor.path))
            for inner in list(actor.task.asks.values()) if actor.task is not None else ():
                if first is not None and inner is first:
                    inner.fail(circular_ask_error(list(actors)))
                    return
                todo.append((inner, actors))

    def _name(self, path: str) -> str:
        return f"{path} on {self._runtime.node_id}"


class SerializationCheck:
    """Copies messages by encoding and decoding them. The reply to a copied message is copied, too.

    With ``check_serialization=True``, local messages pass through it, so that tests find types that cannot be sent.

    Parameters:
        codec: the codec of the node.
        max_message: the size limit of a message in bytes.
        enabled: if false, `copy` returns the message itself.
    """

    def __init__(self, codec: Codec, max_message: int, *, enabled: bool) -> None:
        self._codec = codec
        self._max_message = max_message
        self.enabled: bool = enabled

    def copy(self, message: Any) -> Any:
        """Return the message as another node would receive it.

        Raises:
            EncodeError: the message cannot be sent.
            DecodeError: it cannot be received.
        """
        if not self.enabled:
            return message
        found: list[ActorRef[Any]] = []

        def write(ref: ActorRef[Any]) -> tuple[int, bytes]:
            if isinstance(ref, AskSlot):
                ref.copy_reply = self.copy
            found.append(ref)
            return pack_reply(len(found) - 1)

        def read(code: int, payload: memoryview) -> ActorRef[Any]:
            assert code == REPLY  # written above
            return found[unpack_reply(payload)]

        name, body = self._codec.encode(message, write)
        if len(body) > self._max_message:
            raise MessageTooLargeError(f"{name} of {len(body)} bytes exceeds the limit of {self._max_message} bytes")
        copy = self._codec.decode(name, body, read)
        self._codec.check_copy(message, name, copy)
        return copy
