"""Sharded actors with streams and reentrant calls, and their readers. As a program, it runs a node or a reading client."""

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count
from random import Random

import anyio

from casty_trio import Actor, Behavior, Behaviors, Call, ClusterClient, ClusteredActorSystem, message, reentrant
from casty_trio.errors import AskError
from tests.cluster.membership.chaos.child import HOST, NAME, Child, emit

PAUSE = 0.25
"""Seconds between two items."""

Record = Callable[[str], None]


@message("tests.Feed")  # the same name also in the program
class Feed(Actor):
    def __init__(self, node: str, record: Record) -> None:
        self._node = node
        self._record = record

    @reentrant(limit=2)
    async def echo(self, label: str, seconds: float) -> str:
        self._record(f"started {label}")
        await anyio.sleep(seconds)
        return label

    @reentrant
    async def numbers(self, label: str, length: int) -> AsyncIterator[int]:
        self._record(f"started {label}")
        for number in range(length):
            await anyio.sleep(PAUSE)
            yield number

    @reentrant
    async def endless(self, label: str, pause: float) -> AsyncIterator[tuple[str, int]]:
        self._record(f"started {label}")
        try:
            for number in count():
                yield self._node, number
                await anyio.sleep(pause)
        finally:
            self._record(f"closed {label}")


def spawn_feeds(system: ClusteredActorSystem, record: Record, num_shards: int = 12) -> None:
    def feed(name: str) -> Behavior[Call[Feed]]:
        return Behaviors.of(Feed, system.node_id, record)

    system.spawn(Behaviors.sharded(feed, num_shards=num_shards), "feeds")


def feed_of(client: ClusterClient, number: int) -> Feed:
    return client.proxy(Feed, client.entity_ref("feeds", str(number)))


def open_generators(records: list[str]) -> set[str]:
    """The labels of the endless streams whose ``finally`` has not run."""
    started = {each.removeprefix("started ") for each in records if each.startswith("started endless")}
    return started - {each.removeprefix("closed ") for each in records}


def repeated(records: list[str]) -> list[str]:
    return [each for each, times in Counter(records).items() if times > 1]


async def wait_until(condition: Callable[[], object], within: float = 60) -> None:
    with anyio.fail_after(within):
        while not condition():  # noqa: ASYNC110 - several tasks bring it about
            await anyio.sleep(0.05)


class Callers:
    """Reads streams of one to two seconds, and makes reentrant calls. An error or a wrong result raises."""

    def __init__(self, client: ClusterClient, rng: Random) -> None:
        self._client = client
        self._rng = rng
        self._labels = map(str, count())
        self._is_stopping = False

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Call during the block. Its end waits for the open calls."""
        async with anyio.create_task_group() as tasks:
            for _ in range(8):
                tasks.start_soon(self._keep_reading)
                tasks.start_soon(self._keep_calling)
            yield
            self._is_stopping = True

    async def _keep_reading(self) -> None:
        while not self._is_stopping:
            feed = feed_of(self._client, self._rng.randrange(20))
            length = round(self._rng.uniform(1, 2) / PAUSE)
            async with self._client.stream(feed.numbers, next(self._labels), length) as numbers:
                assert [number async for number in numbers] == list(range(length))

    async def _keep_calling(self) -> None:
        while not self._is_stopping:
            feed = feed_of(self._client, self._rng.randrange(6))  # few, so that calls wait at the limit
            label = next(self._labels)
            assert await feed.echo(label, self._rng.uniform(0, 1)) == label


class Listeners:
    """Reads an endless stream of each feed, and reopens it immediately after an error. Each second one has only one item.

    Attributes:
        nodes: the node of each open stream that has had an item, by its label.
        errors: the errors of the ended streams, by their labels.
    """

    def __init__(self, client: ClusterClient, feeds: int, name: str = "") -> None:
        self.nodes: dict[str, str] = {}
        self.errors: dict[str, AskError] = {}
        self._client = client
        self._feeds = feeds
        self._labels = (f"endless {name} {number}" for number in count())

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Read during the block, which starts when all streams run."""
        async with anyio.create_task_group() as tasks:
            for feed in range(self._feeds):
                tasks.start_soon(self._keep_reading, feed)
            await wait_until(lambda: len(self.nodes) == self._feeds)
            yield
            tasks.cancel_scope.cancel()

    @asynccontextmanager
    async def losing(self, node: str) -> AsyncGenerator[None]:
        """Check that the streams of a node, which the block ends, raise an error and reopen on other nodes."""
        lost = {label for label, each in self.nodes.items() if each == node}
        assert lost
        yield
        await wait_until(lambda: len(self.nodes) == self._feeds and node not in self.nodes.values())
        assert lost <= self.errors.keys()

    async def _keep_reading(self, feed: int) -> None:
        for label in self._labels:
            try:
                async with self._client.stream(feed_of(self._client, feed).endless, label, 3600 if feed % 2 else 1) as items:
                    for expected in count():
                        self.nodes[label], number = await anext(items)
                        assert number == expected
            except AskError as error:
                self.errors[label] = error
                self.nodes.pop(label, None)


class FeedProcess(Child):
    """A node. With the option ``feeds``, it is a client that listens to so many feeds."""

    def populate(self, system: ClusteredActorSystem) -> None:
        spawn_feeds(system, lambda label: emit("handled", label=label))

    async def run(self) -> None:
        if "feeds" not in self.options:
            await super().run()
            return
        contacts = [(HOST, port) for _, port in self.options["seeds"]]
        async with ClusterClient(contacts, NAME) as client, Listeners(client, self.options["feeds"], "child").running():
            await self._read_commands()


if __name__ == "__main__":
    FeedProcess.main()
