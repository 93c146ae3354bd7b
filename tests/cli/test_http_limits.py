"""Strangers at the ports of a real node that may open 256 files."""

import select
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import pytest
from h2.connection import H2Connection
from h2.settings import SettingCodes

from casty_trio._cli.node.event_loops import LOOPS
from tests.cli.test_http_and_workers import Node

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and 127.0.0.2")

Connect = Callable[..., socket.socket]

LOGIN = b"POST /login HTTP/1.1\r\nHost: a\r\nContent-Length: 999\r\n\r\nt"
PROBE_START = b"GET /ready HTTP/1.1\r\n"
PROBE_END = b"Host: a\r\n\r\n"


def http2(method: str, path: str, *, count: int = 1, window: int = 65_535, reset: bool = False) -> bytes:
    """The first bytes of a connection of HTTP/2. The body of a POST is missing."""
    connection = H2Connection()
    connection.initiate_connection()
    connection.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: window})
    headers = [(":method", method), (":path", path), (":scheme", "http"), (":authority", "a")]
    for stream in range(1, 2 * count, 2):
        connection.send_headers(stream, headers, end_stream=method == "GET")
        if reset:
            connection.reset_stream(stream)
    return connection.data_to_send()


def read_to_end(connection: socket.socket) -> None:
    with suppress(ConnectionError):
        while connection.recv(65_536):
            pass


@pytest.fixture(scope="module", params=[*LOOPS[:2], *(pytest.param(loop, marks=pytest.mark.long) for loop in LOOPS[2:])])
def node(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with ExitStack() as stack:
        node = Node(tmp_path_factory.mktemp("node"), stack)
        node.launcher = ["sh", "-c", 'ulimit -n 256 && exec "$@"', "sh"]
        node.start(f"--store={node.folder / 'db'}", "--http=127.0.0.1:0", f"--loop={request.param}")
        node.wait_until_ready()
        yield node
        node.process.terminate()
        assert node.process.wait(30) == 0
        assert "Traceback" not in node.log
        assert len(node.log) < 20_000


@pytest.fixture
def connect(node: Node) -> Iterator[Connect]:
    http_port = node.ports()[0]

    def connect(data: bytes, port: str = http_port, source: str = "127.0.0.1") -> socket.socket:
        connection = stack.enter_context(socket.create_connection(("127.0.0.1", int(port)), 30, (source, 0)))
        with suppress(ConnectionError):
            connection.sendall(data)
        return connection

    with ExitStack() as stack:
        yield connect


def test_strangers_on_both_ports_leave_files_for_the_node_and_room_for_probes(node: Node, connect: Connect) -> None:
    cluster_port = node.logged(r"runs at [\d.]+:(\d+)")[0]
    for request in [b"", LOGIN, http2("POST", "/login"), http2("GET", "/live", window=0)] * 75:
        connect(b"", cluster_port)
        connect(request)
    assert connect(PROBE_START + PROBE_END).recv(12) == b"HTTP/1.1 200"
    assert len(list(Path(f"/proc/{node.process.pid}/fd").iterdir())) < 180
    assert "Too many open files" not in node.log


def test_crowd_from_one_host_does_not_replace_the_connection_of_another(connect: Connect) -> None:
    probe = connect(PROBE_START, source="127.0.0.2")
    crowd = [connect(b"") for _ in range(100)]
    read_to_end(crowd[10])
    probe.sendall(PROBE_END)
    assert probe.recv(12) == b"HTTP/1.1 200"


def test_connections_that_are_reset_do_not_end_the_server(connect: Connect) -> None:
    for request in [b"", LOGIN, PROBE_START + PROBE_END, http2("GET", "/metrics")] * 50:
        with connect(request) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert connect(PROBE_START + PROBE_END).recv(12) == b"HTTP/1.1 200"


HARMFUL = {
    "upgrade": b"GET / HTTP/1.1\r\nHost: a\r\nUpgrade: h2c\r\nHTTP2-Settings: A\r\n\r\n",
    "TLS": b"\x16\x03\x01\x02\x00\x01",
    "WebSocket": b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: a\r\n\r\n",
    "chunks": b"POST /login HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\na\r\n" * 1_000,
    "path": http2("GET", "/ä"),
    "streams": http2("POST", "/login", count=17),
    "resets": http2("GET", "/metrics", count=200, reset=True),
}


@pytest.mark.parametrize("kind", HARMFUL)
def test_harmful_requests_end_only_their_connections_and_are_logged_once(node: Node, connect: Connect, kind: str) -> None:
    before = node.log.count("HTTP")
    probe = connect(PROBE_START)
    for _ in range(5):
        read_to_end(connect(HARMFUL[kind]))
    probe.sendall(PROBE_END)
    assert probe.recv(12) == b"HTTP/1.1 200"
    assert node.log.count("HTTP") <= before + 2  # a new minute may have started


@pytest.mark.parametrize("version", ["HTTP/1.1", "HTTP/2"])
def test_one_connection_serves_many_requests(node: Node, version: str) -> None:
    url = f"http://127.0.0.1:{node.ports()[0]}"
    with httpx.Client(base_url=url, http1=version != "HTTP/2", http2=True, trust_env=False) as client:
        responses = [client.post("/login", data={"token": node.bearer().split()[1]}) for _ in range(40)]
    assert {(each.http_version, each.status_code) for each in responses} == {(version, 303)}
    assert len({each.extensions["network_stream"] for each in responses}) == 1


@pytest.mark.long
def test_slow_clients_are_closed_although_they_keep_sending(connect: Connect) -> None:
    ping = b"\0\0\x08\x06" + bytes(13)
    trickles = {
        connect(b""): b"",
        connect(PROBE_START + PROBE_END): b"",
        connect(PROBE_START): b"a",
        connect(LOGIN): b"a",
        connect(http2("GET", "/", count=0)): ping,
        connect(http2("POST", "/login")): ping,
        connect(http2("GET", "/metrics", window=0)): ping,
    }
    deadline = time.monotonic() + 30
    while trickles:
        assert time.monotonic() < deadline
        readable = select.select(list(trickles), [], [], 0.5)[0]
        for connection in readable or list(trickles):
            try:
                if not readable:
                    connection.sendall(trickles[connection])
                elif not connection.recv(65_536):
                    del trickles[connection]
            except ConnectionError:
                del trickles[connection]
