"""Service updates for clients whose connections are full (R1)."""

from typing import Any

import pytest
import trio
import trio.testing

from casty_trio import ActorAddress, Behaviors, ClusteredActorSystem, ServiceKey
from casty_trio._base.errors import LinkClosedError, LinkFullError
from casty_trio._cluster.membership.client_topology import ClientFeed
from casty_trio._wire.transport import messages
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.messages import ServicesFrame
from casty_trio.actors import ServiceEntry
from casty_trio.errors import MessageTooLargeError
from tests.helpers.internals import member_of, services_of


class StubLink:
    """A link that records the frames, and can be full or fail."""

    def __init__(self) -> None:
        self.full = False
        self.waiting = 0
        self.error: Exception | None = None
        self.frames: list[ServicesFrame] = []
        self.peer: Any = type("Peer", (), {"node_id": "c1"})()

    async def wait_for_room(self, kind: int, body: bytes) -> None:
        if self.error is not None:
            raise self.error
        self.waiting += 1
        while self.full:  # noqa: ASYNC110 - the test sets it
            await trio.sleep(0.1)
        self.waiting -= 1

    async def send(self, kind: int, body: bytes) -> None:
        await self.wait_for_room(kind, body)
        self.write(kind, body)

    def write(self, kind: int, body: bytes) -> None:
        assert kind == FrameKind.LISTINGS
        if self.error is not None:
            raise self.error
        if self.full:
            raise LinkFullError("no room")
        self.frames.append(messages.unpack(ServicesFrame, body))


class StubConnection:
    def __init__(self) -> None:
        self.link = StubLink()


def entry(number: int) -> ServiceEntry:
    return ServiceEntry("a", ActorAddress("shop", f"/{number}", "n1", 1, 7, number))


def feed_of(system: ClusteredActorSystem, services: list[ServiceEntry]) -> Any:
    """A feed that sends these services."""

    def pack_all() -> list[bytes]:
        return messages.frames_of(0, feed.version, services)

    feed = ClientFeed(member_of(system), FrameKind.LISTINGS, "services of the cluster", pack_all)
    return feed


def add_service(feed: ClientFeed, services: list[ServiceEntry]) -> None:
    services.append(entry(len(services) + 1))
    feed.changed(lambda: messages.frames_of(feed.version - 1, feed.version, services[-1:]))


def remove_services(feed: ClientFeed, services: list[ServiceEntry], count: int) -> None:
    removed = services[:count]
    del services[:count]
    feed.changed(lambda: messages.frames_of(feed.version - 1, feed.version, [], removed))


async def test_client_with_full_link_gets_all_services_when_there_is_room(autojump_clock: trio.testing.MockClock) -> None:
    """R1: one task waits for room, however many changes there are. Other clients get only the changes."""
    services: list[ServiceEntry] = [entry(1)]
    fast, slow, closed = StubConnection(), StubConnection(), StubConnection()
    fast_link, slow_link = fast.link, slow.link
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "n1") as system:
        feed = feed_of(system, services)
        for connection in (fast, slow):
            feed.subscribed(connection)
        assert [(frame.base, len(frame.added)) for frame in fast_link.frames] == [(0, 1)]
        slow_link.full = True
        add_service(feed, services)
        version = fast_link.frames[-1].version
        assert [(frame.base, len(frame.added)) for frame in fast_link.frames[1:]] == [(version - 1, 1)]
        assert len(slow_link.frames) == 1
        await trio.sleep(1)
        for _ in range(5):
            add_service(feed, services)
        assert slow_link.waiting == 1, "one task waits for room"
        slow_link.full = False
        await trio.sleep(1)
        assert slow_link.frames[-1] == ServicesFrame(0, version + 5, False, tuple(map(messages.row_of, services)), ())
        assert len(slow_link.frames) in (2, 3)
        remove_services(feed, services, 1)
        assert (fast_link.frames[-1], fast_link.frames[-1].base) == (slow_link.frames[-1], version + 5)
        closed.link.full = True
        feed.subscribed(closed)
        for connection in (slow, closed, closed):
            feed.ended(connection)
        remove_services(feed, services, 6)
        assert len(fast_link.frames[-1].removed) == 6
        assert len(slow_link.frames) in (3, 4)
        closed.link.full = False
        await trio.sleep(1)
        assert not closed.link.waiting


async def test_services_that_are_too_large_for_a_client_are_sent_later(
    autojump_clock: trio.testing.MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """R1: the log names the client, and it gets the services when they fit. A client that has disconnected gets none."""
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "n1") as system:
        feed = feed_of(system, [entry(1)])
        small, closed = StubConnection(), StubConnection()
        small.link.error, closed.link.error = MessageTooLargeError("small"), LinkClosedError("closed")
        for connection in (small, closed):
            feed.subscribed(connection)
        await trio.sleep(1)
        assert "the services of the cluster cannot be sent to" in caplog.text
        small.link.error = closed.link.error = None
        await trio.sleep(60)
        assert [len(frame.added) for frame in small.link.frames] == [1]
        assert not closed.link.frames


async def test_unchanged_services_are_not_sent_again(autojump_clock: trio.testing.MockClock) -> None:
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "n1", messages=[str]) as system:
        key: ServiceKey[str] = ServiceKey("a")
        system.spawn(Behaviors.discoverable(Behaviors.ignore(), key=key))
        await trio.sleep(1)
        receptionist: Any = services_of(system).receptionist
        client = StubConnection()
        receptionist.client_subscribed(client)
        receptionist.report(["a"])
        assert [len(frame.added) for frame in client.link.frames] == [1]
