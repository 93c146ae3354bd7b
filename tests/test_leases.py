"""Leases in PostgreSQL, etcd and Kubernetes: one holder at a time, and expiry."""

from __future__ import annotations

import json
import shutil
import socket
import ssl
import subprocess
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import asynccontextmanager, closing, contextmanager
from datetime import UTC, datetime
from email.utils import formatdate
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import anyio
import pytest
import trio
import trustme
from anyio.abc import ByteStream
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from casty_trio import HandshakeError, Lease, SettingsError, leases
from casty_trio.cluster.service import LEASE_TIMEOUT
from casty_trio.tls import TlsStream
from tests.discovery.test_kubernetes import TOKEN, Api
from tests.persistence.postgres import new_database

MakeLease: TypeAlias = Callable[..., Lease]

pytestmark = pytest.mark.slow


class LeaseApi(Api):
    """The part of the Kubernetes API that changes objects. It refuses changes of an old version."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.version = 0

    async def answer(self, stream: ByteStream) -> None:
        async with stream:
            request = b""
            while b"\r\n\r\n" not in request:
                request += await stream.receive()
            head, _, body = request.partition(b"\r\n\r\n")
            lines = head.decode().lower().splitlines()
            length = next((int(line.split()[1]) for line in lines if line.startswith("content-length")), 0)
            while len(body) < length:
                body += await stream.receive()
            method, path, _ = head.decode().split(" ", 2)
            status, answer = self.change(method, path, json.loads(body) if body else {})
            if f"authorization: bearer {TOKEN}" not in lines:
                status, answer = 401, {"message": "Unauthorized"}
            data = json.dumps(answer).encode()
            headers = f"Date: {formatdate(usegmt=True)}\r\nContent-Length: {len(data)}\r\nConnection: close"
            await stream.send(f"HTTP/1.1 {status} X\r\n{headers}\r\n\r\n".encode() + data)

    def change(self, method: str, path: str, lease: Any) -> tuple[int, Any]:
        name = f"{path}/{lease['metadata']['name']}" if method == "POST" else path
        found = self.answers.get(name)
        if method == "GET":
            return (200, found) if found else (404, {})
        if (method == "POST") == bool(found) or (found and found["metadata"] != lease["metadata"]):
            return 409, {"message": "the object has been modified"}
        self.version += 1
        changed_at = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        metadata = lease["metadata"] | {"resourceVersion": str(self.version), "managedFields": [{"time": changed_at}]}
        self.answers[name] = lease | {"metadata": metadata}
        return 200, self.answers[name]


@asynccontextmanager
async def in_postgres(folder: Path) -> AsyncGenerator[MakeLease]:
    yield partial(leases.PostgresLease, "billing", new_database())


@contextmanager
def etcd_server(folder: Path) -> Generator[str]:
    """Start etcd, and yield its address. Skips the test if it is not installed."""
    program = shutil.which("etcd")
    if program is None:
        pytest.skip("etcd is missing: apt-get install etcd-server")
    with closing(socket.create_server(("127.0.0.1", 0))) as one, closing(socket.create_server(("127.0.0.1", 0))) as other:
        url, peers = (f"http://127.0.0.1:{listener.getsockname()[1]}" for listener in (one, other))
    options = {
        "data-dir": folder / "etcd",
        "listen-client-urls": url,
        "advertise-client-urls": url,
        "listen-peer-urls": peers,
        "initial-advertise-peer-urls": peers,
        "initial-cluster": f"default={peers}",
    }
    command = [program, *(f"--{name}={value}" for name, value in options.items())]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as server:
        assert server.stderr is not None
        try:
            while b"ready to serve client requests" not in server.stderr.readline():
                assert server.poll() is None, "etcd has ended"
            yield url
        finally:
            server.kill()


@asynccontextmanager
async def in_etcd(folder: Path) -> AsyncGenerator[MakeLease]:
    with etcd_server(folder) as url:
        yield partial(leases.EtcdLease, "billing", url)


@asynccontextmanager
async def in_kubernetes(folder: Path) -> AsyncGenerator[MakeLease]:
    api = LeaseApi(folder)
    async with api.serve():
        yield partial(leases.KubernetesLease, "billing", account=str(folder), env=api.env)


on_each_server = pytest.mark.parametrize(
    "server", [in_postgres, pytest.param(in_etcd, marks=pytest.mark.servers), in_kubernetes]
)


@on_each_server
async def test_lease_has_one_holder_at_a_time(server: Any, tmp_path: Path) -> None:
    async with server(tmp_path) as make:
        granted: list[str] = []

        async def acquire(holder: str) -> None:
            if await make().acquire(holder):
                granted.append(holder)

        for _ in range(2):  # the holder renews the lease
            async with trio.open_nursery() as nursery:
                for number in range(5):
                    nursery.start_soon(acquire, f"node-{number}")
        first, second = granted
        assert first == second
        async with trio.open_nursery() as nursery:  # the nodes of one side of a split network use one name
            for _ in range(5):
                nursery.start_soon(acquire, first)
        assert len(granted) == 7
        await make().release("another")
        assert not await make().acquire("another")
        await make().release(first)
        assert await make().acquire("another")


@on_each_server
async def test_expired_lease_is_taken_over(server: Any, tmp_path: Path) -> None:
    async with server(tmp_path) as make:
        paused, other = make(ttl=2.0), make(ttl=60.0)
        assert await paused.acquire("paused")
        with trio.fail_after(30):
            while not await other.acquire("other"):  # noqa: ASYNC110 - only the server knows when the lease expires
                await trio.sleep(0.1)
        assert not await paused.acquire("paused")  # it continues too late
        await paused.release("paused")
        assert await other.acquire("other")


@pytest.mark.servers
async def test_etcd_lease_is_acquired_in_time_if_the_first_server_is_silent(tmp_path: Path) -> None:
    with etcd_server(tmp_path) as url, closing(socket.create_server(("127.0.0.1", 0))) as silent:
        lease = leases.EtcdLease("billing", f"http://127.0.0.1:{silent.getsockname()[1]},{url}")
        with trio.fail_after(LEASE_TIMEOUT):
            assert await lease.acquire("node-1")


async def test_etcd_lease_uses_the_renewed_certificate(tmp_path: Path) -> None:
    authority, ca, own = trustme.CA(), tmp_path / "ca.pem", tmp_path / "own.pem"
    authority.cert_pem.write_to_path(ca)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca)
    context.verify_mode = ssl.CERT_REQUIRED
    authority.issue_cert("127.0.0.1").configure_cert(context)

    async def answer(stream: ByteStream) -> None:
        async with TlsStream(stream, context, server_side=True) as encrypted:
            try:
                await encrypted.handshake()
            except HandshakeError:
                await trio.sleep_forever()  # the client may not read the reason from a closed connection
            request = b""
            while not request.endswith(b"}"):
                request += await encrypted.receive()
            body = b'{"ID": "1", "succeeded": true}'
            await encrypted.send(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    expired = authority.issue_cert("node-1", not_after=datetime(2020, 1, 1, tzinfo=UTC))
    expired.private_key_and_cert_chain_pem.write_to_path(own)
    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener, trio.open_nursery() as nursery:
        nursery.start_soon(listener.serve, answer)
        url = f"https://127.0.0.1:{listener.extra(anyio.abc.SocketAttribute.local_port)}"
        lease = leases.EtcdLease("billing", url, ca=str(ca), cert=str(own))
        with pytest.raises(OSError, match="alert certificate expired"):
            await lease.acquire("node-1")
        authority.issue_cert("node-1").private_key_and_cert_chain_pem.write_to_path(own)
        assert await lease.acquire("node-1")
        own.unlink()
        assert await lease.acquire("node-1")
        nursery.cancel_scope.cancel()


async def test_postgres_lease_is_acquired_in_time_if_the_first_server_is_silent() -> None:
    database = new_database()
    with closing(socket.create_server(("127.0.0.1", 0))) as silent:
        hosts = f"127.0.0.1,{conninfo_to_dict(database)['host']}"
        dsn = make_conninfo(database, host=hosts, port=f"{silent.getsockname()[1]},5432")
        with trio.fail_after(LEASE_TIMEOUT):
            assert await leases.PostgresLease("billing", dsn).acquire("node-1")


@pytest.mark.parametrize(
    ("lease", "reason"),
    [
        (leases.PostgresLease("billing", "postgresql://127.0.0.1:1/shop"), "refused"),
        (leases.EtcdLease("billing", "http://127.0.0.1:1"), "all attempts to connect"),
        (leases.KubernetesLease("billing", namespace="default"), "runs in no pod"),
    ],
)
async def test_unreachable_server_raises_an_error(lease: Lease, reason: str) -> None:
    with pytest.raises(Exception, match=reason):
        await lease.acquire("node-1")


async def test_refused_account_raises_an_error(tmp_path: Path) -> None:
    async with in_kubernetes(tmp_path) as make:
        lease = make()
        assert await lease.acquire("node-1")
        (tmp_path / "token").write_text("expired")
        with pytest.raises(OSError, match="the API answers 401 for the lease billing"):
            await lease.acquire("node-1")


async def test_lease_without_its_managed_fields_says_to_delete_it(tmp_path: Path) -> None:
    """Some tools remove these fields, and the API adds none to an existing object."""
    api = LeaseApi(tmp_path)
    async with api.serve():
        lease = leases.KubernetesLease("billing", account=str(tmp_path), env=api.env)
        assert await lease.acquire("node-1")
        for found in api.answers.values():
            del found["metadata"]["managedFields"]
        with pytest.raises(OSError, match=r"the lease billing has no managedFields.*: delete it"):
            await lease.acquire("node-2")


@pytest.mark.parametrize("url", [None, "", "127.0.0.1:2379", "etcd://etcd", "https://", "http://etcd-1:2379,etcd-2:2379"])
def test_address_of_etcd_without_http_is_refused(url: Any) -> None:
    with pytest.raises(SettingsError, match="url must be addresses such as https:"):
        leases.EtcdLease("billing", url)


def test_connection_string_that_cannot_be_read_is_refused_without_its_text() -> None:
    with pytest.raises(SettingsError, match="dsn must be a connection string such as") as caught:
        leases.PostgresLease("billing", "secret=123")
    assert "123" not in str(caught.value)


def test_text_describes_a_lease() -> None:
    assert repr(leases.from_text("etcd:billing?url=https://etcd:2379&ttl=60")) == "EtcdLease('billing')"
    for text, reason in (
        ("billing", "is no lease: write KIND:NAME.*postgres, etcd, kubernetes"),
        ("etcd:billing?port=1", "etcd:billing has no option 'port'"),
        ("etcd:billing", "missing 1 required positional argument: 'url'"),
        ("etcd:billing?ttl=soon", "the option 'ttl' is wrong"),
        ("etcd:billing?url=http://etcd&ttl=-1", "ttl must be"),
        ("etcd:billing?url=https://etcd&ca=/missing.pem", "/missing.pem"),
    ):
        with pytest.raises(SettingsError, match=reason):
            leases.from_text(text)
