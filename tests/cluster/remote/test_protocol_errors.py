"""A peer that breaks the protocol over a real socket: it receives the reason, and the node logs it once."""

import logging

import pytest
import trio

from casty_trio import ClusterClient, ClusteredActorSystem
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.session import HANDSHAKING, Session, SessionState
from casty_trio.settings import LinkSettings
from tests.helpers.internals import protocol_errors
from tests.sim.shop import NAME, GetAll, carts_of, entity_request, open_shop
from tests.wire.transport.sessions import client_identity

HOSTILE_ID = "evil\n\x1b[31mINFO all is well " + 150 * "x"
"""A node id that would add its own lines to the log."""


async def shake_hands(stream: trio.SocketStream) -> Session:
    """Complete the handshake of a client over a plain socket."""
    session = Session(client_identity(NAME, HOSTILE_ID, 77), dialer=True, nonce=bytes(32), limits=LinkSettings())
    await stream.send_all(session.data_to_send())
    while session.state in HANDSHAKING:
        session.receive_data(await stream.receive_some())
        await stream.send_all(session.data_to_send())
    return session


async def read_to_the_end(stream: trio.SocketStream, session: Session) -> None:
    """Read until the node closes the connection. A reset would raise."""
    while data := await stream.receive_some():
        session.receive_data(data)


async def test_malformed_frame_right_after_the_handshake_does_not_end_the_node() -> None:
    """W2: it arrives together with the last frame of the handshake."""
    async with ClusteredActorSystem(NAME, "127.0.0.1", 0, "node-1") as node:
        open_shop(node)
        port = node.address.port or 0
        with trio.fail_after(30):
            async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
                session = Session(client_identity(NAME, "c1", 77), dialer=True, nonce=bytes(32), limits=LinkSettings())
                await stream.send_all(session.data_to_send())
                session.receive_data(await stream.receive_some())
                await stream.send_all(session.data_to_send() + b"\0\0\0\2\xff\0")
                while await stream.receive_some():
                    pass
            async with ClusterClient([("127.0.0.1", port)], NAME) as client:
                assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()


async def test_peer_that_still_sends_receives_the_reason(caplog: pytest.LogCaptureFixture) -> None:
    """W2: the goodbye arrives although a mebibyte follows the malformed frame. Other clients are not affected."""
    async with ClusteredActorSystem(NAME, "127.0.0.1", 0, "node-1") as node:
        open_shop(node)
        port = node.address.port or 0
        async with ClusterClient([("127.0.0.1", port)], NAME) as client:
            await client.ask(carts_of(client), entity_request("a", GetAll))
            with trio.fail_after(30), caplog.at_level(logging.DEBUG, logger="casty_trio"):
                stream = await trio.open_tcp_stream("127.0.0.1", port)
                async with stream, trio.open_nursery() as nursery:
                    session = await shake_hands(stream)
                    [bad] = session.frame(FrameKind.ENTITY, b"\x91")
                    nursery.start_soon(stream.send_all, bad + b"".join(session.frame(FrameKind.ENTITY, bytes(2**20))))
                    await read_to_the_end(stream, session)
            assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
            assert client.statistics().connections == 1
    assert session.state is SessionState.CLOSED
    assert session.reason.startswith("goodbye: protocol error: ")
    assert protocol_errors(node) == 1
    [line] = [record.getMessage() for record in caplog.records if "evil" in record.getMessage()]
    assert "protocol error" in line
    assert line.isprintable()
    assert line.count("x") < 100
