"""A hostile peer in its own process, with plain sockets, for `test_attacks`: `attacker.py ATTACK PORT`."""

import random
import resource
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress

import msgspec

from casty_trio._wire.serialization.refs import pack_reply
from casty_trio._wire.transport.frames import FrameKind, pack_header
from casty_trio._wire.transport.session import Session, SessionState
from casty_trio.settings import LinkSettings
from tests.sim.shop import NAME
from tests.wire.transport.sessions import client_identity

SECONDS = 6.0
"""Duration of the slow attacks. It exceeds the handshake time-out."""

pack = msgspec.msgpack.encode


def dial(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=30)


def connect(port: int, node_id: str) -> socket.socket:
    """Open a connection and complete the handshake."""
    session = Session(client_identity(NAME, node_id, 4_711), dialer=True, nonce=bytes(32), limits=LinkSettings())
    connection = dial(port)
    connection.sendall(session.data_to_send())
    while session.state is not SessionState.READY:
        session.receive_data(connection.recv(4096))
        connection.sendall(session.data_to_send())
    return connection


def send(connection: socket.socket, data: bytes, times: int = 1) -> None:
    """Send the data and read until the node closes the connection, or stop when it is lost."""
    with suppress(OSError):
        for _ in range(times):
            connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        while connection.recv(65536):
            pass
    connection.close()


def frame(kind: int, body: bytes) -> bytes:
    return pack_header(len(body) + 1, kind) + body


def entity(name: str, body: object, ask: int = 0) -> bytes:
    return frame(FrameKind.ENTITY, pack((ask, None, "cart", 10, "victim", name, body)))


def garbage(port: int) -> None:
    """Send 10 MB of random bytes, before and after the handshake."""
    rng = random.Random(1)
    for _ in range(3):
        send(dial(port), rng.randbytes(10_000_000))
        send(connect(port, "garbage"), rng.randbytes(10_000_000))


def oversized_frames(port: int) -> None:
    """Send headers that declare frames of 4 GiB, before and after the handshake."""
    for _ in range(100):
        send(dial(port), pack_header(2**32 - 1, FrameKind.HELLO) + bytes(1000))
        send(connect(port, "oversized_frames"), pack_header(2**32 - 1, FrameKind.ENTITY) + bytes(1000))


def slow_handshakes(port: int) -> None:
    """Send one byte of a handshake per second, on many connections."""
    hello = Session(client_identity(NAME, "slow", 5), dialer=True, nonce=bytes(32), limits=LinkSettings()).data_to_send()
    connections = [dial(port) for _ in range(40)]
    for byte in hello[: int(SECONDS)]:
        for connection in connections:
            with suppress(OSError):
                connection.sendall(bytes([byte]))
        time.sleep(1)
    for connection in connections:
        connection.close()


def silent_connections(port: int) -> None:
    """Open a thousand connections and send nothing."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    connections = [dial(port) for _ in range(1_000)]
    time.sleep(SECONDS)
    for connection in connections:
        connection.close()


def tiny_frames(port: int) -> None:
    """Send a million frames of a few bytes each, of several kinds."""
    for kind, body in (
        (FrameKind.PING, b""),
        (FrameKind.SUBSCRIBE, b""),
        (FrameKind.CANCEL, pack((1,))),
        (FrameKind.ENTITY, pack((0, None, "x", 1, "", "", 0))),
    ):
        send(connect(port, f"tiny_frames-{kind}"), frame(kind, body) * 1_000, 250)
    connection = connect(port, "tiny_frames-many-cancels")
    send(connection, b"".join(frame(FrameKind.CANCEL, pack((number,))) for number in range(1, 250_000)))


def deep_nesting(port: int) -> None:
    """Send deeply nested values, before and after the handshake."""
    bomb = b"\x91" * 60_000 + b"\xc0"
    for _ in range(50):
        send(dial(port), frame(FrameKind.HELLO, b"\x91" * 4_000))
        send(connect(port, "deep_nesting"), frame(FrameKind.ENTITY, bomb))
    body = msgspec.Raw(bomb)
    for name in ("tests.sim.shop:Put", "tests.sim.shop:GetAll", "tests.sim.shop:Fill", "nobody:Knows"):
        send(connect(port, "deep_nesting"), entity(name, body), 200)


def unknown_types(port: int) -> None:
    """Send messages of types that are not registered."""
    send(connect(port, "unknown_types"), entity("os:system", "rm -rf /") * 100, 1_000)


def too_many_asks(port: int) -> None:
    """Open more asks than one client may have, and read no replies meanwhile."""
    connection = connect(port, "too_many_asks")
    for start in range(1, 100_001, 100):
        replies = [msgspec.msgpack.Ext(*pack_reply(ask)) for ask in range(start, start + 100)]
        frames = [entity("tests.sim.shop:Ignore", {"reply_to": reply}, start + n) for n, reply in enumerate(replies)]
        with suppress(OSError):
            connection.sendall(b"".join(frames))
    connection.close()


ATTACKS: dict[str, Callable[[int], None]] = {
    attack.__name__: attack
    for attack in (
        garbage,
        oversized_frames,
        slow_handshakes,
        silent_connections,
        tiny_frames,
        deep_nesting,
        unknown_types,
        too_many_asks,
    )
}

if __name__ == "__main__":
    ATTACKS[sys.argv[1]](int(sys.argv[2]))
