"""Topics: publish and subscribe between nodes. The receptionist for clients uses the same subscriptions.

Subscriptions are entries of a replicated registry. The publishing node selects the recipients: all subscribers without a
group, and one of each group. It sends the message once to each node (`Deliver`), through the same queue as messages to
single actors. So the messages of one sender keep their order. For a confirmed publication, each node replies how many
subscribers have received it (`Delivered`).

Clients that follow a topic are not in the registry; see `casty_trio.registry.followed_topics`.

Other features use the same entries under reserved keys: actors that are reached by their path (`PATHS`), what clients reach
by path or topic (`RESERVED`), and barriers (`casty_trio.registry.barriers`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any, Final, TypeAlias, TypeVar

import anyio
import msgspec
from anyio.lowlevel import cancel_shielded_checkpoint, checkpoint_if_cancelled

from casty_trio.actors.actor_entries import ActorEntries
from casty_trio.actors.local_refs import AdapterRef, LocalRef
from casty_trio.actors.refs import LastingRef, bound_to, registered_actor
from casty_trio.actors.service_nursery import ServiceNursery
from casty_trio.cluster.service import ClusterService
from casty_trio.errors import (
    DecodeError,
    EncodeError,
    LinkClosedError,
    LinkFullError,
    MailboxFullError,
    ProtocolError,
    RequestRefusedError,
    UnknownActorError,
    UsageError,
)
from casty_trio.held_calls import leaving_methods_immediately
from casty_trio.model.address import ActorAddress
from casty_trio.model.behavior import behavior_message_types
from casty_trio.model.events import ClusterClientUnreachable, ClusterClientUp, Event
from casty_trio.model.failures import escaped
from casty_trio.model.pubsub import ClientReceptionist, Delivery, PubSub, Topic, actor_path, topic_name
from casty_trio.model.ref import ActorRef
from casty_trio.registry.barriers import BarrierService
from casty_trio.registry.followed_topics import FollowService, confirm_delivery
from casty_trio.registry.receptionist import RegistryService
from casty_trio.registry.registry import RegistryEntry, path_key
from casty_trio.remote.connection import PeerConnection, RemoteReplyRef
from casty_trio.remote.incoming import REFUSED
from casty_trio.settings import ASK_TIMEOUT
from casty_trio.transport import messages
from casty_trio.transport.frames import FrameKind
from casty_trio.transport.messages import (
    PUBLISH,
    SEND_LOCALLY,
    SEND_TO_ALL,
    Deliver,
    Delivered,
    SendFrame,
    topic_path,
)
from casty_trio.validation import check_flag, check_given, check_seconds, check_text, refuse

M = TypeVar("M")

PATHS: Final = ""
"""The key in the entries of actors that are reached by their path. Nodes look them up by `path_key`."""

RESERVED: Final = "$"
"""The first character of keys for clients. Names of topics cannot begin with it."""

Subscriber: TypeAlias = LocalRef[Any] | AdapterRef[Any]
"""An actor of this node."""

Recipient: TypeAlias = Subscriber | ActorAddress
"""An actor of this node, or the address of an actor on another one."""


class TopicSubscribers(msgspec.Struct):
    """The subscribers of one topic or path. Their order does not depend on the time of their subscription.

    Attributes:
        all: the subscribers without a group. Each gets every message.
        groups: the subscribers of each group. One of them gets each message.
    """

    all: list[Recipient] = []
    groups: dict[str, list[Recipient]] = {}

    def add(self, entry: RegistryEntry, subscriber: Recipient) -> None:
        (self.groups.setdefault(entry.group, []) if entry.group else self.all).append(subscriber)


# --- Topics -----------------------------------------------------------------------------------------------------------


class PendingConfirmation:
    """A confirmed publication, while nodes have not replied.

    Attributes:
        delivered: how many subscribers have received it so far.
        missing: the number of replies that are expected on each connection.
        done: set when all have replied.
    """

    def __init__(self) -> None:
        self.delivered: int = 0
        self.missing: Counter[PeerConnection] = Counter()
        self.done: anyio.Event = anyio.Event()

    def on_reply(self, connection: PeerConnection, delivered: int) -> None:
        if connection in self.missing:
            self.delivered += delivered
            self.missing[connection] -= 1
            if not self.missing[connection]:
                self.stop_waiting(connection)

    def stop_waiting(self, connection: PeerConnection) -> None:
        """Expect no more replies on a connection."""
        if self.missing.pop(connection, None) is not None and not self.missing:
            self.done.set()


class TopicService(PubSub):
    """The topics of all nodes, as one node sees them. Programs have it as ``system.pubsub``.

    Parameters:
        cluster: the membership of this node.

    Attributes:
        barriers: the barriers, whose parties are entries in the registry of the topics.
    """

    def __init__(self, cluster: ClusterService) -> None:
        self.cluster: ClusterService = cluster
        self.registry: RegistryService = RegistryService(cluster, FrameKind.TOPICS, self._on_remote_change)
        self._nursery = ServiceNursery(cluster.runtime.name)
        self.barriers: BarrierService = BarrierService(cluster, self.registry)
        self._local = ActorEntries[str, RegistryEntry, Subscriber](cluster.runtime, self._on_removed)
        self._subscribers: dict[str, TopicSubscribers] = {}  # a cache; see `subscribers`
        self._pending: dict[int, PendingConfirmation] = {}
        self._last_number = 0
        self.clients: ClientReceptionistService = ClientReceptionistService(self)
        self.followed: FollowService = FollowService(cluster)
        cluster.node.handlers[FrameKind.DELIVER] = self._on_deliver
        cluster.node.handlers[FrameKind.DELIVERED] = self._on_delivered
        cluster.node.handlers[FrameKind.SEND] = self.clients.on_send

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        """Exchange subscriptions with other members."""
        async with self._nursery.open():
            self._nursery.start_soon(self.registry.run, "topics")
            try:
                yield
            finally:
                self.followed.tasks.close()

    def cluster_changed(self) -> None:
        self.registry.cluster_changed()
        self.followed.feeds.update_sources()
        self.barriers.changed()

    def peer_connected(self, uid: int) -> None:
        self.registry.state.connected(uid)
        self.followed.feeds.update_sources()

    def connection_ended(self, connection: PeerConnection) -> None:
        self.clients.disconnected(connection)
        self.followed.connection_ended(connection)
        for pending in self._pending.values():
            pending.stop_waiting(connection)

    def check_usable(self) -> None:
        """Refuse a call from another thread, or outside the block of the system."""
        self.cluster.runtime.check_thread()
        self.cluster.runtime.check_running()

    # --- Subscriptions ------------------------------------------------------------------------------------------------

    def subscribe(self, topic: Topic[Any] | str, ref: ActorRef[Any], *, group: str | None = None) -> None:
        self.subscribe_key(_topic_key(topic), _topic_subscriber(ref), group)

    def unsubscribe(self, topic: Topic[Any] | str, ref: ActorRef[Any], *, group: str | None = None) -> None:
        self.unsubscribe_key(_topic_key(topic), _topic_subscriber(ref), group)

    @asynccontextmanager
    async def follow(
        self, topic: Topic[Any] | str, *message_types: type[M], capacity: int = 1024
    ) -> AsyncGenerator[AsyncIterator[Any]]:
        self.check_usable()
        self.cluster.node.codec.register(*message_types)
        async with self.followed.follow(_topic_key(topic), capacity) as follower:
            yield follower

    def put(self, ref: ActorRef[Any]) -> None:
        self.subscribe_key(PATHS, ref)

    def remove(self, ref: ActorRef[Any]) -> None:
        self.unsubscribe_key(PATHS, ref)

    def subscribe_key(self, key: str, ref: ActorRef[Any], group: str | None = None) -> None:
        """As `subscribe`, also for reserved keys."""
        self.check_usable()
        subscriber, entry = self._entry(key, ref, group)
        if subscriber.cell.ended or entry in self._local.under(entry.lookup_key):
            return
        self.registry.state.check_room(entry)
        if isinstance(subscriber, AdapterRef):
            subscriber.keep_reachable()
        else:
            self.cluster.node.codec.register_sendable(behavior_message_types(subscriber.cell.behavior.initial))
        if self._local.add(entry.lookup_key, entry, subscriber, subscriber):
            self.registry.add(entry)
            self._invalidate((entry.lookup_key,))

    def unsubscribe_key(self, key: str, ref: ActorRef[Any], group: str | None = None) -> None:
        """As `unsubscribe`, also for reserved keys."""
        self.cluster.runtime.check_thread()
        subscriber, entry = self._entry(key, ref, group)
        self._local.remove(entry.lookup_key, entry, subscriber)

    def _on_removed(self, key: str, entry: RegistryEntry) -> None:
        self.registry.remove(entry)
        self._invalidate((key,))

    def _entry(self, key: str, ref: ActorRef[Any], group: str | None) -> tuple[Subscriber, RegistryEntry]:
        """The actor of this node behind a ref, and the entry of its subscription."""
        if group is not None:
            check_text("group", group)
        subscriber = ref if isinstance(ref, LocalRef) else registered_actor(ref)  # paths lead to singletons on any node
        if not isinstance(subscriber, LocalRef | AdapterRef) or subscriber.cell.runtime is not self.cluster.runtime:
            node_id = self.cluster.runtime.node_id
            raise UsageError(
                f"{ref!r} is not an actor of {node_id}: subscribe it on its own node; clients use client.follow(topic)"
            )
        address = subscriber.address
        return subscriber, RegistryEntry(key, address.path, address.incarnation, group or "")

    # --- Subscribers of all nodes -------------------------------------------------------------------------------------

    def topics(self) -> tuple[str, ...]:
        keys = dict.fromkeys((*self._local.keys(), *self.registry.state.remote_keys(), *self.followed.topics()))
        return tuple(sorted(key for key in keys if not key.startswith(RESERVED)))

    def count_subscribers(self, topic: Topic[Any] | str) -> int:
        name = _topic_key(topic)
        subscribers = self.subscribers(name)
        return len(subscribers.all) + sum(map(len, subscribers.groups.values())) + self.followed.count_nodes(name)

    def subscribers(self, key: str) -> TopicSubscribers:
        """The subscribers of a topic, or the actors at a path if this is a `path_key`."""
        found = self._subscribers.get(key)
        if found is None:
            found = TopicSubscribers()
            entries = [*sorted(self._local.under(key).items(), key=lambda each: each[0])]
            for entry, subscriber in (*entries, *sorted(self.registry.remote_entries(key))):
                found.add(entry, subscriber)
            if found.all or found.groups:  # programs may use any number of topics without subscribers
                self._subscribers[key] = found
        return found

    def _on_remote_change(self, keys: tuple[str, ...]) -> None:
        self._invalidate(keys)
        self.barriers.changed(keys)

    def _invalidate(self, keys: Iterable[str]) -> None:
        for key in keys:
            self._subscribers.pop(key, None)

    def recipients(self, key: str) -> list[Recipient]:
        """The recipients of a publication: all subscribers without a group, and one of each group."""
        subscribers = self.subscribers(key)
        return [*subscribers.all, *(self._pick(members) for _, members in sorted(subscribers.groups.items()))]

    def at_path(self, key: str) -> list[Recipient]:
        """The actors under a `path_key` or a reserved key.

        If several nodes have registered the same singleton or sharded type, only this node's ref is used: each message must
        arrive once, and by way of other nodes, messages could overtake each other.
        """
        found = self.subscribers(key).all
        return [each for each in found if _forwards(each)] or found

    def one_of(self, actors: list[Recipient], *, local_affinity: bool) -> list[Recipient]:
        """Select one of several actors; with ``local_affinity``, one of this node if possible."""
        local: list[Recipient] = [each for each in actors if local_affinity and not isinstance(each, ActorAddress)]
        return [self._pick(local or actors)] if actors else []

    def _pick(self, subscribers: list[Recipient]) -> Recipient:
        """Pick a random subscriber, on a node that can be reached if there is one."""
        unreachable = {member.uid for member in self.cluster.state.unreachable}
        reachable = [
            each
            for each in subscribers
            if not isinstance(each, ActorAddress)
            or not (each.uid in unreachable or self.cluster.connections.has_lost_connection(each.uid))
        ]
        return self.cluster.runtime.env.rng.choice(reachable or subscribers)

    # --- Messages -----------------------------------------------------------------------------------------------------

    def publish(self, topic: Topic[Any] | str, message: Any) -> int:
        name = _topic_key(topic)
        recipients, copies = self._prepare(name, message)
        with leaving_methods_immediately():
            self._deliver_to(recipients, message)
            self.followed.publish(name, message)
        return copies

    def _prepare(self, topic: str, message: Any) -> tuple[list[Recipient], int]:
        """Check a publication, and return its recipients and the number of its copies. Without any, it is a dead letter."""
        self.check_usable()
        self.followed.check(topic, message)
        recipients = self.recipients(topic)
        copies = len(recipients) + self.followed.count_nodes(topic)
        if not copies and not self.followed.is_registered(topic):  # it is normal that no client follows such a topic
            self._dead_letter(message, topic_path(topic), "nobody has subscribed")
        return recipients, copies

    def send(self, path: str, message: Any, *, local_affinity: bool = False) -> bool:
        check_flag("local_affinity", local_affinity)
        path = actor_path(path)
        recipients = self.one_of(self.at_path(path_key(path)), local_affinity=local_affinity)
        return bool(self.deliver(message, recipients, path, "nobody was put at this path"))

    def send_to_all(self, path: str, message: Any, *, exclude_self: bool = False) -> int:
        check_flag("exclude_self", exclude_self)
        path = actor_path(path)
        found = self.at_path(path_key(path))
        recipients = [each for each in found if not exclude_self or isinstance(each, ActorAddress) or _forwards(each)]
        return self.deliver(message, recipients, path, "nobody was put at this path")

    def deliver(self, message: Any, recipients: list[Recipient], path: str, why: str) -> int:
        """Send a message to its recipients, and return their number. If there is none, it is a dead letter for ``path``."""
        self.check_usable()
        self._deliver_to(recipients, message)
        if not recipients:
            self._dead_letter(message, path, why)
        return len(recipients)

    def _deliver_to(self, recipients: list[Recipient], message: Any) -> None:
        (local, remote), message = _split(recipients), self._traced(message)
        for addresses in remote.values():  # these first: if the message cannot be encoded, nobody gets it
            self.cluster.node.peers.tell_all(addresses, message)
        for ref in local:
            self._tell(ref, self.cluster.node.check.copy(message))

    def _traced(self, message: Any) -> Any:
        tracer = self.cluster.runtime.tracer
        return message if tracer is None else tracer.carry(message)

    def _dead_letter(self, message: Any, path: str, why: str) -> None:
        self.cluster.runtime.dead_letter(message, self.cluster.node.peers.ref_without_actor(path), why)

    def _tell(self, ref: Subscriber, message: Any) -> bool:
        """Deliver to an actor of this node. False if it has ended, or its mailbox has no room."""
        has_room: bool = ref.cell.ref.takes_messages()
        try:
            ref.tell(message)
        except MailboxFullError:
            return False
        except UsageError as error:  # a sharded type has no entity for the message, which is no fault of the publisher
            self.cluster.runtime.dead_letter(message, ref, str(error))
            return False
        return has_room and not ref.cell.ended

    # --- Confirmed publications ---------------------------------------------------------------------------------------

    async def publish_confirmed(self, topic: Topic[Any] | str, message: Any, *, timeout: float = ASK_TIMEOUT) -> Delivery:
        check_seconds("timeout", timeout)
        self.check_usable()
        name = _topic_key(topic)
        await checkpoint_if_cancelled()
        recipients, copies = self._prepare(name, message)
        local, remote = _split(recipients)
        self._last_number = number = self._last_number + 1
        pending = self._pending[number] = PendingConfirmation()
        try:
            self._send_to_nodes(number, pending, self._traced(message), remote)
            with leaving_methods_immediately():
                pending.delivered += sum(self._tell(ref, self.cluster.node.check.copy(message)) for ref in local)
                pending.delivered += self.followed.has_followers(name)
                pending.missing.update(self.followed.publish(name, message, number))
            await cancel_shielded_checkpoint()
            with anyio.move_on_after(timeout):
                if pending.missing:
                    await pending.done.wait()
            return Delivery(copies, pending.delivered)
        finally:
            del self._pending[number]

    def _send_to_nodes(
        self, number: int, pending: PendingConfirmation, message: Any, remote: dict[int, list[ActorAddress]]
    ) -> None:
        name, body = self.cluster.node.codec.encode(message, self.cluster.node.peers.write_ref) if remote else ("", b"")
        for uid, addresses in remote.items():
            targets = tuple((address.path, address.incarnation) for address in addresses)
            connection = self.cluster.node.peers.connection_to(self.registry.members[uid].address, uid)
            try:
                if connection is None:
                    raise LinkClosedError("there is no connection to its node")
                frame = Deliver(number, targets, name, messages.raw(body))
                connection.link.write(FrameKind.DELIVER, messages.pack(frame))
                pending.missing[connection] += 1
            except (LinkFullError, LinkClosedError) as error:
                for address in addresses:
                    self.cluster.runtime.dead_letter(message, self.cluster.node.peers.ref(address, dial=False), str(error))

    def _on_deliver(self, connection: PeerConnection, body: memoryview) -> None:
        frame = messages.unpack(Deliver, body)
        count = self._deliver_here(connection, frame)
        if frame.number:  # otherwise nobody waits for a confirmation
            confirm_delivery(connection, frame.number, count)

    def _deliver_here(self, connection: PeerConnection, frame: Deliver) -> int:
        """Deliver a publication of another node to actors of this one, and return how many have received it.

        All get the same object, as on the publishing node. Decoding it for each of them could block this node for seconds.
        """
        node, count = self.cluster.node, 0
        try:
            message = node.codec.decode(frame.name, frame.body, connection.read_ref)
        except DecodeError as error:
            node.incoming.refuse_message(connection, frame, None, error)
            return 0
        for path, incarnation in frame.targets:
            target = node.peers.find_actor(path, incarnation)
            if target is None:
                self._dead_letter(message, path, "there is no such actor")
            else:
                count += self._tell(target, node.check.copy(message))
        return count

    def _on_delivered(self, connection: PeerConnection, body: memoryview) -> None:
        reply = messages.unpack(Delivered, body)
        pending = self._pending.get(reply.number)
        if pending is not None:
            pending.on_reply(connection, reply.count)


def _forwards(recipient: Recipient) -> bool:
    """Whether a recipient is the ref of a singleton or a sharded type, which may run on any node."""
    return isinstance(recipient, LocalRef) and recipient.forwards_messages


def _split(recipients: list[Recipient]) -> tuple[list[Subscriber], dict[int, list[ActorAddress]]]:
    """The recipients of this node, and those of each other node, by its uid."""
    local, remote = list[Subscriber](), dict[int, list[ActorAddress]]()
    for each in recipients:
        if isinstance(each, ActorAddress):
            remote.setdefault(each.uid, []).append(each)
        else:
            local.append(each)
    return local, remote


def _topic_subscriber(ref: ActorRef[Any]) -> ActorRef[Any]:
    """The ref that gets the messages of a topic: for an entity or a singleton, that of the actor that runs now."""
    return bound_to(registered_actor(ref)) if isinstance(ref, LastingRef) else ref


def _topic_key(topic: Topic[Any] | str) -> str:
    """The key of a topic inside the cluster: its name."""
    name = topic_name(topic)
    if name.startswith(RESERVED):
        refuse("topic", name, f"a name that does not begin with {RESERVED}")
    return name


# --- Clients ----------------------------------------------------------------------------------------------------------


class NamedClientReceptionist(ClientReceptionist):
    """Registers what clients with this receptionist's name can reach."""

    def __init__(self, topics: TopicService, name: str) -> None:
        self._topics = topics
        self._name = name

    @property
    def name(self) -> str:
        return self._name

    def register_service(self, ref: ActorRef[Any]) -> None:
        check_given("ref", ref, ActorRef)
        self._topics.subscribe_key(self._key(ref.path, topic=False), ref)

    def unregister_service(self, ref: ActorRef[Any]) -> None:
        check_given("ref", ref, ActorRef)
        self._topics.unsubscribe_key(self._key(ref.path, topic=False), ref)

    def register_subscriber(self, topic: Topic[Any] | str, ref: ActorRef[Any], *, group: str | None = None) -> None:
        self._topics.subscribe_key(self._key(topic_name(topic), topic=True), _topic_subscriber(ref), group)

    def unregister_subscriber(self, topic: Topic[Any] | str, ref: ActorRef[Any], *, group: str | None = None) -> None:
        self._topics.unsubscribe_key(self._key(topic_name(topic), topic=True), _topic_subscriber(ref), group)

    def register_topic(self, topic: Topic[M] | str, *message_types: type[M], prefix: bool = False) -> None:
        check_flag("prefix", prefix)
        self._topics.check_usable()
        self._topics.cluster.node.codec.register(*message_types)
        self._topics.followed.register(self._name, _topic_key(topic), prefix=prefix)

    def unregister_topic(self, topic: Topic[Any] | str, *, prefix: bool = False) -> None:
        check_flag("prefix", prefix)
        self._topics.cluster.runtime.check_thread()
        self._topics.followed.unregister(self._name, _topic_key(topic), prefix=prefix)

    def _key(self, target: str, *, topic: bool) -> str:
        key = _client_key(self._name, target, topic=topic)
        check_text("what clients are to reach", key)
        return key


def _client_key(receptionist: str, target: str, *, topic: bool) -> str:
    """The reserved key of a path or topic for clients. The length makes it unique."""
    return f"{RESERVED}{len(receptionist)}{'t' if topic else 'p'}{receptionist}{target}"


def _event_fields(connection: PeerConnection) -> tuple[str, int, str, int]:
    """The fields of the events about a client."""
    peer = connection.link.peer
    return peer.node_id, peer.uid, peer.host, peer.port


class ClientReceptionistService:
    """Handles the messages of clients to paths and topics, on their contact node."""

    def __init__(self, topics: TopicService) -> None:
        self._topics = topics
        # The newest connection of each client, by the fields of its events.
        self._clients: dict[tuple[str, int, str, int], PeerConnection] = {}

    def receptionist(self, name: str) -> NamedClientReceptionist:
        check_text("the name of a receptionist", name)
        return NamedClientReceptionist(self._topics, name)

    def connected(self, connection: PeerConnection) -> None:
        """A client uses this node as its contact."""
        client = _event_fields(connection)
        is_new = client not in self._clients  # otherwise it has reconnected before its old connection ended here
        self._clients[client] = connection
        if is_new:
            self._topics.cluster.runtime.publish(ClusterClientUp, *client)

    def disconnected(self, connection: PeerConnection) -> None:
        client = _event_fields(connection)
        if self._clients.get(client) is connection:
            del self._clients[client]
            self._topics.cluster.runtime.publish(ClusterClientUnreachable, *client)

    def present(self) -> Iterable[Event]:
        """The present clients as events, for new subscribers."""
        return [ClusterClientUp(*client) for client in self._clients]

    def on_send(self, connection: PeerConnection, body: memoryview) -> None:
        """Handle a SEND frame: a message of a client to a path or topic.

        Raises:
            ProtocolError: the frame is malformed, or comes from a node.
        """
        if connection.peer is not None:
            raise ProtocolError("nodes must not send this kind of frame")
        frame, cluster = messages.unpack(SendFrame, body), self._topics.cluster
        slot = connection.accept_ask(frame, frame.target) if frame.ask else None
        recipients = self._recipients(frame)
        if not recipients:
            what = "nobody has subscribed for clients to the topic" if frame.how == PUBLISH else "nothing is exposed at"
            method = "register_subscriber" if frame.how == PUBLISH else "register_service"
            reason = f"{what} {escaped(frame.target)}; a node has to call client_receptionist().{method}"
            cluster.node.incoming.reject_message(frame, slot, UnknownActorError(reason))
            return
        # A message is decoded only for actors of this node, because its type may be registered on other nodes only.
        for is_remote in (True, False):
            part = [each for each in recipients if isinstance(each, ActorAddress) is is_remote]
            if not part:
                continue
            message = cluster.node.incoming.decode(connection, frame, slot, forward=is_remote)
            if message is REFUSED:
                continue
            try:
                if slot is not None and len(recipients) == 1:
                    self._ask(message, slot, recipients[0])
                else:
                    self._topics.deliver(message, part, frame.target, "")
            except (EncodeError, DecodeError, UsageError) as error:  # it may be too large for another node
                cluster.node.incoming.reject_message(frame, slot, RequestRefusedError(str(error)))

    def _recipients(self, frame: SendFrame) -> list[Recipient]:
        key = _client_key(frame.receptionist, frame.target, topic=frame.how == PUBLISH)
        if frame.how == PUBLISH:
            return self._topics.recipients(key)
        actors = self._topics.at_path(key)
        return actors if frame.how == SEND_TO_ALL else self._topics.one_of(actors, local_affinity=frame.how == SEND_LOCALLY)

    def _ask(self, message: Any, slot: RemoteReplyRef, recipient: Recipient) -> None:
        """Pass an ask to its only recipient, which replies to the client directly."""
        ref: Any = recipient
        if isinstance(recipient, ActorAddress):
            ref = self._topics.cluster.node.peers.ref(recipient, dial=True)
        try:
            ref.deliver(message, slot)
        except MailboxFullError as error:
            slot.fail(error)
