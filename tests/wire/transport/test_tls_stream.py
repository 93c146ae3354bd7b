"""TLS stream: data in pieces of any size, and the end of the stream."""

import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import anyio
import pytest
import sniffio
import trio
from anyio.abc import SocketAttribute
from hypothesis import given, strategies as st

from casty_trio._base.env import RealEnv
from casty_trio._base.errors import HandshakeTimeoutError
from casty_trio._wire.tls import TlsStream
from casty_trio._wire.transport.link import open_link
from casty_trio.errors import HandshakeError
from casty_trio.tls import Config
from tests.wire.transport.authority import Authority
from tests.wire.transport.sessions import acceptor, dialer
from tests.wire.transport.streams import Pipe, pipes

ENV = RealEnv()
T = TypeVar("T")


class InlineFileEnv(RealEnv):
    """Reads files without a thread, because a clock that jumps would not wait for one."""

    async def run_sync(self, function: Callable[[], T]) -> T:
        await trio.lowlevel.checkpoint()
        return function()


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Config:
    return Authority(tmp_path_factory.mktemp("certificates")).config()


async def tls_streams(config: Config) -> tuple[TlsStream, TlsStream, Pipe]:
    """Both ends after the TLS handshake, and the pipe below the first one."""
    one, other = pipes()
    ends: dict[bool, TlsStream] = {}

    async def secure(pipe: Pipe, dialer: bool) -> None:
        stream, uris = await config.secure(pipe, dialer=dialer, env=ENV)
        assert isinstance(stream, TlsStream)
        assert uris == ("casty://shop/node",)
        ends[dialer] = stream

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(secure, one, True)
        tasks.start_soon(secure, other, False)
    return ends[True], ends[False], one


@asynccontextmanager
async def pair(config: Config) -> AsyncIterator[tuple[TlsStream, TlsStream, Pipe]]:
    one, other, pipe = await tls_streams(config)
    async with one, other:
        yield one, other, pipe


@pytest.mark.anyio
async def test_large_data_is_sent_in_both_directions_concurrently(config: Config, anyio_backend_name: str) -> None:
    assert sniffio.current_async_library() == anyio_backend_name
    received = {True: bytearray(), False: bytearray()}

    async def receive(stream: TlsStream, is_dialer: bool, size: int) -> None:
        while len(received[is_dialer]) < size:
            received[is_dialer] += await stream.receive(10_000)

    data = bytes(range(256)) * 8_000
    async with pair(config) as (one, other, _), anyio.create_task_group() as tasks:
        for stream, is_dialer in ((one, True), (other, False)):
            tasks.start_soon(receive, stream, is_dialer, len(data))
            tasks.start_soon(stream.send, data)
    assert received == {True: data, False: data}


@given(st.lists(st.binary(max_size=50_000), max_size=5), st.integers(1, 70_000))
def test_data_arrives_unchanged_in_pieces_of_any_size(config: Config, pieces: list[bytes], most: int) -> None:
    async def send_and_receive() -> None:
        async with pair(config) as (one, other, _):
            for piece in pieces:
                await one.send(piece)
            received = b""
            while len(received) < sum(map(len, pieces)):
                part = await other.receive(most)
                assert 0 < len(part) <= most
                received += part
            assert received == b"".join(pieces)

    trio.run(send_and_receive)


@pytest.mark.anyio
async def test_stream_ends_without_a_closing_alert(config: Config, anyio_backend_name: str) -> None:
    assert sniffio.current_async_library() == anyio_backend_name
    async with pair(config) as (one, other, _):
        await one.send(b"last")
        await one.aclose()
        assert await other.receive() == b"last"
        for _ in range(2):
            with pytest.raises(anyio.EndOfStream):
                await other.receive()
        with pytest.raises(anyio.BrokenResourceError):
            await other.send(b"nobody is there")


@pytest.mark.anyio
async def test_changed_bytes_break_the_stream_after_the_earlier_data(config: Config, anyio_backend_name: str) -> None:
    assert sniffio.current_async_library() == anyio_backend_name
    async with pair(config) as (one, other, pipe):
        await one.send(b"good")
        await pipe.send(b"\x17\x03\x03\x00\x20" + bytes(32))
        assert await other.receive() == b"good"
        for _ in range(2):
            with pytest.raises(anyio.BrokenResourceError, match="were changed on their way"):
                await other.receive()


@pytest.mark.anyio
async def test_close_does_not_wait_long_for_a_peer_that_reads_nothing(config: Config, anyio_backend_name: str) -> None:
    """Also while a send is blocked. The stream below is always closed."""
    assert sniffio.current_async_library() == anyio_backend_name

    async def send(stream: TlsStream) -> None:
        with pytest.raises(anyio.ClosedResourceError):
            await stream.send(b"stuck")

    for stuck in (False, True):
        one, other, pipe = await tls_streams(config)
        pipe.hold()
        async with anyio.create_task_group() as tasks:
            if stuck:
                tasks.start_soon(send, one)
                await anyio.wait_all_tasks_blocked()
            started = anyio.current_time()
            await one.aclose()
            assert anyio.current_time() - started < 0.5
        assert pipe.closed
        await one.aclose()
        await other.aclose()


async def test_silent_or_slow_peer_is_refused_at_the_handshake_deadline(
    config: Config, autojump_clock: trio.testing.MockClock
) -> None:
    """W3: TLS and the handshake after it share one deadline, on both sides."""

    async def send_slowly(pipe: Pipe, data: bytes) -> None:
        with suppress(anyio.BrokenResourceError):
            for byte in data:
                await pipe.send(bytes([byte]))
                await trio.sleep(0.5)

    hello = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(32)
    for dials, make in ((True, dialer), (False, acceptor)):
        for data in (b"", hello):
            here, there = pipes()
            started = trio.current_time()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send_slowly, there, data)
                with pytest.raises(HandshakeTimeoutError):
                    await open_link(here, make(), partial(config.secure, dialer=dials, env=InlineFileEnv()))
                nursery.cancel_scope.cancel()
            assert 5 <= trio.current_time() - started < 6
            assert here.closed


async def test_peer_without_tls_gets_a_tls_alert(config: Config) -> None:
    """The alert is "protocol version"."""
    here, there = pipes()
    await there.send(b"GET / HTTP/1.1\r\n\r\n")
    with pytest.raises(Exception, match="does not speak TLS"):
        await config.secure(here, dialer=False, env=ENV)
    assert await there.receive() == b"\x15\x03\x03\x00\x02\x02\x46"


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_tls_1_2_and_1_3_are_supported(tmp_path: Path, version: ssl.TLSVersion) -> None:
    config = Authority(tmp_path).config()
    config._loaded.client.maximum_version = version
    async with pair(config) as (one, other, _):
        assert one._tls.version() == version.name.replace("v1_", "v1.")
        await one.send(b"hello")
        assert await other.receive() == b"hello"


async def test_resumed_session_is_refused(tmp_path: Path) -> None:
    """W3: its certificate may have expired since the first handshake."""
    config = Authority(tmp_path).config()
    config._loaded.client.maximum_version = ssl.TLSVersion.TLSv1_2
    async with pair(config) as (first, _, _), anyio.create_task_group() as tasks:
        here, there = pipes()
        second = TlsStream(here, config._loaded.client, server_side=False)
        setattr(second._tls, "session", first._tls.session)  # noqa: B010 - the stubs lack this setter

        async def resume() -> None:
            with suppress(HandshakeError):  # a hostile peer would not check its own end
                await second.handshake()
            await second._flush()

        tasks.start_soon(resume)
        with pytest.raises(HandshakeError, match="has resumed a session"):
            await config.secure(there, dialer=False, env=ENV)


async def test_older_tls_versions_are_disabled(tmp_path: Path) -> None:
    config = Authority(tmp_path).config()
    for context in (config._loaded.client, config._loaded.server):
        assert context.minimum_version == ssl.TLSVersion.TLSv1_2
        assert context.verify_mode == ssl.CERT_REQUIRED
        assert not context.check_hostname


async def test_connection_closed_during_the_tls_handshake_is_reported(config: Config) -> None:
    for data in (b"", b"\x16\x03\x01"):
        here, there = pipes()
        await there.send(data)
        await there.aclose()
        with pytest.raises(HandshakeError) as caught:
            await config.secure(here, dialer=False, env=ENV)
        assert caught.value.code == "closed"


async def test_stream_has_the_attributes_of_its_socket(config: Config) -> None:
    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener:
        port = listener.extra(SocketAttribute.local_port)
        async with await anyio.connect_tcp("127.0.0.1", port) as socket:
            stream = TlsStream(socket, config._loaded.client, server_side=False)
            assert stream.extra(SocketAttribute.remote_port) == port


async def test_stream_cannot_end_in_one_direction_only(config: Config) -> None:
    """TLS before version 1.3 does not support it."""
    async with pair(config) as (one, _, _):
        with pytest.raises(NotImplementedError, match="close them"):
            await one.send_eof()
