"""The TCP streams of `RealEnv`, with real sockets on each event loop."""

import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import anyio
import pytest
from anyio.abc import ByteStream, SocketAttribute

from casty_trio._base.env import RealEnv
from casty_trio._cli.node.event_loops import LOOPS
from casty_trio._wire.transport.connector import describe_dial_error
from tests.helpers.fault_proxy import LINGER

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("loop_name", LOOPS)]

HOST = "127.0.0.1"


@asynccontextmanager
async def dialled() -> AsyncIterator[tuple[ByteStream, socket.socket]]:
    """A stream, and the socket at its other end."""
    with socket.create_server((HOST, 0)) as server:
        async with await RealEnv().connect(*server.getsockname()) as stream:
            with server.accept()[0] as peer:
                yield stream, peer


@asynccontextmanager
async def accepted() -> AsyncIterator[tuple[ByteStream, socket.socket]]:
    env = RealEnv()
    async with await env.listen(HOST, 0) as listener:
        with socket.create_connection((HOST, env.local_port(listener))) as peer:
            async with await listener.listeners[0].accept() as stream:
                yield stream, peer


both_ends = pytest.mark.parametrize("connection", [dialled, accepted])


@both_ends
async def test_stream_knows_both_addresses_and_does_not_delay_small_writes(connection) -> None:
    async with connection() as (stream, peer):
        assert stream.extra(SocketAttribute.local_address) == peer.getpeername()
        assert stream.extra(SocketAttribute.remote_address) == peer.getsockname()
        assert stream.extra(SocketAttribute.raw_socket).getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


async def test_bytes_before_the_end_arrive_in_the_requested_sizes() -> None:
    async with dialled() as (stream, peer):
        peer.send(b"abcde")
        peer.shutdown(socket.SHUT_WR)
        assert [await stream.receive(3), await stream.receive(3)] == [b"abc", b"de"]
        with pytest.raises(anyio.EndOfStream):
            await stream.receive()


async def test_stream_still_sends_after_the_end_of_its_input() -> None:
    async with dialled() as (stream, peer):
        peer.shutdown(socket.SHUT_WR)
        with pytest.raises(anyio.EndOfStream):
            await stream.receive()
        await stream.send(b"goodbye")
        await stream.aclose()
        assert [peer.recv(100), peer.recv(100)] == [b"goodbye", b""]


@both_ends
async def test_peer_has_to_wait_until_its_bytes_are_received(connection) -> None:
    async with connection() as (stream, peer):
        peer.setblocking(False)
        sent = 0
        for _ in range(1000):
            await anyio.lowlevel.checkpoint()
            with suppress(BlockingIOError):
                sent += peer.send(bytes(65536))
        assert sent < 20_000_000

        peer.shutdown(socket.SHUT_WR)
        assert sum([len(data) async for data in stream]) == sent


@pytest.mark.parametrize("size", [1000, 1_000_000])
async def test_sends_that_wait_for_room_arrive_whole_and_in_order(size: int) -> None:
    pieces = [bytes([number % 256]) * size for number in range(3_000_000 // size)]

    async def send() -> None:
        for piece in pieces:
            await sender.send(piece)
        await sender.send_eof()

    env = RealEnv()
    async with await env.listen(HOST, 0) as listener, await env.connect(HOST, env.local_port(listener)) as sender:
        sender.extra(SocketAttribute.raw_socket).setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 100_000)
        async with await listener.listeners[0].accept() as receiver, anyio.create_task_group() as tasks:
            tasks.start_soon(send)
            is_same = b"".join([data async for data in receiver]) == b"".join(pieces)
    assert is_same


async def test_cancelled_calls_neither_send_nor_lose_bytes() -> None:
    async with dialled() as (stream, peer):
        peer.send(b"ab")
        assert await stream.receive(1) == b"a"
        for call in (stream.receive, lambda: stream.send(b"cancelled")):
            with anyio.CancelScope() as scope:
                scope.cancel()
                await call()
            assert scope.cancelled_caught

        await stream.send(b"sent")
        assert (await stream.receive(), peer.recv(100)) == (b"b", b"sent")


async def test_steady_input_does_not_put_off_a_cancellation() -> None:
    """On uvloop, new bytes wake the reader before anyio finds it waiting."""
    async with dialled() as (stream, peer):
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        with anyio.CancelScope() as scope:
            scope.cancel()
            for _ in range(10):
                peer.send(b"x")
                await stream.receive()
        assert scope.cancelled_caught


@asynccontextmanager
async def waiting_calls(stream: ByteStream, *errors: type[Exception]) -> AsyncIterator[None]:
    """During the block, a receive and a send wait. Both have to end with one of the errors."""

    async def fill() -> None:
        for _ in range(10_000):
            await stream.send(bytes(10_000))

    async def expect_error(call) -> None:
        with pytest.raises(errors):
            await call()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(expect_error, fill)
        tasks.start_soon(expect_error, stream.receive)
        for _ in range(1000):
            await anyio.lowlevel.checkpoint()
        yield


async def test_reset_ends_a_receive_and_a_send_that_wait() -> None:
    # The kernel reports the reset only once. If the send gets it, the receive finds the end.
    async with dialled() as (stream, peer), waiting_calls(stream, anyio.BrokenResourceError, anyio.EndOfStream):
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER)
        peer.close()


async def test_close_ends_a_receive_and_a_send_that_wait() -> None:
    async with dialled() as (stream, _), waiting_calls(stream, anyio.ClosedResourceError):
        await stream.aclose()


async def test_second_reader_or_writer_is_refused() -> None:
    async with dialled() as (stream, _), waiting_calls(stream, anyio.ClosedResourceError):
        for call in (stream.receive, lambda: stream.send(b"x")):
            with pytest.raises(anyio.BusyResourceError):
                await call()
        await stream.aclose()


@pytest.mark.skipif(sys.platform != "linux", reason="Linux ignores connections while the backlog of a listener is full")
async def test_second_address_is_tried_while_the_first_does_not_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    async def look_up(*arguments: object, **keywords: object) -> list[object]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, 0)) for address in ("127.0.0.2", HOST)]

    monkeypatch.setattr(anyio, "getaddrinfo", look_up)
    monkeypatch.setattr("anyio._core._sockets.getaddrinfo", look_up)  # for `anyio.connect_tcp`
    with socket.create_server((HOST, 0)) as server:
        port = server.getsockname()[1]
        with socket.create_server(("127.0.0.2", port), backlog=0) as full, socket.create_connection(full.getsockname()):
            async with await RealEnv().connect("localhost", port) as stream:
                assert stream.extra(SocketAttribute.remote_address) == (HOST, port)


async def test_refused_connection_is_reported() -> None:
    with socket.socket() as unused:
        unused.bind((HOST, 0))
        with pytest.raises(OSError, match="All connection attempts failed") as caught:
            await RealEnv().connect(*unused.getsockname())
    assert describe_dial_error(caught.value) == "Connection refused"
