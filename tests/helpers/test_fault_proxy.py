"""`FaultProxy`, which causes faults on real sockets: resets, and connections on which nothing arrives."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest
import trio
import trio.testing
from anyio.abc import ByteStream, SocketAttribute

from casty_trio._base.env import RealEnv
from tests.helpers.fault_proxy import LINGER, FaultProxy, Towards, fault_proxy
from tests.testing.real_and_simulated import accept_one


async def echo(stream: ByteStream) -> None:
    """Sends back all received bytes."""
    async with stream:
        try:
            async for data in stream:
                await stream.send(data)
            await stream.send_eof()
        except anyio.BrokenResourceError, anyio.ClosedResourceError:
            pass


@asynccontextmanager
async def proxied() -> AsyncIterator[FaultProxy]:
    """A proxy in front of an echo server."""
    env = RealEnv()
    async with await env.listen("127.0.0.1", 0) as listener, trio.open_nursery() as nursery:
        nursery.start_soon(listener.serve, echo)
        with trio.fail_after(20):
            async with fault_proxy("127.0.0.1", env.local_port(listener)) as proxy:
                yield proxy
        nursery.cancel_scope.cancel()


async def connect(proxy: FaultProxy) -> ByteStream:
    return await RealEnv().connect("127.0.0.1", proxy.port)


async def receive_exactly(stream: ByteStream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += await stream.receive(size - len(data))
    return data


async def test_proxy_forwards_bytes_and_the_end_of_a_stream() -> None:
    async with proxied() as proxy, await connect(proxy) as stream:
        await stream.send(b"hello")
        assert await receive_exactly(stream, 5) == b"hello"
        assert (proxy.open_connections, proxy.connections, proxy.resets) == (1, 1, 0)
        await stream.send_eof()
        with pytest.raises(anyio.EndOfStream):
            await stream.receive()


@pytest.mark.parametrize("after", [1, 7, 70_000])
async def test_reset_after_breaks_connections_after_some_bytes(after: int) -> None:
    """Both ends get an error. The next connection works."""
    async with proxied() as proxy:
        proxy.reset_after(after)
        async with await connect(proxy) as stream:
            with pytest.raises(anyio.BrokenResourceError):  # noqa: PT012 - either call may raise
                await stream.send(bytes(200_000))
                while True:
                    await stream.receive()
        async with await connect(proxy) as stream:
            await stream.send(b"x")
            assert await stream.receive() == b"x"
            proxy.reset()
            with pytest.raises(anyio.BrokenResourceError):
                await stream.receive()
        assert proxy.resets >= 2


async def test_held_bytes_pass_after_heal() -> None:
    """This includes new connections."""
    async with proxied() as proxy, await connect(proxy) as stream:
        proxy.hold()
        async with await connect(proxy) as late:
            for each in (stream, late):
                await each.send(b"x")
                with trio.move_on_after(0.1) as scope:
                    await each.receive()
                assert scope.cancelled_caught
            proxy.heal()
            for each in (stream, late):
                assert await each.receive() == b"x"


@asynccontextmanager
async def connected_pair() -> AsyncIterator[tuple[FaultProxy, dict[Towards, ByteStream]]]:
    """A proxy that waits for bytes, and both ends of a connection through it."""
    env = RealEnv()
    async with (
        await env.listen("127.0.0.1", 0) as listener,
        fault_proxy("127.0.0.1", env.local_port(listener)) as proxy,
        await connect(proxy) as source,
        await accept_one(listener) as target,
    ):
        await trio.testing.wait_all_tasks_blocked()
        yield proxy, {"source": source, "target": target}


async def assert_receives_nothing(stream: ByteStream) -> None:
    with trio.move_on_after(0.1) as scope:
        await stream.receive()
    assert scope.cancelled_caught


@pytest.mark.parametrize("towards", ["target", "source"])
async def test_held_end_of_a_stream_passes_after_heal(towards: Towards) -> None:
    async with connected_pair() as (proxy, ends):
        receiver = ends.pop(towards)
        [sender] = ends.values()
        proxy.hold()
        await sender.send_eof()
        await assert_receives_nothing(receiver)
        proxy.heal()
        with pytest.raises(anyio.EndOfStream):
            await receiver.receive()


@pytest.mark.parametrize("towards", ["target", "source"])
async def test_held_reset_passes_after_heal(towards: Towards) -> None:
    """Bytes that the other end sends meanwhile do not reveal the reset."""
    async with connected_pair() as (proxy, ends):
        receiver = ends.pop(towards)
        [sender] = ends.values()
        proxy.hold()
        sender.extra(SocketAttribute.raw_socket).setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER)
        await sender.aclose()
        await receiver.send(b"x")
        await assert_receives_nothing(receiver)
        proxy.heal()
        with pytest.raises(anyio.BrokenResourceError):
            await receiver.receive()
        assert proxy.resets == 1


async def test_held_refusal_of_the_target_passes_after_heal() -> None:
    async with fault_proxy("127.0.0.1", 1) as proxy:
        proxy.hold()
        async with await connect(proxy) as stream:
            await assert_receives_nothing(stream)
            proxy.heal()
            with pytest.raises((anyio.EndOfStream, anyio.BrokenResourceError)):
                await stream.receive()


async def test_leave_unread_blocks_only_existing_connections() -> None:
    async with proxied() as proxy, await connect(proxy) as old:
        await old.send(b"x")
        assert await old.receive() == b"x"
        proxy.leave_unread()
        with trio.move_on_after(0.2) as scope:
            await old.send(bytes(100_000_000))
        assert scope.cancelled_caught
        async with await connect(proxy) as new:
            await new.send(b"y")
            assert await new.receive() == b"y"
