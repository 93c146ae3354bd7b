"""Admission with TLS over real sockets: the peers connect, or both get an error code before the deadline (W3)."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import anyio
import msgspec
import pytest
import sniffio
from anyio.abc import ByteStream, SocketAttribute

from casty_trio._base.env import RealEnv
from casty_trio._wire.transport.authentication import SharedSecret
from casty_trio._wire.transport.frames import FrameKind, pack_header
from casty_trio._wire.transport.link import Secure, open_link
from casty_trio._wire.transport.session import Identity, Offer, Session
from casty_trio.errors import HandshakeError
from casty_trio.settings import LinkSettings
from casty_trio.tls import Config
from tests.wire.transport.authority import Authority
from tests.wire.transport.sessions import client_identity

ENV = RealEnv()
SECRET, OTHER = bytes(range(32)), bytes(range(32, 64))
LIMITS = LinkSettings(handshake_timeout=5.0)


class End(NamedTuple):
    """The credentials of one end, and the identity that it claims."""

    tls: Config | None
    role: str = "node"
    node_id: str = ""
    system: str = "shop"
    secret: bytes | None = None
    uid: int = 0


class Case(NamedTuple):
    """Two ends, and the error codes that they get. The codes are None if they connect."""

    name: str
    dialer: End
    acceptor: End
    codes: tuple[str, str] | None


def cases(folder: Path) -> Iterator[Case]:
    ca, other_ca = Authority(folder), Authority(folder, "other")
    node, client = ca.config("node"), ca.config("client")
    good = End(node)
    yield Case("valid node", good, good, None)
    yield Case("valid client", End(client, "client"), good, None)
    yield Case("valid, with names", End(ca.config("client", "web"), "client"), End(ca.config("node", "acceptor")), None)
    yield Case("valid, with a secret too", End(node, secret=SECRET), End(node, secret=SECRET), None)
    yield Case("no certificate, dials", End(ca.config_without_certificate()), good, ("tls", "tls"))
    yield Case("no certificate, accepts", good, End(ca.config_without_certificate()), ("tls", "tls"))
    yield Case("wrong authority, dials", End(other_ca.config_that_trusts(ca)), good, ("tls", "tls"))
    yield Case("wrong authority, accepts", good, End(other_ca.config_that_trusts(ca)), ("tls", "tls"))
    yield Case("two authorities", End(other_ca.config()), good, ("tls", "tls"))
    yield Case("expired, dials", End(ca.config(days=-1)), good, ("tls", "tls"))
    yield Case("expired, accepts", good, End(ca.config(days=-1)), ("tls", "tls"))
    yield Case("client as node, dials", End(client, "node"), good, ("certificate", "certificate"))
    yield Case("client as node, accepts", good, End(client, "node"), ("tls", "tls"))
    listening_client = ca.config("client", kind="node")  # may listen, as far as TLS is concerned
    yield Case("client as node, accepts after all", good, End(listening_client), ("certificate", "certificate"))
    yield Case("client accepts", good, End(listening_client, "client"), ("role", "role"))
    yield Case("node as client", End(node, "client"), good, ("certificate", "certificate"))
    bank = ca.config(system="bank")
    yield Case("certificate of another cluster, dials", End(bank), good, ("certificate", "certificate"))
    yield Case("certificate of another cluster, accepts", good, End(bank), ("certificate", "certificate"))
    yield Case("another cluster, dials", End(bank, system="bank"), good, ("system", "system"))
    yield Case("another node's certificate", End(ca.config("node", "node-2")), good, ("certificate", "certificate"))
    yield Case("wrong secret", End(node, secret=OTHER), End(node, secret=SECRET), ("authentication", "authentication"))
    yield Case("no secret", End(node), End(node, secret=SECRET), ("authentication", "authentication"))
    yield Case("connection to self", End(node, uid=7), End(node, uid=7), ("self", "self"))
    yield Case("no TLS, dials", End(None), good, ("tls", "tls"))
    yield Case("no TLS, accepts", good, End(None), ("tls", "tls"))


NAMES = [
    "valid node",
    "valid client",
    "valid, with names",
    "valid, with a secret too",
    "no certificate, dials",
    "no certificate, accepts",
    "wrong authority, dials",
    "wrong authority, accepts",
    "two authorities",
    "expired, dials",
    "expired, accepts",
    "client as node, dials",
    "client as node, accepts",
    "client as node, accepts after all",
    "client accepts",
    "node as client",
    "certificate of another cluster, dials",
    "certificate of another cluster, accepts",
    "another cluster, dials",
    "another node's certificate",
    "wrong secret",
    "no secret",
    "connection to self",
    "no TLS, dials",
    "no TLS, accepts",
]


@pytest.fixture(scope="module")
def matrix(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Case]:
    return {case.name: case for case in cases(tmp_path_factory.mktemp("certificates"))}


def test_names_match_the_cases(matrix: dict[str, Case]) -> None:
    assert list(matrix) == NAMES


def session_of(end: End, *, dials: bool, nonce: bytes = b"") -> Session:
    node_id = end.node_id or ("dialer" if dials else "acceptor")
    identity = Identity(end.system, end.role, node_id, end.uid or (1 if dials else 2))
    if end.role == "client":
        identity = client_identity(end.system, node_id)
    proves = None if end.secret is None else SharedSecret(end.secret)
    return Session(identity, dialer=dials, nonce=nonce or ENV.token(32), limits=LIMITS, authenticator=proves)


def secure_of(end: End, *, dials: bool) -> Secure | None:
    return None if end.tls is None else partial(end.tls.secure, dialer=dials, env=ENV)


async def outcome(stream: ByteStream, end: End, *, dials: bool) -> HandshakeError | Offer:
    """The error of one end, or the offer of its peer."""
    try:
        link = await open_link(stream, session_of(end, dials=dials), secure_of(end, dials=dials))
    except HandshakeError as error:
        return error
    link.close("that was all")
    await link.run(lambda kind, body: None)
    return link.peer


@asynccontextmanager
async def sockets() -> AsyncIterator[tuple[ByteStream, ByteStream]]:
    """Both ends of a real connection."""
    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener:
        tcp_listener: Any = listener.listeners[0]
        dialed = await anyio.connect_tcp("127.0.0.1", listener.extra(SocketAttribute.local_port))
        async with dialed, await tcp_listener.accept() as accepted:
            yield dialed, accepted


async def connect(dialer: End, acceptor: End) -> tuple[HandshakeError | Offer, HandshakeError | Offer]:
    """Connect two ends, and return the outcomes of dialer and acceptor."""
    outcomes: dict[bool, HandshakeError | Offer] = {}

    async def run(stream: ByteStream, end: End, dials: bool) -> None:
        outcomes[dials] = await outcome(stream, end, dials=dials)

    async with sockets() as (dialed, accepted):
        started = anyio.current_time()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(run, dialed, dialer, True)
            tasks.start_soon(run, accepted, acceptor, False)
        assert anyio.current_time() - started < LIMITS.handshake_timeout
    return outcomes[True], outcomes[False]


@pytest.mark.anyio
@pytest.mark.parametrize("name", NAMES)
async def test_credentials_decide_who_can_connect(matrix: dict[str, Case], name: str, anyio_backend_name: str) -> None:
    """W3: both sides get the error code."""
    assert sniffio.current_async_library() == anyio_backend_name
    case = matrix[name]
    outcomes = await connect(case.dialer, case.acceptor)
    if case.codes is None:
        assert [type(each) for each in outcomes] == [Offer, Offer]
    else:
        assert tuple(each.code if isinstance(each, HandshakeError) else each for each in outcomes) == case.codes, outcomes
        assert all(str(each).isprintable() and len(str(each)) < 400 for each in outcomes)


ERROR_MESSAGES = {
    "no certificate, dials": ("certificate required", "has shown no certificate"),
    "wrong authority, dials": (
        "tls: the peer does not trust the authority of this end's certificate: add it to the peer's ca file",
        "tls: the authority of the peer's certificate is not in the ca file of this end",
    ),
    "wrong authority, accepts": (
        "tls: the authority of the peer's certificate is not in the ca file of this end",
        "tls: the peer does not trust the authority of this end's certificate: add it to the peer's ca file",
    ),
    "expired, dials": ("this end's certificate has expired: renew it", "the peer's certificate is refused"),
    "expired, accepts": ("the peer's certificate is refused", "this end's certificate has expired: renew it"),
    "client as node, accepts": ("unsuitable certificate purpose", "alert"),
    "client as node, dials": ("is for casty://shop/client", "is for casty://shop/client"),
    "no TLS, dials": ("tls: the peer speaks TLS", "does not speak TLS"),
    "no TLS, accepts": ("does not speak TLS", "tls: the peer speaks TLS"),
}


@pytest.mark.anyio
@pytest.mark.parametrize("name", ERROR_MESSAGES)
async def test_errors_name_the_cause(matrix: dict[str, Case], name: str, anyio_backend_name: str) -> None:
    assert sniffio.current_async_library() == anyio_backend_name
    outcomes = await connect(matrix[name].dialer, matrix[name].acceptor)
    for each, text in zip(outcomes, ERROR_MESSAGES[name], strict=True):
        assert text in str(each)


@pytest.mark.anyio
async def test_error_names_an_unknown_authority_whose_certificate_the_peer_sends(
    tmp_path: Path, anyio_backend_name: str
) -> None:
    assert sniffio.current_async_library() == anyio_backend_name
    ca, other_ca = Authority(tmp_path), Authority(tmp_path, "other")
    outcomes = await connect(End(ca.config()), End(other_ca.config()))
    assert "the authority of the peer's certificate is not in the ca file of this end (self-signed" in str(outcomes[0])


# --- Frames that this implementation does not send -------------------------------------------------------


async def send_frames(end: End, acceptor: End, *frames: bytes) -> tuple[bytes, HandshakeError | Offer]:
    """Send raw frames after the TLS handshake. Returns the replies, and the outcome of the acceptor."""
    outcomes: list[HandshakeError | Offer] = []
    replies = b""
    async with sockets() as (dialed, accepted), anyio.create_task_group() as tasks:

        async def accept() -> None:
            outcomes.append(await outcome(accepted, acceptor, dials=False))

        tasks.start_soon(accept)
        assert end.tls is not None
        stream, _ = await end.tls.secure(dialed, dialer=True, env=ENV)
        for frame in frames:
            await stream.send(frame)
            replies += await stream.receive()
    return replies, outcomes[0]


@pytest.mark.anyio
async def test_other_version_is_refused(matrix: dict[str, Case], anyio_backend_name: str) -> None:
    assert sniffio.current_async_library() == anyio_backend_name
    good = matrix["valid node"].dialer
    body = msgspec.msgpack.encode([3, "laid out", "in another way"])
    replies, result = await send_frames(good, good, pack_header(len(body) + 1, FrameKind.HELLO) + body)
    assert isinstance(result, HandshakeError)
    assert result.code == "version"
    assert replies[4] == FrameKind.REFUSE
    assert b"version" in replies


@pytest.mark.anyio
@pytest.mark.parametrize("secret", [SECRET, None])
async def test_replayed_handshake_is_refused_if_there_is_a_secret(
    matrix: dict[str, Case], secret: bytes | None, anyio_backend_name: str
) -> None:
    """Without a secret, the dialer proves its identity with the certificate of the new connection."""
    assert sniffio.current_async_library() == anyio_backend_name
    end = matrix["valid node"].dialer._replace(secret=secret)
    one, other = session_of(end, dials=True), session_of(end, dials=False)
    hello = one.data_to_send()
    other.receive_data(hello)
    one.receive_data(other.data_to_send())
    confirm = one.data_to_send()
    replies, result = await send_frames(end, end, hello, confirm)
    if secret is not None:
        assert isinstance(result, HandshakeError)
        assert result.code == "authentication"
        assert b"authentication" in replies
    else:
        assert isinstance(result, Offer)


@pytest.mark.anyio
async def test_replayed_handshake_without_a_certificate_is_refused(matrix: dict[str, Case], anyio_backend_name: str) -> None:
    assert sniffio.current_async_library() == anyio_backend_name
    good = matrix["valid node"].dialer
    hello = session_of(good, dials=True).data_to_send()
    no_certificate = matrix["no certificate, dials"].dialer
    with pytest.raises(ExceptionGroup) as caught:
        await send_frames(no_certificate, good, hello)
    assert caught.group_contains(anyio.BrokenResourceError, match="certificate required")
