"""`ClusterClient.follow`: a client gets the messages of a topic (P1, K7)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import pytest
import trio

from casty_trio import (
    AccessSettings,
    ClientSettings,
    ClusterClient,
    ClusteredActorSystem,
    DeadLetter,
    Lagged,
    OverloadedError,
    ReconnectTimeoutError,
    SettingsError,
    Topic,
    UnknownActorError,
)
from casty_trio.errors import UnknownTypeNameError
from casty_trio.model.message_types import factory_message_types
from casty_trio.registry.topics import Publication, TopicFeed
from casty_trio.serialization.codec import Codec
from casty_trio.serialization.type_names import wire_name
from casty_trio.testing import Simulation
from tests.cluster.simulated_clusters import NAME, PORT, Cluster, cluster, run


@dataclass(frozen=True)
class Price:
    amount: int


PRICES: Topic[Price] = Topic("prices")


def register(system: ClusteredActorSystem) -> None:
    system.client_receptionist().register_topic(PRICES, Price)


def register_on_contact(system: ClusteredActorSystem) -> None:
    if system.node_id == "n1":
        register(system)


def register_elsewhere(system: ClusteredActorSystem) -> None:
    if system.node_id != "n1":
        register(system)


def with_client(
    program: Callable[[Cluster, ClusterClient], Awaitable[object]],
    begin: Callable[[ClusteredActorSystem], None] = register,
    client: ClientSettings | None = None,
    **options: Any,
) -> None:
    """Run a program with two nodes and a client, whose contact is n1."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, **options) as nodes:
            await nodes.form("n1", "n2", begin=begin)
            await trio.sleep(0.5)

            async def run_client(env: Any, _: str) -> None:
                async with ClusterClient([("n1", PORT)], NAME, env=env, settings=client) as entered:
                    await program(nodes, entered)

            await sim.host("c1").run(run_client)

    run(scenario)


def publish(nodes: Cluster, node: str, *amounts: int) -> None:
    for amount in amounts:
        nodes.systems[node].pubsub.publish(PRICES, Price(amount))


async def take(prices: AsyncIterator[Price | Lagged]) -> list[int | Lagged]:
    """The messages that arrive within a second."""
    taken: list[int | Lagged] = []
    with trio.move_on_after(1):
        while True:
            price = await anext(prices)
            taken.append(price.amount if isinstance(price, Price) else price)
    return taken


def test_client_gets_all_messages_that_any_node_publishes_in_the_block() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow(PRICES, Price) as prices:
            publish(nodes, "n1", 1, 2)
            assert await take(prices) == [1, 2]
            publish(nodes, "n2", 3, 4)
            assert await take(prices) == [3, 4]

    with_client(program)


def test_each_message_arrives_once_after_the_client_has_changed_its_contact() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow(PRICES, Price) as prices:
            nodes.sim.network.cut("c1", "n1")
            await trio.sleep(1)
            for _ in range(3):
                publish(nodes, "n1", 1, 2)
                publish(nodes, "n2", 3)
                assert sorted(map(str, await take(prices))) == ["1", "2", "3"]
                await trio.sleep(10)

    with_client(program)


def test_nodes_send_nothing_to_a_client_that_has_left_the_block() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with nodes.systems["n1"].events(DeadLetter) as letters:
            async with client.follow(PRICES, Price):
                pass
            await trio.sleep(1)
            publish(nodes, "n1", 1)
            with trio.move_on_after(1) as waiting:
                await anext(letters)
            assert waiting.cancelled_caught
            assert client.statistics().actors == client.statistics().dropped == 0

    with_client(program)


def test_slow_iteration_gets_the_number_of_missed_messages() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow(PRICES, Price, capacity=2) as prices:
            publish(nodes, "n1", *range(5))
            await trio.sleep(1)
            assert await take(prices) == [0, 1, Lagged(3)]

    with_client(program)


def test_message_that_cannot_be_sent_does_not_end_the_feed() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow(PRICES, Price) as prices:
            nodes.systems["n1"].pubsub.publish("prices", print)  # only the feed of the same node has subscribed
            publish(nodes, "n1", 1)
            assert await take(prices) == [1]

    with_client(program, begin=register_on_contact, check_serialization=False)


def test_small_mailboxes_of_a_client_lose_no_messages_of_a_topic() -> None:
    """The capacity of the iteration counts, and `Lagged` reports what is lost."""

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow(PRICES, Price) as prices:
            publish(nodes, "n1", *range(100))
            assert await take(prices) == [*range(100)]

    with_client(program, client=ClientSettings(mailbox=1))


def test_clients_cannot_send_publications_to_the_feed() -> None:
    """Other clients would take them for messages of the topic."""
    codec = Codec()
    codec.register_sendable(factory_message_types(TopicFeed._begin))
    with pytest.raises(UnknownTypeNameError):
        codec.decode(wire_name(Publication), b"\x90", lambda code, payload: pytest.fail("there is no ref"))


def test_client_logs_that_its_new_contact_has_not_registered_a_topic(caplog: pytest.LogCaptureFixture) -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow(PRICES, Price):
            nodes.sim.network.cut("c1", "n1")
            await trio.sleep(10)

    with_client(program, begin=register_on_contact)
    [logged] = [line for line in caplog.messages if "followed topic" in line]
    assert "the contact has not registered" in logged


def test_client_that_requests_a_topic_without_a_contact_ends_with_the_timeout_only() -> None:
    """Not with a group that also contains the error of the request."""

    async def program(nodes: Cluster, _: ClusterClient) -> None:
        with pytest.raises(ReconnectTimeoutError):
            await follow_until_the_timeout(nodes)

    async def follow_until_the_timeout(nodes: Cluster) -> None:
        settings = ClientSettings(reconnect_timeout=20)
        client = ClusterClient([("n1", PORT)], NAME, env=nodes.sim.env("c2"), settings=settings)
        async with client, client.follow(PRICES, Price):
            nodes.sim.network.cut("c2", "n1")
            await trio.sleep(10)  # the contact is n2, which has not registered the topic
            for node in ("n1", "n2"):
                nodes.sim.host(node).crash()
            await trio.sleep_forever()

    with_client(program, begin=register_on_contact)


def test_topic_that_no_node_has_registered_cannot_be_followed() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        with pytest.raises(UnknownActorError, match="prices"):
            async with client.follow(PRICES, Price):
                pass
        assert client.statistics().actors == 0

    with_client(program, begin=lambda system: None)


def test_topic_has_to_be_registered_on_the_contact() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        with pytest.raises(UnknownActorError, match="the contact has not registered"):
            async with client.follow(PRICES, Price):
                pass

    with_client(program, begin=register_elsewhere)


def test_iteration_ends_when_the_client_ends() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(follow_until_the_end, nodes)

    async def follow_until_the_end(nodes: Cluster, task_status: trio.TaskStatus[None]) -> None:
        client = ClusterClient([("n1", PORT)], NAME, env=nodes.sim.env("c2"))
        async with client, client.follow(PRICES, Price) as prices:
            task_status.started()
            publish(nodes, "n1", 1)
            await trio.sleep(1)
        assert [each async for each in prices] == [Price(1)]

    with_client(program)


def test_reserved_names_are_refused() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        with pytest.raises(SettingsError, match="does not begin with"):
            nodes.systems["n1"].client_receptionist().register_topic(Topic[Price]("$prices"))

    with_client(program)


def test_client_follows_a_topic_only_a_limited_number_of_times_at_once() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow(PRICES, Price), client.follow(PRICES, Price):
            with pytest.raises(OverloadedError, match="follows 'prices' 2 times already"):
                async with client.follow(PRICES, Price):
                    pass
        async with client.follow(PRICES, Price) as prices:
            publish(nodes, "n1", 1)
            assert await take(prices) == [1]

    with_client(program, access=AccessSettings(client_asks=2))
