"""Services, topics and replies of clients, and paths that they cannot reach, on Trio and on asyncio."""

import asyncio
from collections.abc import Iterator
from typing import Any

import anyio
import anyio.to_thread
import pytest
import sniffio

from casty_trio import ActorRef, Behaviors, ClusterClient, ClusteredActorSystem, ServiceKey, Settings, ShardEnvelope, Topic
from casty_trio._base.refs.address import ActorAddress
from casty_trio._client.refs import ClientRef
from casty_trio.errors import ReconnectTimeoutError, RequestRefusedError, SystemClosedError, UnknownActorError
from casty_trio.events import Lagged
from casty_trio.settings import ClientSettings
from tests.client.node_in_thread import NodeInThread
from tests.helpers.internals import runtime_of
from tests.sim.shop import NAME, Carts, Ctx, GetAll, Late, Name, Put, carts_of, entity_request, request

pytestmark = pytest.mark.anyio

KEY: ServiceKey[Put | Name] = ServiceKey("both")
NEWS: Topic[Put] = Topic("news")


@pytest.fixture
def node() -> Iterator[NodeInThread]:
    running = NodeInThread()
    yield running
    running.stop()


class ServiceActors:
    """Starts and stops actors of the node that belong to a service and a topic."""

    def __init__(self, node: NodeInThread) -> None:
        self.received: dict[str, list[int]] = {}
        self._node = node

    def _receive(self, ctx: Ctx, message: Put | Name) -> None:
        if isinstance(message, Put):
            self.received.setdefault(ctx.self.address.name, []).append(message.number)
        else:
            message.reply_to.tell(ctx.self.address.name)

    async def start(self, name: str) -> ActorRef[Any]:
        def spawn(system: ClusteredActorSystem) -> ActorRef[Any]:
            ref = system.spawn(Behaviors.discoverable(Behaviors.receive(self._receive), key=KEY), name)
            system.client_receptionist().register_subscriber(NEWS, ref)
            return ref

        return await anyio.to_thread.run_sync(self._node.call, spawn)

    async def stop(self, ref: ActorRef[Any]) -> None:
        await anyio.to_thread.run_sync(
            self._node.call, lambda system: runtime_of(system).start_service(lambda: system.stop(ref), "stop")
        )


async def test_subscription_reports_each_change_of_a_service(node: NodeInThread, anyio_backend_name: str) -> None:
    """R1, R2: the current listing comes first. Each instance in it can be asked."""
    assert sniffio.current_async_library() == anyio_backend_name
    services = ServiceActors(node)
    first = await services.start("first")
    async with ClusterClient([("127.0.0.1", node.port)], NAME) as client, client.subscribe(KEY) as listings:
        assert [each.ref.address.name for each in (await anext(listings)).instances] == ["first"]
        await services.start("second")
        instances = (await anext(listings)).instances
        assert [each.ref.address.name for each in instances] == ["first", "second"]
        assert [await client.ask(each.ref, request(Name)) for each in instances] == ["first", "second"]
        await services.stop(first)
        assert [each.ref.address.name for each in (await anext(listings)).instances] == ["second"]
        assert [each.ref.address.name for each in client.lookup(KEY).instances] == ["second"]


async def test_lookup_gives_the_same_listing_with_and_without_await(node: NodeInThread) -> None:
    await ServiceActors(node).start("first")
    async with ClusterClient([("127.0.0.1", node.port)], NAME) as client:
        listing = await client.lookup(KEY)
        assert [each.ref.address.name for each in listing.instances] == ["first"]
        assert listing == client.lookup(KEY)


async def test_awaited_lookup_is_a_checkpoint(node: NodeInThread) -> None:
    async with ClusterClient([("127.0.0.1", node.port)], NAME) as client:
        with anyio.CancelScope() as scope:
            scope.cancel()
            await client.lookup(KEY)
        assert scope.cancelled_caught


async def test_published_messages_reach_each_subscriber_once_in_order(node: NodeInThread, anyio_backend_name: str) -> None:
    """P2: on Trio and on asyncio."""
    assert sniffio.current_async_library() == anyio_backend_name
    services = ServiceActors(node)
    await services.start("first")
    await services.start("second")
    async with ClusterClient([("127.0.0.1", node.port)], NAME) as client:
        for number in range(20):
            client.publish(NEWS, Put(number))
        for instance in client.lookup(KEY).instances:
            await client.ask(instance.ref, request(Name))  # sent after them, on the same connection
        assert services.received == {"first": list(range(20)), "second": list(range(20))}


async def test_client_follows_a_topic(node: NodeInThread, anyio_backend_name: str) -> None:
    """P1: on Trio and on asyncio."""
    assert sniffio.current_async_library() == anyio_backend_name

    def publish(system: ClusteredActorSystem) -> None:
        for number in range(20):
            system.pubsub.publish(NEWS, Put(number))

    await anyio.to_thread.run_sync(node.call, lambda system: system.client_receptionist().register_topic(NEWS, Put))
    async with ClusterClient([("127.0.0.1", node.port)], NAME) as client, client.follow_topic(NEWS, Put) as news:
        await anyio.to_thread.run_sync(node.call, publish)
        assert [await anext(news) for _ in range(20)] == [Put(number) for number in range(20)]


async def test_followers_share_a_topic_and_lag_alone(node: NodeInThread, anyio_backend_name: str) -> None:
    """P2: on Trio and on asyncio."""
    assert sniffio.current_async_library() == anyio_backend_name

    def publish_and_unregister(system: ClusteredActorSystem) -> None:
        for number in range(3):
            system.pubsub.publish(NEWS, Put(number))
        system.client_receptionist().unregister_topic("n", prefix=True)

    await anyio.to_thread.run_sync(node.call, lambda system: system.client_receptionist().register_topic("n", prefix=True))
    client = ClusterClient([("127.0.0.1", node.port)], NAME)
    async with client, client.follow_topic(NEWS, Put) as fast, client.follow_topic(NEWS, Put, capacity=1) as slow:
        assert client.statistics().topics == 1
        await anyio.to_thread.run_sync(node.call, publish_and_unregister)
        assert [each async for each in fast] == [Put(0), Put(1), Put(2), Lagged(None)]
        assert [each async for each in slow] == [Put(0), Lagged(None)]


async def test_every_client_gets_its_own_replies(node: NodeInThread, anyio_backend_name: str) -> None:
    """K2: twenty clients send ten asks each, and get the replies after 100 ms."""
    assert sniffio.current_async_library() == anyio_backend_name
    replies: dict[tuple[int, int], int] = {}

    async def ask(client: ClusterClient, carts: Carts, number: int, index: int) -> None:
        make = entity_request(f"{index}-{number}", Late, 1_000 * number + index, 0.1)
        replies[number, index] = await client.ask(carts, make, timeout=30)

    async def run_client(number: int) -> None:
        async with ClusterClient([("127.0.0.1", node.port)], NAME) as client, anyio.create_task_group() as tasks:
            for index in range(10):
                tasks.start_soon(ask, client, carts_of(client), number, index)

    async with anyio.create_task_group() as tasks:
        for number in range(20):
            tasks.start_soon(run_client, number)
    assert replies == {(number, index): 1_000 * number + index for number in range(20) for index in range(10)}


async def test_client_cannot_reach_unexposed_paths_and_refs(node: NodeInThread, anyio_backend_name: str) -> None:
    """K7: each error is specific, and the connection stays open."""
    assert sniffio.current_async_library() == anyio_backend_name
    received: list[object] = []
    await anyio.to_thread.run_sync(
        node.call, lambda system: system.spawn(Behaviors.receive(lambda ctx, message: received.append(message)), "private")
    )
    async with ClusterClient([("127.0.0.1", node.port)], NAME) as client:
        for path in ("/private", "/$receptionist", "/cart", "/", "/nobody"):
            ref = ClientRef(
                client._parts.refs, ActorAddress(NAME, path, "127.0.0.1", node.port, runtime_of(node.node).uid, 0)
            )
            with pytest.raises(UnknownActorError, match="is not exposed to clients"):
                await client.ask(ref, request(Name))
            with pytest.raises(UnknownActorError, match="nothing is exposed at"):
                await client.ask(client.service_ref(path), request(Name))
            with pytest.raises(RequestRefusedError):
                await client.ask(carts_of(client), lambda r, ref=ref: ShardEnvelope("a", Late(1, 0.0, ref)))
        assert client.statistics().connections == 1
    assert received == []


@pytest.mark.parametrize("loop_name", ["asyncio"])
async def test_client_can_be_entered_and_left_in_different_tasks(node: NodeInThread, loop_name: str) -> None:
    """Fixtures of pytest-asyncio do this."""
    client = ClusterClient([("127.0.0.1", node.port)], NAME)
    await asyncio.create_task(client.__aenter__())
    carts = carts_of(client)
    carts.tell(ShardEnvelope("other-task", Put(1)))
    assert await client.ask(carts, entity_request("other-task", GetAll)) == (1,)
    await asyncio.create_task(client.__aexit__(None, None, None))
    with pytest.raises(SystemClosedError):
        client.publish(NEWS, Put(1))


async def test_client_that_gives_up_cancels_its_block() -> None:
    """L12: the error is raised without an exception group."""
    node = NodeInThread()
    settings = Settings(client=ClientSettings(reconnect_timeout=0.2))
    with pytest.raises(ReconnectTimeoutError):  # noqa: PT012 - the block itself raises
        async with ClusterClient([("127.0.0.1", node.port)], NAME, settings=settings):
            with anyio.CancelScope(shield=True):
                await anyio.to_thread.run_sync(node.stop)
            await anyio.sleep_forever()
