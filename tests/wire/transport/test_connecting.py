"""Connector: one deadline for the connection and the handshake (W3)."""

import math
import socket

import pytest
import trio
from anyio.abc import ByteStream, SocketAttribute
from trio.testing import MockClock

from casty_trio._base.env import RealEnv
from casty_trio._base.errors import HandshakeTimeoutError
from casty_trio._base.operating_system.sockets import UNSENT_OPTION
from casty_trio._wire.transport.connector import Connector
from casty_trio._wire.transport.link import Link, open_link
from casty_trio._wire.transport.session import Session
from casty_trio.errors import HandshakeError
from tests.wire.transport.sessions import ALICE, LIMITS, acceptor, dialer
from tests.wire.transport.streams import pipes


class SlowEnv(RealEnv):
    """Returns one end of a pipe, after a delay."""

    def __init__(self, stream: ByteStream, seconds: float = 0.0) -> None:
        super().__init__()
        self.stream = stream
        self.seconds = seconds

    async def connect(self, host: str, port: int) -> ByteStream:
        await trio.sleep(self.seconds)
        return self.stream


async def dial(env: RealEnv) -> Link:
    return await Connector(None, None, ALICE.system, "node", env=env, limits=LIMITS).dial(ALICE, "node-2", 25520)


async def test_connector_returns_a_ready_link(autojump_clock: MockClock) -> None:
    here, there = pipes()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(open_link, there, acceptor())
        link = await dial(SlowEnv(here, 4.0))
    assert link.peer_name == acceptor().identity.node_id


@pytest.mark.skipif(UNSENT_OPTION is None, reason="the platform has no such limit")
async def test_kernel_holds_few_unsent_bytes_at_both_ends() -> None:
    """Control frames overtake only bytes that the kernel has not taken."""
    limits = list[int]()

    async def note_limit(stream: ByteStream, session: Session) -> None:
        link = await open_link(stream, session)
        limits.append(stream.extra(SocketAttribute.raw_socket).getsockopt(socket.IPPROTO_TCP, UNSENT_OPTION or 0))
        link.close("done")
        await link.run(lambda kind, body: None)

    env = RealEnv()
    async with await env.listen("127.0.0.1", 0) as listener, trio.open_nursery() as nursery:
        nursery.start_soon(listener.serve, lambda stream: note_limit(stream, acceptor()))
        await note_limit(await env.connect("127.0.0.1", env.local_port(listener)), dialer())
        nursery.cancel_scope.cancel()
    assert [0 < limit <= 256 * 1024 for limit in limits] == [True, True]  # -1 means no limit


@pytest.mark.parametrize("seconds", [0.0, 3.0, math.inf])
async def test_connection_and_handshake_share_one_deadline(seconds: float, autojump_clock: MockClock) -> None:
    """W3: the handshake has only the time that is left after the connection."""
    here, _ = pipes()
    started = trio.current_time()
    with pytest.raises(HandshakeTimeoutError, match="node-2:25520 did not reply within 5 s"):
        await dial(SlowEnv(here, seconds))
    assert trio.current_time() - started == pytest.approx(LIMITS.handshake_timeout)
    assert here.closed == (seconds < LIMITS.handshake_timeout)


async def test_refusal_just_before_the_deadline_is_reported(autojump_clock: MockClock) -> None:
    """W3: although the peer does not read the refusal in time."""
    here, there = pipes()

    async def send_garbage() -> None:
        await trio.sleep(4.9)
        here.hold()
        await there.send(b"\0\0\0\x01\x63")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send_garbage)
        with pytest.raises(HandshakeError) as caught:
            await dial(SlowEnv(here, 3.0))
    assert caught.value.code == "protocol"
    assert trio.current_time() == pytest.approx(LIMITS.handshake_timeout)


async def test_connection_to_an_invalid_host_is_an_os_error() -> None:
    """anyio raises a `ValueError` for it, in an exception group."""
    with pytest.raises(OSError, match="the look-up of"):
        await RealEnv().connect("::1%\0", 1)


async def test_look_up_without_a_free_thread_is_an_os_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """So the node tries again later."""

    def fail(*arguments: object, **keywords: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    with pytest.raises(OSError, match="the look-up of 'node-2' failed: can't start new thread"):
        await dial(RealEnv())
    with pytest.raises(OSError, match="the look-up of 'node-2' failed: can't start new thread"):
        await RealEnv().resolve("node-2")
