"""The topics that a client follows; see `ClusterClient.follow_topic`.

The client has one `SharedSubscription` for each topic, and one `Follower` for each block. It decodes a message
once, and puts it into the buffer of each follower. `casty_trio._cluster.pubsub.followed_topics` is the other end.

| State | Event | Next state | The followers get |
| --- | --- | --- | --- |
| `UNSENT` | there is a contact | `REQUESTED` | |
| `REQUESTED` | the contact confirms | `CONFIRMED` | `Lagged`, if they have entered their block before |
| `REQUESTED` | the contact refuses | `UNSENT`, for `RETRY_INTERVAL` | its error, if they are still entering |
| `CONFIRMED` | the contact refuses: the topic was unregistered | the end | `Lagged`, and the end of the iteration |
| any | the connection ends | `UNSENT` | `Lagged`, if the state was `CONFIRMED` |
"""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, suppress
from enum import Enum, auto
from functools import partial
from typing import Any, Final

import anyio
import msgspec
from anyio.lowlevel import checkpoint_if_cancelled

from casty_trio._actors.subscriptions.buffered_iterators import BufferedEvents
from casty_trio._base.errors import LinkClosedError, ProtocolError
from casty_trio._base.logs import ThrottledLogger
from casty_trio._base.settings import ASK_TIMEOUT
from casty_trio._client.runtime import ClientRuntime, log
from casty_trio._wire.serialization.refs import RefReader
from casty_trio._wire.transport import messages
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.link import Link
from casty_trio._wire.transport.messages import Follow, Following, FollowRefused, PublishedFrame, Unfollow
from casty_trio.errors import AskTimeoutError, DecodeError, NotConnectedError, SystemClosedError

RETRY_INTERVAL: Final = 1.0
"""Seconds after which a topic is requested again from a new contact that has refused it."""


class State(Enum):
    UNSENT = auto()
    REQUESTED = auto()
    CONFIRMED = auto()


class Follower(BufferedEvents):
    """Buffers the messages of a topic for one ``async with client.follow_topic(...)`` block, which iterates over it.

    Attributes:
        decided: set when the block can be entered, or has failed.
        error: why it has failed.
    """

    def __init__(self, capacity: int) -> None:
        super().__init__(capacity)
        self.decided: anyio.Event = anyio.Event()
        self.error: Exception | None = None

    def fail(self, error: Exception) -> None:
        """Let the entry into the block raise an error. No effect if the block was entered already."""
        if not self.decided.is_set():
            self.error = error
            self.decided.set()


class SharedSubscription(msgspec.Struct, eq=False):
    """A client's single subscription to a topic, which all its ``follow_topic`` blocks for that topic share.

    Attributes:
        in_gap: whether messages are being lost, because the contact does not receive those of some member.
    """

    request: Follow
    followers: dict[Follower, None] = {}
    state: State = State.UNSENT
    in_gap: bool = False

    def admit(self, follower: Follower) -> None:
        """Let ``follower`` enter its block. If the subscription is losing messages, it first gets `Lagged`."""
        if not follower.decided.is_set():
            follower.decided.set()
            if self.in_gap:
                follower.lag(None)

    def confirm(self, missed: int | None) -> None:
        """Record that the contact has confirmed the subscription, and let waiting blocks start.

        ``missed`` is the number of lost messages, or None if that is unknown. If it is not 0, each iterator gets
        a `Lagged`.
        """
        if self.state is not State.CONFIRMED:
            self.state = State.CONFIRMED
            self.lag(None)
            for follower in self.followers:
                self.admit(follower)
        if missed != 0:
            self.lag(missed)

    def lag(self, count: int | None) -> None:
        """Put a `Lagged` for ``count`` lost messages into each running iterator. None is an unknown number."""
        for follower in self.followers:
            if follower.decided.is_set():
                follower.lag(count)


class FollowedTopics:
    """The subscriptions of a client at its contact.

    Parameters:
        runtime: the runtime of the client.
        read_ref: decodes the refs in messages.
    """

    def __init__(self, runtime: ClientRuntime, read_ref: RefReader) -> None:
        self._runtime = runtime
        self._read_ref = read_ref
        self._log = ThrottledLogger(log, runtime.env.now)
        self._link: Link | None = None
        self._by_name: dict[tuple[str, str], SharedSubscription] = {}  # by receptionist and topic
        self._by_number: dict[int, SharedSubscription] = {}
        self._last_number = 0

    def __len__(self) -> int:
        return len(self._by_number)

    # --- Blocks -----------------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def follow(self, receptionist: str, topic: str, capacity: int) -> AsyncGenerator[AsyncIterator[Any]]:
        """Subscribe to a topic for the block, and yield an iterator that buffers up to ``capacity`` of its messages.

        ``receptionist`` names the registry in which the nodes have registered the topic. See `ClusterClient.follow_topic`.
        """
        follower = Follower(capacity)
        await checkpoint_if_cancelled()
        subscription = self._by_name.get((receptionist, topic)) or self._add(receptionist, topic)
        subscription.followers[follower] = None
        try:
            self._request(subscription)
            if subscription.state is State.CONFIRMED:
                subscription.admit(follower)
            await self._wait_decided(follower, topic)
            yield follower
        finally:
            follower.close()
            del subscription.followers[follower]
            if not subscription.followers:
                self._remove(subscription)

    async def _wait_decided(self, follower: Follower, topic: str) -> None:
        with anyio.move_on_after(ASK_TIMEOUT):
            await follower.decided.wait()
        if not follower.decided.is_set():
            text = f"{topic!r} cannot be followed: no contact has replied within {ASK_TIMEOUT:g} s"
            raise NotConnectedError(self._runtime.asks.with_refusal(text)) if self._link is None else AskTimeoutError(text)
        if follower.error is not None:
            raise follower.error

    def _add(self, receptionist: str, topic: str) -> SharedSubscription:
        self._last_number = number = self._last_number + 1
        subscription = SharedSubscription(Follow(number, topic, receptionist))
        self._by_name[receptionist, topic] = self._by_number[number] = subscription
        return subscription

    def _remove(self, subscription: SharedSubscription) -> None:
        request = subscription.request
        if self._by_number.pop(request.number, None) is not None:
            del self._by_name[request.receptionist, request.topic]
            self._write(Unfollow(request.number))
        if not self._by_number:  # an empty dict keeps the memory of its largest size otherwise
            self._by_number.clear()
            self._by_name.clear()

    def close(self) -> None:
        """End all iterations after their buffered messages, because the client leaves its block."""
        for subscription in list(self._by_number.values()):
            self._end(subscription)

    def _end(self, subscription: SharedSubscription) -> None:
        self._remove(subscription)
        for follower in subscription.followers:
            follower.fail(SystemClosedError("the client has left its block"))
            follower.close()

    # --- The contact ------------------------------------------------------------------------------------------------------

    def on_connect(self, link: Link) -> None:
        """Subscribe again to all followed topics, on the connection to a new contact."""
        self._link = link
        for subscription in self._by_number.values():
            self._request(subscription)

    def on_disconnect(self) -> None:
        self._link = None
        for subscription in self._by_number.values():
            if subscription.state is State.CONFIRMED:
                subscription.lag(None)
            subscription.state = State.UNSENT

    def _request(self, subscription: SharedSubscription) -> None:
        if subscription.state is State.UNSENT and self._link is not None and subscription.request.number in self._by_number:
            subscription.state = State.REQUESTED
            self._write(subscription.request)

    def _write(self, frame: Follow | Unfollow) -> None:
        if self._link is not None:
            with suppress(LinkClosedError):  # the next contact gets all subscriptions
                self._link.write_always(FrameKind.FOLLOW, messages.pack(frame))

    def on_report(self, body: memoryview) -> None:
        """Handle the contact's notice that a subscription is confirmed or refused, or has missed messages.

        Raises:
            ProtocolError: it is malformed.
        """
        match messages.unpack_follow_report(body):
            case Following(number, missed, in_gap):
                if subscription := self._by_number.get(number):
                    subscription.in_gap = in_gap
                    subscription.confirm(missed)
            case FollowRefused(nack):
                if subscription := self._by_number.get(nack.ask):
                    self._on_refused(subscription, nack)
            case _:
                raise ProtocolError("this report about topics has no meaning for a client")

    def on_published(self, body: memoryview) -> None:
        """Decode a published message, and pass it to all iterators of its topic.

        Raises:
            ProtocolError: it is malformed.
        """
        frame = messages.unpack(PublishedFrame, body)
        subscription = self._by_number.get(frame.number)
        if subscription is None:  # its last block has just ended
            return
        subscription.confirm(frame.missed)
        try:
            message = self._runtime.codec.decode(frame.name, frame.body, self._read_ref)
        except DecodeError as error:
            self._log.warning("decode", "a message of the topic %r is refused: %s", subscription.request.topic, error)
            self._runtime.count_dropped("a message", str(error))
            subscription.lag(1)
        else:
            for follower in subscription.followers:
                follower.put(message)

    def _on_refused(self, subscription: SharedSubscription, nack: messages.NackFrame) -> None:
        if subscription.state is State.CONFIRMED:
            subscription.lag(None)  # messages of other nodes may still have been on their way
            self._end(subscription)
            return
        if any(follower.decided.is_set() and follower.error is None for follower in subscription.followers):
            self._log.warning("refused", "no messages of a followed topic arrive: %s", messages.nack_error(nack))
            self._runtime.call_later(RETRY_INTERVAL, partial(self._request, subscription))
        for follower in subscription.followers:
            follower.fail(messages.nack_error(nack))
        subscription.state = State.UNSENT
