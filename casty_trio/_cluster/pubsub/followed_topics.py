"""Followed topics on a node: how a published message reaches the clients that follow its topic.

    publishing node ---> contact ---> client ---> tasks
                 `Followers`, `Feeds`    `FollowedTopics`

Each receiver subscribes once for each topic, however many receivers are behind it. Both connections use the same frames, as
the routes and clients of NATS do. These subscriptions are not in the replicated registry: a gap can be detected only if
a subscription starts and ends on the connection that carries its messages.

Tasks of a node follow topics through the same feeds as its clients (`LocalFollowers`).
"""

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from casty_trio._base.errors import LinkClosedError, LinkFullError, ProtocolError
from casty_trio._base.held_calls import hold
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._cluster.pubsub.feeds import Feeds
from casty_trio._cluster.pubsub.local_followers import LocalFollower, LocalFollowers
from casty_trio._cluster.pubsub.remote_followers import Followers
from casty_trio._cluster.remote.connection import PeerConnection
from casty_trio._wire.serialization.encoded_message import EncodedMessage
from casty_trio._wire.transport import messages
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.messages import Follow, Following, FollowRefused, PublishedFrame, PublisherStopped, Unfollow
from casty_trio.errors import DecodeError, MessageTooLargeError, OverloadedError, SystemClosedError, UnknownActorError

MAX_REMEMBERED: Final = 1_000
"""How many names of topics to which it has published a node remembers, to warn late subscribers of missed messages.

Beyond this number, the node warns the late subscribers of every topic.
"""

REGISTER_EARLY: Final = "At the start of a node, register before the first await"
"""Clients connect to a restarted node as soon as its program awaits something, and send the messages that they have kept."""


class RegisteredTopics:
    """The topics that one receptionist lets clients follow: names, and prefixes of names."""

    def __init__(self) -> None:
        self._entries: set[tuple[str, bool]] = set()  # the text, and whether it is a prefix
        self._prefix_lengths: Counter[int] = Counter()

    def __contains__(self, topic: str) -> bool:
        entries = self._entries
        return (topic, False) in entries or any((topic[:length], True) in entries for length in self._prefix_lengths)

    def add(self, text: str, *, prefix: bool) -> None:
        if prefix and (text, True) not in self._entries:
            self._prefix_lengths[len(text)] += 1
        self._entries.add((text, prefix))

    def remove(self, text: str, *, prefix: bool) -> None:
        if prefix and (text, True) in self._entries:
            self._prefix_lengths -= Counter([len(text)])
        self._entries.discard((text, prefix))
        if not self._entries:
            self._entries.clear()  # an empty set keeps the memory of its largest size otherwise


class FollowService:
    """Sends the messages of topics to the clients and tasks of this node, and to the nodes that follow them.

    Attributes:
        feeds: the topics that this node follows at other members.
        tasks: the ``follow`` blocks of this node.
    """

    def __init__(self, cluster: ClusterService) -> None:
        self._node = node = cluster.node
        self._registered: dict[str, RegisteredTopics] = {}  # by the name of the receptionist
        self._published: set[str] | None = set()  # None for too many
        self._nodes = Followers(node)
        self._clients = Followers(node, self._on_follower_left)
        self.tasks: LocalFollowers = LocalFollowers(node)
        self.feeds: Feeds = Feeds(cluster, self._report)
        node.handlers[FrameKind.FOLLOW] = self._on_request
        node.handlers[FrameKind.FOLLOWING] = self._on_report
        node.handlers[FrameKind.PUBLISHED] = self._on_published

    def connection_ended(self, connection: PeerConnection) -> None:
        if connection.peer is None:
            self._clients.connection_ended(connection)
        else:
            self._nodes.connection_ended(connection)
            self.feeds.update_sources()

    def stop_publishing(self) -> None:
        """Tell the other nodes that this one publishes nothing more, so that they report no loss when it disconnects."""
        self._nodes.flush()
        for connection in self._node.connections:
            if connection.peer is not None:
                with suppress(LinkClosedError):
                    connection.link.write_last_notice(FrameKind.FOLLOWING, messages.pack(PublisherStopped()))

    # --- Topics that clients may follow -------------------------------------------------------------------------------

    def register(self, receptionist: str, text: str, *, prefix: bool) -> None:
        self._registered.setdefault(receptionist, RegisteredTopics()).add(text, prefix=prefix)

    def unregister(self, receptionist: str, text: str, *, prefix: bool) -> None:
        """Stop letting the clients of ``receptionist`` follow the topic named ``text``.

        With ``prefix``, ``text`` is a registered prefix of topic names. An existing subscription ends if no remaining
        registration covers its topic.
        """
        if receptionist in self._registered:
            self._registered[receptionist].remove(text, prefix=prefix)
        for topic in [each for each in self._clients.topics() if each.startswith(text)] if prefix else [text]:
            for subscription in list(self._clients.of(topic)):
                if topic not in self._registered[subscription.receptionist]:
                    connection = subscription.outbox.connection
                    self._clients.remove(connection, subscription.number)
                    _refuse(connection, subscription.number, _unregistered_error(topic))

    def is_registered(self, topic: str) -> bool:
        return any(topic in registered for registered in self._registered.values())

    def refusal(self, receptionist: str, topic: str) -> UnknownActorError | None:
        """The error for a client of ``receptionist`` that follows a topic; None if it may."""
        return None if topic in self._registered.get(receptionist, ()) else _unregistered_error(topic)

    # --- Subscriptions ------------------------------------------------------------------------------------------------

    def topics(self) -> Iterable[str]:
        """The topics that clients or tasks follow, on any node. A topic may occur several times."""
        return (*self._nodes.topics(), *self.local_topics())

    def local_topics(self) -> Iterable[str]:
        """The topics that clients or tasks of this node follow. A topic may occur twice."""
        return (*self._clients.topics(), *self.tasks.topics())

    def count_followers(self) -> int:
        """The number of subscriptions that the clients and tasks of this node have."""
        return self._clients.count() + self.tasks.count()

    def count_nodes(self, topic: str) -> int:
        """The number of nodes, this one included, whose clients or tasks follow a topic."""
        return len(self._nodes.of(topic)) + self.has_followers(topic)

    def has_followers(self, topic: str) -> bool:
        """Whether clients or tasks of this node follow a topic."""
        return topic in self._clients.topics() or topic in self.tasks.topics()

    @asynccontextmanager
    async def follow(self, topic: str, capacity: int) -> AsyncGenerator[AsyncIterator[Any]]:
        """Follow a topic for a task of this node while the block runs. Yields an iterator over the published messages.

        Up to ``capacity`` messages may wait in the iterator. Further messages are dropped, and it yields a `Lagged`
        instead.
        """
        follower = LocalFollower(capacity)
        feed = self.feeds.follow(topic)
        self.tasks.add(topic, follower)
        try:
            if feed.is_ready:
                follower.report(0, feed.in_gap)
            await follower.ready.wait()
            yield follower
        finally:
            self.tasks.remove(topic, follower)
            self._on_follower_left(topic)

    def _on_follower_left(self, topic: str) -> None:
        if not self.has_followers(topic):
            self.feeds.unfollow(topic)

    def _report(self, topic: str, missed: int | None, in_gap: bool) -> None:
        self._clients.report(topic, missed, in_gap)
        self.tasks.report(topic, missed, in_gap)

    def _on_request(self, connection: PeerConnection, body: memoryview) -> None:
        request = messages.unpack_follow_request(body)
        if isinstance(request, Unfollow):
            (self._clients if connection.peer is None else self._nodes).remove(connection, request.number)
        elif connection.peer is None:
            self._add_client(connection, request)
        else:
            has_missed = request.late and (self._published is None or request.topic in self._published)
            self._nodes.add(connection, request).report(None if has_missed else 0)

    def _add_client(self, connection: PeerConnection, request: Follow) -> None:
        limit = self._node.admission.settings.client_topics
        if refusal := self.refusal(request.receptionist, request.topic):
            _refuse(connection, request.number, refusal)
        elif self._clients.count_on(connection) >= limit:
            text = f"follows {limit} topics already: use more clients, or raise AccessSettings.client_topics"
            self._node.throttled_log.warning(("topics",), "%s %s", connection.link.peer_name, text)
            _refuse(connection, request.number, OverloadedError(f"this client {text}"))
        else:
            subscription = self._clients.add(connection, request)
            feed = self.feeds.follow(request.topic)
            if feed.is_ready:  # otherwise its first report confirms the subscription
                subscription.in_gap = feed.in_gap
                subscription.report(0)

    # --- Messages -----------------------------------------------------------------------------------------------------

    def check(self, topic: str, message: object) -> None:
        """Check that a message can be published to a topic, before any subscriber gets it.

        Raises:
            EncodeError: it cannot be sent to the other nodes that follow the topic.
            SystemClosedError: this node has called `stop_publishing`.
        """
        node = self._node
        if node.peers.leaving:
            raise SystemClosedError(f"{node.node_id} has closed its connections: publish earlier in the shutdown")
        if self._nodes.of(topic):
            name, body = node.codec.encode(message, node.peers.write_ref)
            if len(body) > (limit := node.link_settings.max_message):
                raise MessageTooLargeError(f"{name} of {len(body)} bytes exceeds the limit of {limit} bytes")
        if self.count_nodes(topic):
            node.check.verify(message)

    def publish(self, topic: str, message: object, publication: int = 0) -> Iterable[PeerConnection]:
        """Send a message of this node to all followers. Returns the connections to the nodes that get it.

        Parameters:
            publication: the number with which these nodes confirm the message; 0 if nobody waits for that.
        """
        if hold(self.publish, topic, message):
            return ()
        if self._published is not None:
            self._published.add(topic)
            if len(self._published) > MAX_REMEMBERED:
                self._published = None
        if self.feeds.is_ready(topic):
            self._clients.send(topic, message)
            self.tasks.send(topic, message)
        return self._nodes.send(topic, message, publication)

    def _on_report(self, connection: PeerConnection, body: memoryview) -> None:
        match messages.unpack_follow_report(body):
            case Following(number, missed):
                self.feeds.on_report(connection, number, missed)
            case PublisherStopped():
                self.feeds.on_stopped(connection)
            case _:
                raise ProtocolError("a node must not refuse the subscription of another node")

    def _on_published(self, connection: PeerConnection, body: memoryview) -> None:
        """Deliver a message that another node has published to the clients and tasks that follow its topic here.

        It stays encoded for clients, so this node need not have its class.
        """
        frame = messages.unpack(PublishedFrame, body)
        node = self._node
        topic = self.feeds.on_report(connection, frame.number, frame.missed)
        if topic is not None:
            try:
                message = EncodedMessage(frame.name, bytes(frame.body), connection.read_ref, node.codec.decode)
            except DecodeError as error:
                # A ref in the message is invalid. For the followers, this is one missed message.
                node.runtime.dead_letter(error, node.peers.ref_without_actor(messages.topic_path(topic)), str(error))
                self.feeds.on_report(connection, frame.number, 1)
                topic = None
            else:
                self._clients.send(topic, message)
                self.tasks.send(topic, message)

        # The publisher waits for a confirmation even if nobody got the message. All followers here count as one.
        if frame.publication:
            confirm_delivery(connection, frame.publication, int(topic is not None))


def confirm_delivery(connection: PeerConnection, publication: int, count: int, lost: int = 0) -> None:
    """Tell a publishing node that ``count`` subscribers have received its message with the number ``publication``."""
    with suppress(LinkFullError, LinkClosedError):  # then the publisher waits until its timeout
        connection.link.write_control(FrameKind.DELIVERED, messages.pack(messages.Delivered(publication, count, lost)))


def _unregistered_error(topic: str) -> UnknownActorError:
    advice = "call register_topic on each node, with this name, or with a prefix of it and prefix=True"
    return UnknownActorError(f"the contact has not registered the topic {topic!r}: {advice}. {REGISTER_EARLY}")


def _refuse(connection: PeerConnection, number: int, error: Exception) -> None:
    """Tell a client that its subscription ``number`` is refused or has ended. Close the connection if it is full."""
    try:
        connection.link.write_reserved(FrameKind.FOLLOWING, messages.pack(FollowRefused(messages.nack_of(number, error))))
    except LinkClosedError:
        pass  # the subscription ends with the connection
    except LinkFullError as full:
        connection.link.abandon(f"{connection.link.peer_name} does not read what it is sent: {full}")
