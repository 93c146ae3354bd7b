"""Delivers published messages to the tasks of this node that are in a `PubSub.follow` block."""

from collections.abc import Collection
from typing import Any

import anyio

from casty_trio._actors.subscriptions.buffered_iterators import BufferedEvents
from casty_trio._cluster.remote.node import Node
from casty_trio._wire.serialization.encoded_message import EncodedMessage
from casty_trio.errors import DecodeError


class LocalFollower(BufferedEvents):
    """The iterator of one ``follow`` block.

    Attributes:
        ready: set when the block can be entered.
    """

    def __init__(self, capacity: int) -> None:
        super().__init__(capacity)
        self.ready: anyio.Event = anyio.Event()

    def report(self, missed: int | None, in_gap: bool) -> None:
        """Queue a `Lagged` if messages were lost. The first call also lets the task enter its ``follow`` block.

        ``missed`` is the number of lost messages; None if unknown. ``in_gap`` means that messages are still being lost.
        """
        if missed != 0 or in_gap:
            self.lag(missed or None)
        self.ready.set()


class LocalFollowers:
    """The ``follow`` blocks of this node, by topic."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._by_topic: dict[str, dict[LocalFollower, None]] = {}

    def topics(self) -> Collection[str]:
        return self._by_topic

    def count(self) -> int:
        return sum(map(len, self._by_topic.values()))

    def add(self, topic: str, follower: LocalFollower) -> None:
        self._by_topic.setdefault(topic, {})[follower] = None

    def remove(self, topic: str, follower: LocalFollower) -> None:
        follower.close()
        del self._by_topic[topic][follower]
        if not self._by_topic[topic]:
            del self._by_topic[topic]
        if not self._by_topic:
            self._by_topic.clear()  # an empty dict keeps the memory of its largest size otherwise

    def report(self, topic: str, missed: int | None, in_gap: bool) -> None:
        for follower in self._by_topic.get(topic, ()):
            follower.report(missed, in_gap)

    def send(self, topic: str, message: Any) -> None:
        """Give a message to all followers of a topic. A message that cannot be decoded counts as missed."""
        if topic not in self._by_topic:
            return
        try:
            message = message.decode() if isinstance(message, EncodedMessage) else self._node.check.verify(message)
        except DecodeError as error:
            self._node.throttled_log.warning(("followed",), "a message of the topic %r is refused: %s", topic, error)
            self.report(topic, 1, in_gap=False)
        else:
            for follower in self._by_topic[topic]:
                follower.put(message)

    def close(self) -> None:
        """End all iterations after their buffered messages, because the node stops."""
        for followers in self._by_topic.values():
            for follower in followers:
                follower.close()
                follower.ready.set()
