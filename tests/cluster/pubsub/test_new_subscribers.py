"""An actor that subscribes and then asks for the current value gets each later change (P1)."""

import pytest
import trio

from casty_trio import Actor, Topic
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.cluster.pubsub.test_topics import NEWS, Listeners, News

LIMITS = Topic[int]("limits")


class Plans(Actor):
    async def get(self) -> int:
        return 10


class Limiter(Actor):
    async def on_start(self) -> None:
        self.ctx.system.pubsub.subscribe(LIMITS, self.ctx.adapter(self._on_change))
        plans = await self.ctx.start(Plans)
        self._limit = await plans.get()

    async def limit(self) -> int:
        return self._limit

    async def _on_change(self, limit: int) -> None:
        self._limit = limit


def test_call_of_a_new_subscriber_waits_until_a_distant_member_has_the_subscription() -> None:
    """P1."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2")
            sim.network.set_conditions(Conditions(delay=(0.1, 0.1)))
            limiter = await nodes.systems["n1"].start(Limiter)
            assert await limiter.limit() == 10
            nodes.systems["n2"].pubsub.publish(LIMITS, 99)
            await trio.sleep(1)
            assert await limiter.limit() == 99

    run(scenario)


def test_silent_member_delays_the_call_of_a_new_subscriber_for_at_most_two_seconds() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", "n3")
            sim.host("n3").crash()
            started = trio.current_time()
            limiter = await nodes.systems["n1"].start(Limiter)
            assert await limiter.limit() == 10
            assert trio.current_time() - started == pytest.approx(1.5, abs=0.51)

    run(scenario)


def test_subscription_is_ahead_of_the_later_messages_of_its_node() -> None:
    """P1."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2")
            listeners = Listeners(nodes)
            for number in range(3):
                listeners.subscribe("n1", str(number))
                await trio.sleep(0.01)
                assert nodes.systems["n2"].pubsub.publish(NEWS, News(number)) == number + 1

    run(scenario)
