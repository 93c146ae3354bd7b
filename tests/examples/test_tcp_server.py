"""The chat server of `examples/guides/tcp_server.py`, over real sockets. Rooms and connections run on different nodes."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest
from anyio.abc import SocketAttribute

from casty_trio import Behaviors, ClusteredActorSystem
from casty_trio.events import ActorStopped
from examples.guides.tcp_server import Lines, room, serve

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

HOST = "127.0.0.1"
JOINED_AGAIN = "* joined again; you may have missed lines"


@asynccontextmanager
async def front_node() -> AsyncGenerator[tuple[ClusteredActorSystem, int]]:
    """Provide a node that hosts no rooms, and its port for players."""
    async with ClusteredActorSystem("chat") as system:
        system.spawn(Behaviors.sharded(room, proxy=True), "room")
        async with await anyio.create_tcp_listener(local_host=HOST) as listener, anyio.create_task_group() as tasks:
            tasks.start_soon(listener.serve, partial(serve, system))
            with anyio.fail_after(30):
                yield system, listener.extra(SocketAttribute.local_port)
            tasks.cancel_scope.cancel()


@asynccontextmanager
async def room_node(front: ClusteredActorSystem) -> AsyncGenerator[ClusteredActorSystem]:
    assert front.address.port is not None
    async with ClusteredActorSystem("chat", seed_nodes=[(HOST, front.address.port)]) as system:
        system.spawn(Behaviors.sharded(room), "room")
        await system.wait_for(2)
        yield system


@asynccontextmanager
async def player(port: int) -> AsyncGenerator[Lines]:
    async with await anyio.connect_tcp(HOST, port) as stream:
        lines = Lines(stream)
        await lines.write("kitchen")
        assert await lines.read() == "* joined"
        yield lines


async def test_players_join_again_after_each_failure_of_their_room() -> None:
    async with front_node() as (front, port), room_node(front), player(port) as ann, player(port) as bob:
        for _ in range(5):  # more failures than the strategy restarts
            await ann.write("crash")
            assert [await ann.read(), await bob.read()] == [JOINED_AGAIN] * 2
            await ann.write("hello")
            assert [await ann.read(), await bob.read()] == ["hello"] * 2


async def test_players_join_again_after_their_room_has_moved() -> None:
    async with (
        front_node() as (front, port),
        room_node(front) as old,
        player(port) as ann,
        player(port) as bob,
        room_node(front),
    ):
        await old.leave()
        assert [await ann.read(), await bob.read()] == [JOINED_AGAIN] * 2
        await ann.write("hello")
        assert [await ann.read(), await bob.read()] == ["hello"] * 2


async def test_actor_of_a_closed_connection_stops() -> None:
    async with front_node() as (front, port), room_node(front), front.events(ActorStopped) as stops:
        async with player(port):
            pass
        assert isinstance(await anext(stops), ActorStopped)


async def test_invalid_line_closes_only_its_connection() -> None:
    async with front_node() as (front, port), room_node(front), player(port) as ann:
        async with await anyio.connect_tcp(HOST, port) as stream:
            await stream.send(b"\xff\n")
            with pytest.raises(anyio.EndOfStream):
                await stream.receive()
        await ann.write("hello")
        assert await ann.read() == "hello"
