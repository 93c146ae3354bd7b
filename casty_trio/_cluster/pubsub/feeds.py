"""Subscribes this node, at all other members, to the topics that its clients and tasks follow.

A `Feed` is one such topic, and a `Source` is one such member. A feed is *ready* when all sources have confirmed it. From
then on, it passes on each message, or reports that messages may be missing:

| Event | Report |
| --- | --- |
| A source has dropped messages. | their number |
| The connection to a source ends, or a new source stays without one. | unknown, to all feeds |
| A source joins, or is connected again. | unknown, to the feeds of the topics to which it has published |
| A source does not confirm a feed in time. | unknown, immediately and again when it confirms |
| A source is removed from the cluster. | unknown, to all feeds |

So a gap is reported when it starts and when it ends. A follower that reloads its state after each report misses nothing. A
source that has stopped in order (`PublisherStopped`) causes no report.

Subscriptions belong to connections, and are not in the replicated registry. The registry cannot tell when a publishing node
has learnt of an entry, and it limits the entries of a node. On one connection, nothing is lost unless the sender drops it
or the connection ends. So messages need no sequence numbers, and a lost last message needs no heartbeat.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from casty_trio._base.deadlines import ScheduledCall
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._cluster.pubsub.remote_followers import FrameWriter
from casty_trio._cluster.remote.connection import PeerConnection
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.messages import Follow, Unfollow

CONFIRM_TIMEOUT: Final = 2.0
"""Seconds that a member has to confirm a subscription to a topic, and that a new member has to connect.

Clients wait longer than this.
"""


class Source(msgspec.Struct, eq=False):
    """Another member, from which this node receives the messages that are published there to followed topics.

    Attributes:
        outbox: writes to its connection; None while there is none.
        is_lost: whether it has no connection, and followers were told so.
        has_stopped: whether it publishes nothing more, and all its messages have arrived.
    """

    outbox: FrameWriter[Follow | Unfollow] | None = None
    is_lost: bool = False
    has_stopped: bool = False

    @property
    def connection(self) -> PeerConnection | None:
        return self.outbox.connection if self.outbox is not None else None


class Feed(msgspec.Struct, eq=False):
    """This node's subscription to one topic at all other members. Its clients and tasks that follow the topic share it.

    Attributes:
        number: identifies the feed in frames. A later feed of the same topic has another number.
        unconfirmed: the members that have not confirmed the subscription yet.
        timeout: ends the wait for these members; None once the wait is over, and messages are passed on.
        in_gap: whether the messages of a source are missing now, according to the last report.
    """

    topic: str
    number: int
    unconfirmed: list[Source]
    timeout: ScheduledCall | None = None
    in_gap: bool = False

    @property
    def is_ready(self) -> bool:
        return self.timeout is None


class Feeds:
    """Subscribes to topics at all other members for this node's clients and tasks, and detects lost messages.

    Parameters:
        cluster: the membership of this node.
        report: called with a topic, the number of missed messages (None if unknown), and whether messages are still being
            missed. The first call means that the subscription is established.
    """

    def __init__(self, cluster: ClusterService, report: Callable[[str, int | None, bool], None]) -> None:
        self._cluster = cluster
        self._send_report = report
        self._by_topic: dict[str, Feed] = {}
        self._by_number: dict[int, Feed] = {}
        self._sources: dict[int, Source] = {}  # by uid
        self._last_number = 0

    # --- Feeds --------------------------------------------------------------------------------------------------------

    def follow(self, topic: str) -> Feed:
        """Subscribe to a topic at all other members, unless this node has done so already. Returns the subscription."""
        return self._by_topic.get(topic) or self._open(topic)

    def _open(self, topic: str) -> Feed:
        self._last_number = number = self._last_number + 1
        sources = [source for source in self._sources.values() if not source.is_lost and not source.has_stopped]
        feed = self._by_topic[topic] = self._by_number[number] = Feed(topic, number, sources)
        # Wait for all members. Otherwise, each new follower would have to start with a `Lagged`. The price is one small
        # frame to each member and one back.
        if sources:
            feed.timeout = self._call_after_timeout(partial(self._set_ready, feed))
        feed.in_gap = self._is_in_gap(feed)
        for source in sources:
            if source.outbox is not None:
                source.outbox.put(number, Follow(number, topic))
        return feed

    def unfollow(self, topic: str) -> None:
        """Unsubscribe from a topic at all other members. Called when no client or task of this node follows it any more."""
        feed = self._by_topic.pop(topic)
        del self._by_number[feed.number]
        if not self._by_topic:  # an empty dict keeps the memory of its largest size otherwise
            self._by_topic.clear()
            self._by_number.clear()
        if feed.timeout is not None:
            feed.timeout.close()
        for source in self._sources.values():
            if source.outbox is not None and source.outbox.waiting.pop(feed.number, None) is None:
                source.outbox.put(feed.number, Unfollow(feed.number))

    def is_ready(self, topic: str) -> bool:
        """Whether this node has subscribed to a topic, and all other members have confirmed that or have timed out.

        While this is False, the clients and tasks that follow ``topic`` must get no message. They would conclude from it
        that their subscription is complete.
        """
        return topic in self._by_topic and self._by_topic[topic].is_ready

    def on_report(self, connection: PeerConnection, number: int, missed: int | None) -> str | None:
        """Record that the member at ``connection`` has confirmed this node's subscription ``number``.

        ``missed`` is the number of messages that the member could not send; None if unknown. The clients and tasks that
        follow the topic are notified of such a loss.

        Returns the topic of the subscription. Returns None if the subscription has ended, or if other members still have to
        confirm it.
        """
        feed = self._by_number.get(number)
        source = self._sources.get(connection.link.peer.uid)
        if feed is None or source is None:
            return None
        if not feed.is_ready:  # no follower expects messages yet
            self._stop_waiting(feed, source)
        elif source in feed.unconfirmed:
            feed.unconfirmed.remove(source)
            self._report(feed, None)
        elif missed != 0 or (feed.in_gap and not self._is_in_gap(feed)):
            self._report(feed, missed)
        return feed.topic if feed.is_ready else None

    def _stop_waiting(self, feed: Feed, source: Source) -> None:
        if source in feed.unconfirmed:
            feed.unconfirmed.remove(source)
        if not feed.unconfirmed:
            self._set_ready(feed)

    def _set_ready(self, feed: Feed) -> None:
        if feed.timeout is not None:
            feed.timeout.close()
            feed.timeout = None
            self._report(feed, 0)

    def _report(self, feed: Feed, missed: int | None) -> None:
        feed.in_gap = self._is_in_gap(feed)
        self._send_report(feed.topic, missed, feed.in_gap)

    def _is_in_gap(self, feed: Feed) -> bool:
        return bool(feed.unconfirmed) or any(source.is_lost for source in self._sources.values())

    def _call_after_timeout(self, call: Callable[[], None]) -> ScheduledCall:
        runtime = self._cluster.runtime
        scheduled = ScheduledCall(runtime.clock() + CONFIRM_TIMEOUT, call)
        runtime.watch_deadline(scheduled)
        return scheduled

    # --- Sources ------------------------------------------------------------------------------------------------------

    def update_sources(self) -> None:
        """Subscribe at newly connected members. If a member is disconnected or removed, warn followers of lost messages."""
        cluster = self._cluster
        for uid in cluster.by_uid:
            if uid not in self._sources and uid != cluster.runtime.uid:
                self._sources[uid] = Source()
                self._call_after_timeout(partial(self._check_connected, uid))

        for uid, source in list(self._sources.items()):
            # A member that has left remains a source while it is connected, because its actors publish while they stop.
            current = cluster.connections.connection_to(uid) if uid in cluster.by_uid else source.connection
            connection = current if current in cluster.node.connections else None
            if connection is None and uid not in cluster.by_uid:
                self._lose(self._sources.pop(uid))
            elif connection is not source.connection:
                # A replaced connection counts as a loss, too, because messages may have ended with the old one.
                if source.connection is not None:
                    self._lose(source)
                if connection is not None:
                    self._attach(source, connection)

    def on_stopped(self, connection: PeerConnection) -> None:
        """Record that a member has sent its last message, so that followers get no `Lagged` when it disconnects."""
        source = self._sources.get(connection.link.peer.uid)
        if source is not None and source.connection is connection:
            source.has_stopped = True

    def _check_connected(self, uid: int) -> None:
        source = self._sources.get(uid)
        if source is not None and source.connection is None and not source.is_lost:
            self._lose(source)

    def _attach(self, source: Source, connection: PeerConnection) -> None:
        """Subscribe to all topics that this node follows, on a new connection to the member ``source``."""
        source.outbox = FrameWriter(connection, FrameKind.FOLLOW)
        source.is_lost = False
        for feed in self._by_number.values():
            if not feed.is_ready and source not in feed.unconfirmed:
                feed.unconfirmed.append(source)
            source.outbox.put(feed.number, Follow(feed.number, feed.topic, late=feed.is_ready))

    def _lose(self, source: Source) -> None:
        """Stop expecting messages from a member. Followers get a `Lagged`, unless the member has shut down cleanly."""
        source.outbox = None
        source.is_lost = not source.has_stopped
        for feed in self._by_number.values():
            has_missed = feed.is_ready and (source.is_lost or source in feed.unconfirmed)
            self._stop_waiting(feed, source)
            if has_missed:
                self._report(feed, None)
