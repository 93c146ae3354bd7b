"""`ClusterClient.follow_topic`: a client gets the messages of a topic (P2, K7)."""

import gc
from contextlib import AsyncExitStack

import pytest
import trio

from casty_trio import ActorContext, Behaviors, ClusterClient, ClusteredActorSystem, OneForOneStrategy, Topic
from casty_trio.actors import Env
from casty_trio.cluster import Delivery
from casty_trio.errors import EncodeError, OverloadedError, ReconnectTimeoutError, SettingsError, UnknownActorError
from casty_trio.events import DeadLetter, Lagged
from casty_trio.settings import AccessSettings, ClientSettings
from casty_trio.stores import MemoryStore
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster
from tests.cluster.pubsub.followed_prices import PRICES, Price, publish, register, take, with_client


def register_on_contact(system: ClusteredActorSystem) -> None:
    if system.node_id == "n1":
        register(system)


def register_elsewhere(system: ClusteredActorSystem) -> None:
    if system.node_id != "n1":
        register(system)


def test_client_gets_all_messages_that_any_node_publishes_in_the_block() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            publish(nodes, "n1", 1, 2)
            assert await take(prices) == [1, 2]
            publish(nodes, "n2", 3, 4)
            assert await take(prices) == [3, 4]

    with_client(program)


def test_task_of_a_node_gets_all_messages_that_any_node_publishes_in_the_block() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with nodes.systems["n1"].pubsub.follow(PRICES, Price) as prices:
            publish(nodes, "n1", 1, 2)
            publish(nodes, "n2", 3, 4)
            assert await take(prices) == [1, 2, 3, 4]
        await trio.sleep(1)
        assert [system.pubsub.topics() for system in nodes.systems.values()] == [()] * len(nodes.systems)

    with_client(program)


def test_task_of_a_node_and_its_client_follow_a_topic_independently() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        pubsub = nodes.systems["n1"].pubsub
        async with pubsub.follow(PRICES, Price) as prices:
            async with client.follow_topic(PRICES, Price):
                pass
            await trio.sleep(1)
            publish(nodes, "n2", 1)
            assert await take(prices) == [1]
        async with client.follow_topic(PRICES, Price) as prices:
            async with pubsub.follow(PRICES, Price):
                pass
            publish(nodes, "n2", 2)
            assert await take(prices) == [2]

    with_client(program)


def test_task_of_a_node_sees_the_gap_of_a_lost_connection() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with nodes.systems["n1"].pubsub.follow(PRICES, Price) as prices:
            nodes.sim.network.cut("n1", "n2")
            assert set(await take(prices)) == {Lagged(None)}

    with_client(program)


def test_each_message_arrives_once_after_the_client_has_changed_its_contact() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            nodes.sim.network.cut("c1", "n1")
            assert set(await take(prices)) == {Lagged(None)}
            for _ in range(3):
                publish(nodes, "n1", 1, 2)
                publish(nodes, "n2", 3)
                assert sorted(map(str, await take(prices))) == ["1", "2", "3"]
                await trio.sleep(10)

    with_client(program)


def test_nodes_send_nothing_to_a_client_that_has_left_the_block() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with nodes.systems["n1"].events(DeadLetter) as letters:
            async with client.follow_topic(PRICES, Price):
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
        async with client.follow_topic(PRICES, Price, capacity=2) as prices:
            publish(nodes, "n1", *range(5))
            await trio.sleep(1)
            assert await take(prices) == [0, 1, Lagged(3)]

    with_client(program)


def test_message_that_cannot_be_sent_to_a_client_is_reported_as_missed() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            nodes.systems["n1"].pubsub.publish("prices", print)  # no other node follows the topic
            publish(nodes, "n1", 1)
            assert await take(prices) == [Lagged(1), 1]

    with_client(program, on_start=register_on_contact, check_serialization=False)


def test_small_mailboxes_of_a_client_lose_no_messages_of_a_topic() -> None:
    """The capacity of the iteration counts, and `Lagged` reports what is lost."""

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            publish(nodes, "n1", *range(100))
            assert await take(prices) == [*range(100)]

    with_client(program, client=ClientSettings(mailbox=1))


def test_client_logs_that_its_new_contact_has_not_registered_a_topic(caplog: pytest.LogCaptureFixture) -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price):
            nodes.sim.network.cut("c1", "n1")
            await trio.sleep(10)

    with_client(program, on_start=register_on_contact)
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
        async with client, client.follow_topic(PRICES, Price):
            nodes.sim.network.cut("c2", "n1")
            await trio.sleep(10)  # the contact is n2, which has not registered the topic
            for node in ("n1", "n2"):
                nodes.sim.host(node).crash()
            await trio.sleep_forever()

    with_client(program, on_start=register_on_contact)


def test_topic_that_no_node_has_registered_cannot_be_followed() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        with pytest.raises(UnknownActorError, match="prices"):
            async with client.follow_topic(PRICES, Price):
                pass
        assert client.statistics().actors == 0

    with_client(program, on_start=lambda system: None)


def test_topic_has_to_be_registered_on_the_contact() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        with pytest.raises(UnknownActorError, match=r"the contact has not registered.*before the first await"):
            async with client.follow_topic(PRICES, Price):
                pass

    with_client(program, on_start=register_elsewhere)


def test_iteration_ends_when_the_client_ends() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(follow_until_the_end, nodes)

    async def follow_until_the_end(nodes: Cluster, task_status: trio.TaskStatus[None]) -> None:
        client = ClusterClient([("n1", PORT)], NAME, env=nodes.sim.env("c2"))
        async with client, client.follow_topic(PRICES, Price) as prices:
            task_status.started()
            publish(nodes, "n1", 1)
            await trio.sleep(1)
        assert [each async for each in prices] == [Price(1)]

    with_client(program)


def test_reserved_names_are_refused() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        with pytest.raises(SettingsError, match="does not start with"):
            nodes.systems["n1"].client_receptionist().register_topic(Topic[Price]("$prices"))

    with_client(program)


# --- Names and prefixes -----------------------------------------------------------------------------------------------


def room(name: object) -> Topic[Price]:
    return Topic(f"rooms/{name}")


def register_rooms(system: ClusteredActorSystem) -> None:
    system.client_receptionist().register_topic("rooms/", Price, prefix=True)


async def can_follow(client: ClusterClient, name: str, receptionist: str = "receptionist") -> bool:
    try:
        async with client.follow_topic(Topic[Price](name), receptionist=receptionist):
            return True
    except UnknownActorError:
        return False


def test_prefix_allows_exactly_the_topics_that_start_with_it() -> None:
    """K7."""

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        register(nodes.systems["n1"])
        names = ("rooms/", "rooms/7", "rooms", "my/rooms/7", "prices", "prices/secret")
        assert [name for name in names if await can_follow(client, name)] == ["rooms/", "rooms/7", "prices"]
        assert not await can_follow(client, "rooms/7", receptionist="partners")

    with_client(program, on_start=register_rooms)


@pytest.mark.parametrize(("name", "prefix"), [("rooms/1", False), ("rooms/", True)])
def test_unregistered_topic_ends_its_iterations_and_cannot_be_followed(name: str, prefix: bool) -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        contact = nodes.systems["n1"]
        contact.client_receptionist().register_topic(name, prefix=prefix)
        async with client.follow_topic(room(1), Price) as prices:
            contact.pubsub.publish(room(1), Price(1))
            contact.client_receptionist().unregister_topic(name, prefix=prefix)
            contact.pubsub.publish(room(1), Price(2))
            assert [each async for each in prices] == [Price(1), Lagged(None)]
            assert not await can_follow(client, "rooms/1")

    with_client(program)


def test_follower_continues_while_another_registration_allows_its_topic() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        receptionist = nodes.systems["n1"].client_receptionist()
        receptionist.register_topic("price", prefix=True)
        receptionist.register_topic("other", prefix=True)
        async with client.follow_topic(PRICES, Price) as prices:
            receptionist.unregister_topic(PRICES)
            receptionist.unregister_topic("other", prefix=True)
            publish(nodes, "n2", 1)
            assert await take(prices) == [1]

    with_client(program)


def test_contact_passes_on_messages_whose_type_it_does_not_have() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            publish(nodes, "n2", 1)
            assert await take(prices) == [1]

    with_client(program, on_start=lambda system: system.client_receptionist().register_topic(PRICES))


# --- Costs ------------------------------------------------------------------------------------------------------------


def test_registered_topics_need_no_actors_and_no_subscriptions() -> None:
    async def program(nodes: Cluster, _: ClusterClient) -> None:
        system = nodes.systems["n1"]
        actors = system.report().actors
        for number in range(25_000):
            system.client_receptionist().register_topic(room(number))
        assert (system.report().actors, system.pubsub.topics()) == (actors, ())

    with_client(program)


def test_topics_leave_no_objects_after_their_last_follower() -> None:
    async def visit(nodes: Cluster, client: ClusterClient, numbers: range) -> int:
        for number in numbers:
            async with client.follow_topic(room(number), Price) as prices:
                nodes.systems["n2"].pubsub.publish(room(number), Price(number))
                assert await anext(prices) == Price(number)
        await trio.sleep(10)
        gc.collect()
        return len(gc.get_objects())

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        before = await visit(nodes, client, range(10))
        assert await visit(nodes, client, range(10, 510)) < before + 250
        assert [system.pubsub.topics() for system in nodes.systems.values()] == [(), ()]
        assert client.statistics().topics == 0

    with_client(program, on_start=register_rooms)


def test_nodes_forget_the_topics_of_a_client_that_has_crashed() -> None:
    async def follow_forever(env: Env, _: str) -> None:
        async with ClusterClient([("n1", PORT)], NAME, env=env) as client, client.follow_topic(PRICES, Price):
            await trio.sleep_forever()

    async def program(nodes: Cluster, _: ClusterClient) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(nodes.sim.host("c2").run, follow_forever)
            await trio.sleep(1)
            assert [system.pubsub.topics() for system in nodes.systems.values()] == [("prices",), ("prices",)]
            nodes.sim.host("c2").crash()
        await trio.sleep(30)
        assert [system.pubsub.topics() for system in nodes.systems.values()] == [(), ()]

    with_client(program)


def test_client_gets_one_copy_for_all_its_followers() -> None:
    """P2."""

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with AsyncExitStack() as blocks:
            followers = [await blocks.enter_async_context(client.follow_topic(PRICES, Price)) for _ in range(50)]
            before = client.statistics().link
            publish(nodes, "n2", 1)
            assert [await anext(each) for each in followers] == [Price(1)] * 50
            after = client.statistics().link
            assert before is not None
            assert after is not None
            assert after.frames_in - before.frames_in == 1

    with_client(program)


def test_slow_follower_lags_alone_and_leaves_alone() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as fast:
            async with client.follow_topic(PRICES, Price, capacity=1) as slow:
                publish(nodes, "n2", 1, 2, 3)
                assert await take(fast) == [1, 2, 3]
                assert await take(slow) == [1, Lagged(2)]
            publish(nodes, "n2", 4)
            assert await take(fast) == [4]

    with_client(program)


def test_cancelled_follow_leaves_no_subscription() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        with trio.move_on_after(0.000_01):
            async with client.follow_topic(PRICES, Price):
                pytest.fail("the contact cannot have replied")
        await trio.sleep(1)
        assert (client.statistics().topics, nodes.systems["n2"].pubsub.topics()) == (0, ())

    with_client(program)


def test_client_above_its_limit_of_topics_gets_an_error_and_harms_nobody() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(room(1)), client.follow_topic(room(2)), client.follow_topic(room(2)):
            with pytest.raises(OverloadedError, match=r"follows 2 topics already.*client_topics"):
                await can_follow(client, "rooms/3")
            async with ClusterClient([("n1", PORT)], NAME, env=nodes.sim.env("c2")) as other:
                assert await can_follow(other, "rooms/3")
        assert await can_follow(client, "rooms/3")

    with_client(program, on_start=register_rooms, settings=AccessSettings(client_topics=2))


# --- Publishers -------------------------------------------------------------------------------------------------------


def test_clients_of_one_node_count_as_one_subscriber() -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        other = ClusterClient([("n1", PORT)], NAME, env=nodes.sim.env("c2"))
        async with other, other.follow_topic(PRICES, Price), client.follow_topic(PRICES, Price):
            nodes.systems["n1"].pubsub.subscribe(PRICES, nodes.systems["n1"].spawn(Behaviors.ignore()))
            await trio.sleep(1)
            for system in nodes.systems.values():
                assert system.pubsub.count_subscribers(PRICES) == system.pubsub.publish(PRICES, Price(1)) == 2
                assert await system.pubsub.publish_confirmed(PRICES, Price(2)) == Delivery(copies=2, delivered=2)

    with_client(program)


@pytest.mark.parametrize("message", [print, "x" * 5_000_000], ids=["no message", "too large"])
def test_publisher_gets_an_error_if_its_message_cannot_reach_the_contact(message: object) -> None:
    async def program(nodes: Cluster, client: ClusterClient) -> None:
        async with client.follow_topic(PRICES, Price) as prices:
            with pytest.raises(EncodeError):
                nodes.systems["n2"].pubsub.publish("prices", message)
            assert await take(prices) == []

    with_client(program, check_serialization=False)


def test_follower_gets_no_message_of_a_durable_handler_that_fails() -> None:
    """D1."""

    def on_command(ctx: ActorContext[int], total: int, amount: int) -> int:
        ctx.system.pubsub.publish(PRICES, Price(amount))
        return total + 10 // amount

    async def program(nodes: Cluster, client: ClusterClient) -> None:
        durable = Behaviors.durable_state(initial_state=0, on_command=on_command, entity_id="till")
        till = nodes.systems["n2"].spawn(Behaviors.supervise(durable, OneForOneStrategy()))
        async with client.follow_topic(PRICES, Price) as prices:
            till.tell(0)
            till.tell(1)
            assert await take(prices, 5) == [1]

    with_client(program, store=MemoryStore())
