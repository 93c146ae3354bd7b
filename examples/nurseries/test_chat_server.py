"""Tests of the chat server over real sockets. Rooms and connections run on different nodes."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from casty_trio import Behaviors, ClusteredActorSystem
from casty_trio.events import ActorStopped
from casty_trio.testing import ActorFailures
from examples.nurseries.chat_server import HOST, MAX_LINE_BYTES, SUPERVISED_ROOM, Lines, start_server

pytestmark = pytest.mark.trio

JOINED_AGAIN = "* joined again; you may have missed lines"


@pytest.fixture
async def front(actor_failures: ActorFailures) -> AsyncIterator[ClusteredActorSystem]:
    """A node that hosts no rooms. Because of `actor_failures`, the test fails if an actor fails."""
    async with ClusteredActorSystem("chat") as node:
        node.spawn(Behaviors.sharded(SUPERVISED_ROOM, proxy=True))
        yield node


async def host_rooms(front: ClusteredActorSystem, *, task_status: trio.TaskStatus[ClusteredActorSystem]) -> None:
    async with ClusteredActorSystem("chat", seed_nodes=[front.address]) as node:
        node.spawn(Behaviors.sharded(SUPERVISED_ROOM))
        await node.wait_for(2)
        task_status.started(node)
        await trio.sleep_forever()


@pytest.fixture
async def host(nursery: trio.Nursery, front: ClusteredActorSystem) -> ClusteredActorSystem:
    node: ClusteredActorSystem = await nursery.start(host_rooms, front)
    return node


@pytest.fixture
async def port(nursery: trio.Nursery, front: ClusteredActorSystem, host: ClusteredActorSystem) -> int:
    return await start_server(nursery, front)


@asynccontextmanager
async def player(port: int) -> AsyncGenerator[Lines]:
    with trio.fail_after(30):
        async with await trio.open_tcp_stream(HOST, port) as stream:
            lines = Lines(stream)
            await lines.write("kitchen")
            assert await lines.read() == "* joined"
            yield lines
            await stream.send_eof()
            assert await stream.receive_some() == b""  # the actor of the connection has ended


async def test_players_join_again_after_failures(port: int, actor_failures: ActorFailures) -> None:
    actor_failures.allow(RuntimeError)
    async with player(port) as ann, player(port) as bob:
        for _ in range(5):  # more failures than the strategy restarts
            await ann.write("crash")
            assert [await ann.read(), await bob.read()] == [JOINED_AGAIN] * 2
            await ann.write("hello")
            assert [await ann.read(), await bob.read()] == ["hello"] * 2


async def test_players_join_again_after_their_room_has_moved(
    nursery: trio.Nursery, host: ClusteredActorSystem, front: ClusteredActorSystem, port: int
) -> None:
    async with player(port) as ann, player(port) as bob:
        await nursery.start(host_rooms, front)
        await host.leave()
        assert [await ann.read(), await bob.read()] == [JOINED_AGAIN] * 2
        await ann.write("hello")
        assert [await ann.read(), await bob.read()] == ["hello"] * 2


async def test_actor_of_a_closed_connection_stops(front: ClusteredActorSystem, port: int) -> None:
    async with front.events(ActorStopped) as stops:
        async with player(port):
            pass
        assert isinstance(await anext(stops), ActorStopped)


@pytest.mark.parametrize("data", [b"\xff\n", b"x" * MAX_LINE_BYTES], ids=["not UTF-8", "too long"])
async def test_invalid_line_closes_only_its_connection(port: int, actor_failures: ActorFailures, data: bytes) -> None:
    actor_failures.allow(ValueError)
    async with player(port) as ann:
        async with await trio.open_tcp_stream(HOST, port) as stream:
            await stream.send_all(data)
            assert await stream.receive_some() == b""
        await ann.write("hello")
        assert await ann.read() == "hello"
