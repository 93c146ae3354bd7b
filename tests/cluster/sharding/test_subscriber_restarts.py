"""A sharded actor with a subscription to a topic starts again on its next node (L13)."""

from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from casty_trio import Actor, Behaviors, Topic
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import Cluster, cluster, run

PRICES = Topic[int]("prices")
IDS = [f"alarm/{number} ü" for number in range(24)]


class Record:
    def __init__(self, start_time: float = 0.0) -> None:
        self.start_time = start_time
        self.starts = Counter[str]()
        self.starting = 0
        self.max_starting = 0
        self.got = list[str]()


class Alarm(Actor):
    def __init__(self, record: Record, follows: bool) -> None:
        self._record = record
        self._follows = follows

    async def on_start(self) -> None:
        record = self._record
        record.starts[self.ctx.id] += 1
        record.starting += 1
        record.max_starting = max(record.max_starting, record.starting)
        await trio.sleep(record.start_time)
        record.starting -= 1
        if self._follows:
            self.ctx.start_soon(self._follow)
        else:
            self.ctx.system.pubsub.subscribe(PRICES, self.ctx.adapter(self._on_price))

    async def arm(self) -> None: ...

    async def unsubscribe(self) -> None:
        self.ctx.system.pubsub.unsubscribe(PRICES, self.ctx.adapter(self._on_price))

    async def finish(self) -> None:
        await trio.sleep(0.5)
        self.ctx.passivate()

    async def _follow(self) -> None:
        async with self.ctx.system.pubsub.follow(PRICES, int) as prices:
            async for price in prices:
                if isinstance(price, int):
                    await self._on_price(price)

    async def _on_price(self, price: int) -> None:
        self._record.got.append(self.ctx.id)


async def add_node(nodes: Cluster, name: str, record: Record, follows: bool = False) -> None:
    nodes.start(name)
    system = await nodes.wait_started(name)
    system.spawn(Behaviors.sharded(Behaviors.of(Alarm, record, follows)))


@asynccontextmanager
async def armed(sim: Simulation, record: Record, follows: bool = False, **keywords: Any) -> AsyncGenerator[Cluster]:
    """Three nodes with a running alarm for each id."""
    async with cluster(sim, **keywords) as nodes:
        await nodes.form("n1", "n2", "n3")
        for system in nodes.systems.values():
            system.spawn(Behaviors.sharded(Behaviors.of(Alarm, record, follows)))
        await nodes.systems["n1"].wait_for(3)
        for each in IDS:
            await nodes.systems["n1"].proxy(Alarm, each).arm()
        await trio.sleep(1)
        yield nodes


async def reached(nodes: Cluster, name: str, record: Record) -> list[str]:
    nodes.systems[name].pubsub.publish(PRICES, 1)
    await trio.sleep(1)
    return sorted(record.got)


@pytest.mark.parametrize("follows", [False, True])
def test_subscribers_get_publications_after_a_rolling_deploy(follows: bool) -> None:
    """L13: the next node leaves while some of them are starting there, and others still wait for their turn."""

    async def scenario(sim: Simulation) -> None:
        record = Record(start_time=0.9)
        async with armed(sim, record, follows) as nodes:
            await add_node(nodes, "n4", record, follows)
            await nodes.wait_formed("n1", "n2", "n3", "n4")
            for name in ("n1", "n2", "n3"):
                sim.host(name).terminate()
                await nodes.wait_ended(name)
            await trio.sleep(15)
            assert await reached(nodes, "n4", record) == sorted(IDS)

    run(scenario)


@pytest.mark.parametrize("follows", [False, True])
@pytest.mark.parametrize("has_store", [False, True])
def test_subscribers_get_publications_after_a_crash(follows: bool, has_store: bool) -> None:
    """L13."""

    async def scenario(sim: Simulation) -> None:
        record = Record()
        async with armed(sim, record, follows, store=MemoryStore() if has_store else None) as nodes:
            sim.host("n1").crash()
            await trio.sleep(45)
            assert await reached(nodes, "n2", record) == sorted(IDS)
            assert max(record.starts.values()) == 2

    run(scenario)


def test_subscribers_start_on_a_node_that_has_joined_after_the_crash() -> None:
    """L13: that node has never had the subscriptions of the crashed one."""

    async def scenario(sim: Simulation) -> None:
        record = Record()
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", "n3")
            for name, system in nodes.systems.items():
                system.spawn(Behaviors.sharded(Behaviors.of(Alarm, record, False), proxy=name != "n3"))
            for each in IDS:
                await nodes.systems["n1"].proxy(Alarm, each).arm()
            await trio.sleep(1)
            sim.host("n3").crash()
            await nodes.wait_formed("n1", "n2", within=60)
            await add_node(nodes, "n4", record)
            await trio.sleep(15)
            assert await reached(nodes, "n2", record) == sorted(IDS)

    run(scenario)


def test_moved_subscribers_start_a_few_at_a_time() -> None:
    async def scenario(sim: Simulation) -> None:
        record = Record(start_time=0.1)
        async with armed(sim, record) as nodes:
            sim.host("n2").terminate()
            sim.host("n3").terminate()
            await trio.sleep(15)
            assert await reached(nodes, "n1", record) == sorted(IDS)
            assert record.max_starting == 4

    run(scenario)


@pytest.mark.parametrize("method", ["unsubscribe", "finish"])
def test_deploy_does_not_start_an_actor_that_has_unsubscribed_or_finished(method: str) -> None:
    """L13."""

    async def scenario(sim: Simulation) -> None:
        record = Record()
        async with armed(sim, record) as nodes:
            system = nodes.systems["n1"]
            for each in IDS:
                system.tell(getattr(system.proxy(Alarm, each), method))
            await trio.sleep(0.1)
            sim.host("n2").terminate()
            await trio.sleep(15)
            assert record.starts == Counter(IDS)

    run(scenario)
