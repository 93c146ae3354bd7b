"""L29: the items of streams wait for room on their connection."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack

import anyio
import pytest

from casty_trio import Actor, ActorRef, Behaviors, Call, ClusterClient, ClusteredActorSystem, Settings, reentrant
from casty_trio.errors import ReplyNotSentError
from casty_trio.settings import LinkSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.actors.objects.desks import duration, outcomes, read

QUEUE = 256 * 1024
SETTINGS = Settings(link=LinkSettings(max_message=QUEUE // 2, queue=QUEUE))
ITEM = 60_000

type Reader = ClusterClient | ClusteredActorSystem


class Echo(Actor):
    async def measure(self, data: bytes) -> int:
        return len(data)


class Files(Actor):
    async def call(self, echo: ActorRef[Call[Echo]]) -> int:
        return await self.ctx.proxy(Echo, echo).measure(bytes(ITEM))

    @reentrant
    async def plain(self, count: int, size: int) -> AsyncIterator[tuple[int, bytes]]:
        for number in range(count):
            yield number, bytes(size)

    @reentrant(buffer=20)
    async def buffered(self, count: int, size: int) -> AsyncIterator[tuple[int, bytes]]:
        for number in range(count):
            yield number, bytes(size)


def run(program: Callable[[Reader, Files], Awaitable[None]], way: str = "client") -> None:
    """Run ``program`` with a reader whose connection takes 1 MB a second. `Files` runs on the node a."""

    async def scenario(sim: Simulation) -> None:
        async with AsyncExitStack() as stack:
            for name in "ab":
                node = ClusteredActorSystem(
                    "shop", name, 1, seed_nodes=[("a", 1)], env=sim.env(name), insecure=True, settings=SETTINGS
                )
                await stack.enter_async_context(node)
                node.client_receptionist().register_service(node.spawn(Behaviors.singleton(Files)))
                await anyio.sleep(2)

            reader, slow = node, ("a", "b")
            if way != "node":
                contact = "b" if way == "relay" else "a"
                reader = await stack.enter_async_context(ClusterClient([(contact, 1)], "shop", env=sim.env("client")))
                slow = contact, "client"
            sim.network.set_conditions(Conditions(rate=1e6), one_way=slow)
            await program(reader, reader.proxy(Files))

    simulate(scenario, seed=1)


@pytest.mark.parametrize("method", ["plain", "buffered"])
@pytest.mark.parametrize("way", ["client", "relay", "node"])
def test_items_that_exceed_the_queue_together_arrive_in_order(way: str, method: str) -> None:
    async def program(reader: Reader, files: Files) -> None:
        results = await outcomes(*(read(reader, getattr(files, method), 4, ITEM) for _ in range(14)))
        assert results == [[(number, bytes(ITEM)) for number in range(4)]] * 14

    run(program, way)


@pytest.mark.anyio
async def test_client_reads_thirty_streams_of_large_items_with_default_settings() -> None:
    async with ClusteredActorSystem("shop", "127.0.0.1", 0) as node:
        node.client_receptionist().register_service(node.spawn(Behaviors.singleton(Files)))
        async with ClusterClient([node.self_node.address], "shop") as client, anyio.create_task_group() as tasks:

            async def read_one() -> None:
                assert await read(client, client.proxy(Files).plain, 1, 2**20) == [(0, bytes(2**20))]

            for _ in range(30):
                tasks.start_soon(read_one)


def test_small_stream_takes_turns_with_bulk_streams() -> None:
    """L29."""

    async def program(reader: Reader, files: Files) -> None:
        async with anyio.create_task_group() as tasks:
            for _ in range(14):
                tasks.start_soon(read, reader, files.plain, 1000, ITEM)
            await anyio.sleep(1)
            assert await duration(read(reader, files.plain, 3, 1)) < 5  # a round of all streams takes 0.84 s
            tasks.cancel_scope.cancel()

    run(program)


def test_waiting_items_leave_room_for_the_calls_of_a_node() -> None:
    async def program(reader: Reader, files: Files) -> None:
        echo = reader.spawn(Behaviors.of(Echo), "echo")
        async with anyio.create_task_group() as tasks:
            for _ in range(14):
                tasks.start_soon(read, reader, files.plain, 1000, ITEM)
            for _ in range(5):
                await anyio.sleep(0.3)
                assert await files.call(echo) == ITEM
            tasks.cancel_scope.cancel()

    run(program, "node")


def test_streams_fail_if_their_waiting_items_exceed_eight_queues() -> None:
    async def program(reader: Reader, files: Files) -> None:
        results = await outcomes(*(read(reader, files.plain, 1, ITEM) for _ in range(60)))
        errors = [each for each in results if not isinstance(each, list)]
        assert 0 < len(errors) <= 60 - 8 * QUEUE // ITEM
        assert set(errors) == {ReplyNotSentError}

    run(program)


def test_buffered_streams_slow_down_on_a_congested_connection() -> None:
    """L29: their windows together are larger than the room for waiting items."""

    async def program(reader: Reader, files: Files) -> None:
        results = await outcomes(*(read(reader, files.buffered, 8, 10_000) for _ in range(60)))
        assert all(isinstance(each, list) and len(each) == 8 for each in results)

    run(program)
