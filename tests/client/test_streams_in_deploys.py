"""Streams of a client while nodes leave and join, and the order of the tells and calls beside them."""

import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field

import pytest
import trio

from casty_trio import Actor, Behavior, Behaviors, Call, ClusterClient, ClusteredActorSystem, Settings, reentrant
from casty_trio.errors import AskTimeoutError
from casty_trio.settings import ShardingSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.helpers.long_cases import long_after

NAMES = ("n1", "n2", "n3")

HANDLED: list[tuple[str, int]] = []
"""The id of the actor and the number of the message, for each message that an actor on any node has started to handle."""


class Log(Actor):
    def __init__(self, node: str, entity_id: str) -> None:
        self._node = node
        self._id = entity_id

    async def where(self) -> str:
        return self._node

    async def add(self, number: int) -> None:
        HANDLED.append((self._id, number))

    @reentrant
    async def follow(self, number: int, seconds: int) -> AsyncIterator[int]:
        HANDLED.append((self._id, number))
        for second in range(seconds):
            yield second
            await trio.sleep(1)

    @reentrant
    async def echo(self, lines: list[str]) -> AsyncIterator[tuple[str, list[str]]]:
        yield self._node, lines


@dataclass
class Cluster:
    """Three nodes, and a client whose first contact is n1."""

    sim: Simulation
    tasks: trio.Nursery
    client: ClusterClient
    settings: Settings
    leaves: dict[str, trio.Event] = field(default_factory=dict)
    ends: dict[str, trio.Event] = field(default_factory=dict)

    def start(self, name: str) -> None:
        self.leaves[name] = trio.Event()
        self.ends[name] = trio.Event()
        self.tasks.start_soon(self._run, name)

    async def _run(self, name: str) -> None:
        def log(entity_id: str) -> Behavior[Call[Log]]:
            return Behaviors.of(Log, name, entity_id)

        seeds = [(each, 1) for each in NAMES]
        env = self.sim.env(name)
        async with ClusteredActorSystem(
            "s", name, 1, seed_nodes=seeds, env=env, insecure=True, settings=self.settings
        ) as node:
            node.spawn(Behaviors.sharded(log, num_shards=12), "logs")
            await self.leaves[name].wait()
        self.ends[name].set()

    async def stop(self, name: str) -> None:
        self.leaves[name].set()
        await self.ends[name].wait()

    def log(self, entity_id: str, call_timeout: float = 60) -> Log:
        return self.client.proxy(Log, self.client.entity_ref("logs", entity_id), call_timeout=call_timeout)

    async def ids_on(self, name: str) -> list[str]:
        return [each for each in map(str, range(20)) if await self.log(each).where() == name]

    async def read(self, entity_id: str, seconds: int, number: int = 0, call_timeout: float = 60) -> None:
        async with self.client.stream(self.log(entity_id, call_timeout).follow, number, seconds) as items:
            assert [item async for item in items] == list(range(seconds))

    def delay(self, source: str, target: str, seconds: float) -> None:
        self.sim.network.set_conditions(Conditions(delay=(seconds, seconds), cut=0), one_way=(source, target))


def run(scenario: Callable[[Cluster], Awaitable[None]], seed: int = 1, settings: Settings | None = None) -> None:
    async def main(sim: Simulation) -> None:
        HANDLED.clear()
        async with trio.open_nursery() as tasks:
            cluster = Cluster(sim, tasks, ClusterClient([("n1", 1)], "s", env=sim.env("web")), settings or Settings())
            for name in NAMES:
                cluster.start(name)
            await trio.sleep(5)
            async with cluster.client:
                await scenario(cluster)
            tasks.cancel_scope.cancel()

    simulate(main, seed)


async def delay_the_leave_of_n2(cluster: Cluster, readers: trio.Nursery) -> str:
    """Let n2 leave while one of its actors has a stream of 8 s. Returns the id of that actor."""
    entity_id = (await cluster.ids_on("n2"))[0]
    readers.start_soon(cluster.read, entity_id, 8, 1)
    await trio.sleep(0.5)
    cluster.leaves["n2"].set()
    await trio.sleep(1)
    return entity_id


def test_stream_that_has_waited_for_a_leave_runs_once_and_to_its_end() -> None:
    """L28."""

    async def scenario(cluster: Cluster) -> None:
        async with trio.open_nursery() as readers:
            await cluster.read(await delay_the_leave_of_n2(cluster, readers), 30, 2)
        assert [number for _, number in HANDLED] == [1, 2]

    run(scenario)


def test_returned_stream_is_sent_again_with_its_original_arguments() -> None:
    """S15."""

    async def scenario(cluster: Cluster) -> None:
        async with trio.open_nursery() as readers:
            log = cluster.log(await delay_the_leave_of_n2(cluster, readers))
            lines = ["at the call"]
            async with cluster.client.stream(log.echo, lines) as items:
                lines.append("later")
                node, received = await anext(items)
        assert node != "n2"
        assert received == ["at the call"]

    run(scenario)


def test_returned_stream_ends_at_its_call_timeout_and_never_starts() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with trio.open_nursery() as readers:
            entity_id = await delay_the_leave_of_n2(cluster, readers)
            with pytest.raises(AskTimeoutError, match="has not started within call_timeout=2 s"):
                await cluster.read(entity_id, 1, 2, call_timeout=2)
        await trio.sleep(10)
        assert [(entity_id, 1)] == HANDLED

    run(scenario)


def test_returned_stream_never_starts_after_its_reader_has_left() -> None:
    async def scenario(cluster: Cluster) -> None:
        async with trio.open_nursery() as readers:
            entity_id = await delay_the_leave_of_n2(cluster, readers)
            with trio.move_on_after(2.1):
                await cluster.read(entity_id, 1, 2)
        await trio.sleep(10)
        assert [(entity_id, 1)] == HANDLED

    run(scenario)


def test_streams_of_a_busy_shard_do_not_stay_with_the_contact() -> None:
    async def scenario(cluster: Cluster) -> None:
        entity_id = (await cluster.ids_on("n3"))[0]
        cluster.leaves["n3"].set()
        async with trio.open_nursery() as readers:
            for second in range(40):
                cluster.client.tell(cluster.log(entity_id).add, 0)
                readers.start_soon(cluster.read, entity_id, 15 if second > 20 else 1)
                await trio.sleep(1)
            assert await cluster.log(entity_id).where() == "n2"
            cluster.leaves["n1"].set()

    run(scenario)


def test_drain_timeout_alone_lets_a_long_stream_end_on_a_leaving_node() -> None:
    """L28."""

    async def scenario(cluster: Cluster) -> None:
        async with trio.open_nursery() as readers:
            readers.start_soon(cluster.read, (await cluster.ids_on("n2"))[0], 59)
            await trio.sleep(0.5)
            await cluster.stop("n2")

    run(scenario, settings=Settings(sharding=ShardingSettings(drain_timeout=60)))


def test_leaving_contact_gives_drain_timeout_to_a_stream_that_it_relays() -> None:
    """L28."""

    async def scenario(cluster: Cluster) -> None:
        for name in ("n2", "n3"):
            cluster.sim.network.set_conditions(Conditions(stalled=True), one_way=("web", name))
        async with trio.open_nursery() as readers:
            readers.start_soon(cluster.read, (await cluster.ids_on("n2"))[0], 9)
            await trio.sleep(0.5)
            await cluster.stop("n1")

    run(scenario)


@pytest.mark.parametrize("with_streams", [False, True])
def test_tells_keep_their_order_when_the_contact_leaves(with_streams: bool) -> None:
    """K1: neither the next contact nor a returned stream lets a tell overtake those that n1 still passes on."""

    async def scenario(cluster: Cluster) -> None:
        moving = await cluster.ids_on("n3")
        staying = await cluster.ids_on("n1")
        cluster.delay("n1", "n2", 0.3)
        # After this leave, the tells pass through the contact.
        cluster.leaves["n3"].set()
        async with trio.open_nursery() as readers:
            for number in range(1, 200):
                for entity_id in moving:
                    cluster.client.tell(cluster.log(entity_id).add, number)
                    if with_streams and number == 110:
                        readers.start_soon(cluster.read, entity_id, 0)
                if with_streams and number == 100:
                    readers.start_soon(cluster.read, staying[0], 5)
                if number == 102:
                    cluster.leaves["n1"].set()
                await trio.sleep(0.1)
        await trio.sleep(5)
        for entity_id in moving:
            assert [number for each, number in HANDLED if each == entity_id and number] == list(range(1, 200))

    run(scenario)


def test_tells_that_wait_for_the_next_contact_are_not_dropped() -> None:
    """K1: more of them wait than `ClientSettings.buffer` would take."""

    async def scenario(cluster: Cluster) -> None:
        entity_id = (await cluster.ids_on("n1"))[0]
        for source, target in itertools.permutations(NAMES, 2):
            cluster.delay(source, target, 0.15)
        for number in range(3000):
            cluster.client.tell(cluster.log(entity_id).add, number)
            if number == 100:
                cluster.leaves["n1"].set()
            if number % 20 == 0:
                await trio.sleep(0.02)
        await trio.sleep(5)
        assert [number for _, number in HANDLED] == list(range(3000))

    run(scenario)


def test_tells_do_not_keep_the_streams_of_a_moved_shard_waiting_for_the_leaving_contact() -> None:
    async def scenario(cluster: Cluster) -> None:
        slow, moved, *_ = await cluster.ids_on("n1")
        async with trio.open_nursery() as readers:
            readers.start_soon(cluster.read, slow, 9)
            await trio.sleep(0.5)
            cluster.leaves["n1"].set()
            for step in range(40):
                cluster.client.tell(cluster.log(moved).add, 0)
                if step == 5:
                    readers.start_soon(cluster.read, moved, 1, 0, 3)
                await trio.sleep(0.2)

    run(scenario)


class Traffic:
    """Sends numbered tells, calls and streams. Each actor gets its own mix, at its own pace."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._numbers = itertools.count()
        self.kinds: dict[int, str] = {}
        self.is_over = False

    async def send(self, entity_id: str) -> None:
        rng = self._rng
        weights = [rng.choice([1, 10]), rng.choice([0, 1, 5]), rng.choice([0, 1, 3])]
        pause = rng.choice([0.2, 0.5, 3.0])
        async with trio.open_nursery() as callers:
            while not self.is_over:
                callers.start_soon(self._send_one, entity_id, rng.choices(["tell", "call", "stream"], weights)[0])
                await trio.sleep(rng.uniform(0.01, pause))

    async def _send_one(self, entity_id: str, kind: str) -> None:
        number = next(self._numbers)
        self.kinds[number] = kind
        log = self._cluster.log(entity_id)
        if kind == "tell":
            self._cluster.client.tell(log.add, number)
        elif kind == "call":
            await log.add(number)
        else:
            await self._cluster.read(entity_id, self._rng.randrange(4), number)


@pytest.mark.parametrize("seed", long_after(2, dict.fromkeys([59, 183, *range(200)])))
def test_no_message_overtakes_or_is_handled_twice_in_many_seeds(seed: int) -> None:
    """K1, L28: the contact and another host leave and join again. The links between nodes take up to 300 ms.

    In seed 59, a shard moves while it has a call that the contact has passed on, and later tells. In seed 183, the contact
    closes its connection while a tell that it has passed on is still on its way.
    """
    rng = random.Random(seed)
    ids = [str(number) for number in range(4)]

    async def scenario(cluster: Cluster) -> None:
        for source, target in itertools.permutations(NAMES, 2):
            cluster.delay(source, target, rng.choice([0.001, 0.3, rng.uniform(0, 0.3)]))
        traffic = Traffic(cluster, rng)
        async with trio.open_nursery() as senders:
            for entity_id in ids:
                senders.start_soon(traffic.send, entity_id)
            for name in rng.sample(["n1", rng.choice(["n2", "n3"])], 2):
                await trio.sleep(rng.uniform(0.5, 3))
                await cluster.stop(name)
                cluster.start(name)
                await trio.sleep(4)
            traffic.is_over = True
        await trio.sleep(3)
        assert sorted(number for _, number in HANDLED) == list(traffic.kinds)
        for entity_id in ids:
            numbers = [number for each, number in HANDLED if each == entity_id]
            # A move holds streams back (L28), so only a stream may come after a later message.
            late = [
                number for number, newest in zip(numbers, itertools.accumulate(numbers, max), strict=True) if number < newest
            ]
            assert [number for number in late if traffic.kinds[number] != "stream"] == []

    run(scenario, seed)
