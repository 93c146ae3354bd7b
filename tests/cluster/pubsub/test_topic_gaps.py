"""A follower gets a `Lagged` wherever it may have missed a message, and none otherwise (P2)."""

from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any

import pytest
import trio

from casty_trio import ClusterClient, ClusteredActorSystem, Topic
from casty_trio.errors import NotConnectedError, SystemClosedError
from casty_trio.events import Lagged
from casty_trio.settings import LinkSettings
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster, cluster, run
from tests.cluster.pubsub.followed_prices import PRICES, Price, publish, take, with_client
from tests.helpers.long_cases import long_after

UNKNOWN = Lagged(None)
SMALL_QUEUE = LinkSettings(max_frame=4_096, max_message=4_096, queue=4_096)


@dataclass(frozen=True)
class Rumour:
    """A class that the client has not registered."""


# --- Nothing is missing -----------------------------------------------------------------------------------------------


def test_follower_gets_the_first_message_of_a_distant_node() -> None:
    """P2: entering the block waits until all members have the subscription."""

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        nodes.sim.network.set_conditions(Conditions(delay=(0.3, 0.3)), between=("n1", "n2"))
        async with client.follow_topic(PRICES, Price) as prices:
            publish(nodes, "n2", 1)
            assert await take(prices, 10) == [1]

    with_client(program)


def test_confirmation_of_an_earlier_subscription_does_not_count_for_a_later_one() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        nodes.sim.network.set_conditions(Conditions(delay=(0.5, 0.5)), between=("n1", "n2"))
        with trio.move_on_after(0.1):
            async with client.follow_topic(PRICES, Price):
                pass
        await trio.sleep(0.8)
        async with client.follow_topic(PRICES, Price) as prices:
            publish(nodes, "n2", 1)
            assert await take(prices, 10) == [1]

    with_client(program)


def test_node_that_joins_publishes_and_leaves_causes_no_lagged() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            nodes.start("n3", on_start=lambda system: system.pubsub.publish("another topic", 0))
            await nodes.wait_formed("n1", "n2", "n3")
            publish(nodes, "n3", 1)
            nodes.systems["n3"].on_shutdown("connections", lambda: publish(nodes, "n3", 2))
            nodes.sim.host("n3").terminate()
            assert await take(prices, 120) == [1, 2]

    with_client(program)


def test_follower_gets_every_message_that_a_leaving_node_has_accepted() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        pubsub, accepted = nodes.systems["n2"].pubsub, list[int]()
        async with client.follow_topic(PRICES, Price, capacity=100_000) as prices:
            nodes.sim.host("n2").terminate()
            with suppress(SystemClosedError):
                for number in count():
                    pubsub.publish(PRICES, Price(number))
                    accepted.append(number)
                    await trio.sleep(0.000_5)
            assert await take(prices, 60) == accepted

    with_client(program)


# --- Connections and nodes --------------------------------------------------------------------------------------------


FAULTS: dict[str, Callable[[Cluster], object]] = {
    "the connection to the contact breaks": lambda nodes: nodes.sim.network.cut("c1", "n1"),
    "the contact crashes": lambda nodes: nodes.sim.host("n1").crash(),
    "the connection between the nodes breaks": lambda nodes: nodes.sim.network.cut("n1", "n2"),
    "the nodes are partitioned": lambda nodes: nodes.split(["n1"], ["n2"]),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_loss_of_the_last_message_is_reported(fault: str) -> None:
    """P2."""

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            FAULTS[fault](nodes)
            publish(nodes, "n2", 1)
            assert set(await take(prices, 60)) == {UNKNOWN}

    with_client(program)


def test_crash_of_a_publishing_node_is_reported() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            publish(nodes, "n2", 1)
            nodes.sim.host("n2").crash()
            assert set(await take(prices, 60)) == {UNKNOWN}

    with_client(program)


def test_change_from_a_contact_that_leaves_is_reported() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            nodes.sim.host("n1").terminate()
            assert set(await take(prices, 60)) == {UNKNOWN}
            publish(nodes, "n2", 1)
            assert await take(prices) == [1]

    with_client(program)


@pytest.mark.parametrize("cut_off", ["c1", "n2"])
def test_long_gap_is_reported_at_its_start_and_at_its_end(cut_off: str) -> None:
    """P2: a follower that has reloaded its state at the first `Lagged` still misses the later messages."""
    others = [host for host in ("n1", "n2") if host != cut_off]

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            nodes.split([cut_off], others)
            assert await take(prices, 30) == [UNKNOWN]
            publish(nodes, "n2", 1)
            nodes.heal([cut_off], others)
            assert await take(prices, 60) == [UNKNOWN]
            publish(nodes, "n2", 2)
            assert await take(prices) == [2]

    with_client(program, downing=None)


def test_follower_that_enters_while_a_node_is_cut_off_learns_it_immediately() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        nodes.split(["n1"], ["n2"])
        await trio.sleep(30)
        with trio.fail_after(0.1):
            async with client.follow_topic(PRICES, Price) as prices:
                assert await anext(prices) == UNKNOWN

    with_client(program, downing=None)


@pytest.mark.parametrize("end", ["healed", "downed"])
def test_further_follower_starts_with_lagged_only_during_a_gap(end: str) -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as first:
            nodes.split(["n1"], ["n2"])
            assert await take(first, 30) == [UNKNOWN]
            async with client.follow_topic(PRICES, Price) as second:
                assert (await take(first), await take(second)) == ([], [UNKNOWN])
            nodes.heal(["n1"], ["n2"]) if end == "healed" else nodes.systems["n1"].down("n2")
            await trio.sleep(60)
            async with client.follow_topic(PRICES, Price) as third:
                assert await take(third) == []

    with_client(program, downing=None)


def test_node_that_learns_of_a_subscription_too_late_is_reported() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        nodes.split(["n1"], ["n2"])
        async with client.follow_topic(PRICES, Price) as prices:
            assert await take(prices) == [UNKNOWN]
            publish(nodes, "n2", 1)
            nodes.heal(["n1"], ["n2"])
            assert await take(prices) == [UNKNOWN]

    with_client(program)


@pytest.mark.parametrize("other_topics", [0, 2_000])
def test_message_that_a_node_publishes_while_it_joins_is_reported(other_topics: int) -> None:
    def on_start(system: ClusteredActorSystem) -> None:
        for number in range(other_topics):
            system.pubsub.publish(f"other {number}", 0)
        system.pubsub.publish(PRICES, Price(1))

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            nodes.start("n3", on_start=on_start)
            assert await take(prices, 30) == [UNKNOWN]

    with_client(program)


def test_new_member_that_cannot_reach_the_contact_is_reported() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        nodes.split(["n1"], ["n3"])
        async with client.follow_topic(PRICES, Price) as prices:
            nodes.start("n3", seed_nodes=[("n2", PORT)])
            assert await take(prices, 60) == [UNKNOWN]

    with_client(program, downing=None)


def test_follow_fails_if_the_client_has_no_contact() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        nodes.split(["c1"], ["n1", "n2"])
        await trio.sleep(30)
        with pytest.raises(NotConnectedError, match="prices"):
            async with client.follow_topic(PRICES, Price):
                pass

    with_client(program)


# --- Single messages --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("publisher", ["n1", "n2"], ids=["to the client", "to the contact"])
def test_messages_that_a_full_connection_drops_are_counted(publisher: str) -> None:
    """P2: no later message arrives that could carry the count."""

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            publish(nodes, publisher, *range(1_000))
            taken = await take(prices)
            assert isinstance(taken[-1], Lagged)
            assert sum(each.count or 0 if isinstance(each, Lagged) else 1 for each in taken) == 1_000

    with_client(program, settings=SMALL_QUEUE)


def test_count_of_dropped_messages_stands_before_the_next_message() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            publish(nodes, "n1", *range(1_000))
            await trio.sleep(0.02)
            publish(nodes, "n1", 1_000)
            *first, gap, last = await take(prices)
            assert (first, gap, last) == ([*range(len(first))], Lagged(1_000 - len(first)), 1_000)

    with_client(program, settings=SMALL_QUEUE)


def test_subscriptions_wait_for_room_on_a_full_connection() -> None:
    async def follow(nodes: Cluster, client: ClusterClient, topic: Topic[Price]) -> None:
        async with client.follow_topic(topic, Price) as prices:
            await trio.sleep(5)
            await trio.sleep(nodes.sim.rng(topic.name).random())
            nodes.systems["n2"].pubsub.publish(topic, Price(1))
            assert await take(prices) == [1]

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        nodes.systems["n1"].client_receptionist().register_topic("long", prefix=True)
        nodes.sim.network.set_conditions(Conditions(stalled=True, window=1_000), between=("n1", "n2"))
        async with trio.open_nursery() as nursery:
            for number in range(400):
                nursery.start_soon(follow, nodes, client, Topic(f"long {number:240}"))
            await trio.sleep(0.5)
            nodes.heal(["n1"], ["n2"])

    with_client(program, settings=SMALL_QUEUE)


def test_message_that_the_client_cannot_decode_is_counted() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            nodes.systems["n2"].pubsub.publish("prices", Rumour())
            assert await take(prices) == [Lagged(1)]
            assert client.statistics().dropped == 1

    with_client(program)


# --- Random faults ----------------------------------------------------------------------------------------------------

NODES = ("n1", "n2", "n3")
NUMBERS: Topic[str] = Topic("numbers")


class Ledger:
    """Publishes numbers, and checks what followers get.

    Attributes:
        published: the next number of each start of a node.
    """

    def __init__(self) -> None:
        self.published: dict[str, int] = {}

    def publish(self, system: ClusteredActorSystem, publisher: str) -> None:
        with suppress(SystemClosedError):
            system.pubsub.publish(NUMBERS, f"{publisher} {self.published.get(publisher, 0)}")
            self.published[publisher] = self.published.get(publisher, 0) + 1

    async def check(self, numbers: AsyncIterator[str | Lagged], expected: dict[str, int]) -> None:
        """Act as a follower that reloads its state at each `Lagged`. ``expected`` has the next number that it lacks."""
        last: dict[str, int] = {}
        async for each in numbers:
            if isinstance(each, Lagged):
                expected.update(self.published)
                continue
            publisher, number = each.split()[0], int(each.split()[1])
            assert last.get(publisher, -1) < number <= expected.get(publisher, 0), "a repetition, or a silent gap"
            last[publisher] = number
            expected[publisher] = max(number + 1, expected.get(publisher, 0))


async def disturb(nodes: Cluster) -> None:
    """Cause one random fault, and end it."""
    rng, network = nodes.sim.rng(f"fault at {trio.current_time()}"), nodes.sim.network
    node, other = rng.choice(NODES), rng.choice((*NODES, "c1", "c2"))
    host, seconds = nodes.sim.host(node), rng.choice((0.1, 3, 20))
    match rng.choice(("cut", "stall", "end")):
        case "cut":
            network.cut(node, other, after=rng.choice((0, 100)))
        case "stall":
            nodes.split([node], [other])
            await trio.sleep(seconds)
            nodes.heal([node], [other])
        case _:
            rng.choice((host.crash, host.terminate))()
            await trio.sleep(seconds)
    await trio.sleep(rng.uniform(0, 5))
    nodes.start(*(name for name in NODES if name in nodes.errors and not nodes.sim.host(name).alive))


@pytest.mark.parametrize("seed", long_after(1, range(4)))
def test_follower_that_reloads_at_each_lagged_misses_nothing(seed: int) -> None:
    """P2: the numbers of each publisher are consecutive unless a `Lagged` stands between them, up to the last one."""
    ledger, followers = Ledger(), list[dict[str, int]]()

    async def publish_all(nodes: Cluster) -> None:
        rng, names = nodes.sim.rng("publishers"), dict[ClusteredActorSystem, str]()
        while True:
            for system in list(nodes.systems.values()):
                for _ in range(rng.choices((0, 1, 200), (50, 50, 0.5))[0]):
                    ledger.publish(system, names.setdefault(system, f"{system.node_id}/{len(names)}"))
            await trio.sleep(rng.uniform(0, 0.3))

    async def follow(sim: Simulation, name: str, task_status: trio.TaskStatus[Any]) -> None:
        client = ClusterClient([(node, PORT) for node in NODES], NAME, env=sim.env(name))
        async with client, client.follow_topic(NUMBERS, str) as numbers:
            followers.append(dict(ledger.published))
            task_status.started()
            await ledger.check(numbers, followers[-1])

    def on_start(system: ClusteredActorSystem) -> None:
        system.client_receptionist().register_topic(NUMBERS)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *NODES, on_start=on_start, settings=SMALL_QUEUE, on_downed="rejoin") as nodes:
            await nodes.form(*NODES)
            async with trio.open_nursery() as following:
                async with trio.open_nursery() as publishing:
                    publishing.start_soon(publish_all, nodes)
                    for name in ("c1", "c2"):
                        await following.start(follow, sim, name)
                    for _ in range(6):
                        await disturb(nodes)
                    publishing.cancel_scope.cancel()
                await trio.sleep(60)
                following.cancel_scope.cancel()
            assert followers == [ledger.published] * 2

    run(scenario, seed)
