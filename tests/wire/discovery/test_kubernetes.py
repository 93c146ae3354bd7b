"""Discovery in Kubernetes, with responses and certificates that a real API server cannot be made to send.

test_kubernetes_server.py has the tests with a real one.
"""

import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import anyio
import pytest
import trustme
from anyio.abc import ByteStream
from anyio.streams.tls import TLSListener
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from casty_trio import discovery
from casty_trio._base.errors import DiscoveryError
from casty_trio.errors import SettingsError
from tests.helpers.kubernetes import Pod

SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io%2Fservice-name%3Dshop"
ENDPOINTS = "/api/v1/namespaces/default/endpoints/shop"


def slices(*endpoints: dict[str, Any]) -> dict[str, Any]:
    return {"items": [{"endpoints": list(endpoints), "ports": [{"port": 25_520}]}]}


class Api:
    """An API server with a response for each path. It records the requested paths."""

    def __init__(self, folder: Path) -> None:
        self.responses: dict[str, Any] = {}
        self.requested_paths = list[str]()
        self.folder = folder
        self.authority = trustme.CA()
        self.context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self.authority.issue_cert("127.0.0.1").configure_cert(self.context)
        self.env = Pod("127.0.0.1", 0)
        (folder / "token").write_text("token")
        (folder / "namespace").write_text("default")
        (folder / "ca.crt").write_bytes(self.authority.cert_pem.bytes())

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[None]:
        plain = await anyio.create_tcp_listener(local_host="127.0.0.1")
        self.env = Pod("127.0.0.1", plain.extra(anyio.abc.SocketAttribute.local_port))
        listener = TLSListener(plain, self.context, standard_compatible=False)
        async with listener, anyio.create_task_group() as tasks:
            tasks.start_soon(listener.serve, self.respond)
            yield
            tasks.cancel_scope.cancel()

    async def respond(self, stream: ByteStream) -> None:
        async with stream:
            request = b""
            while b"\r\n\r\n" not in request:
                request += await stream.receive()
            path = request.decode().split(" ")[1]
            self.requested_paths.append(path)
            status, response = 200, self.responses[path]
            if isinstance(response, int):
                status, response = response, b"<h1>an error of the test \xff</h1>"
            body = response if isinstance(response, bytes) else json.dumps(response).encode()
            length = f"Content-Length: {len(body)}"
            await stream.send(f"HTTP/1.1 {status} Whatever\r\n{length}\r\nConnection: close\r\n\r\n".encode() + body)

    def find(self, **arguments: Any) -> discovery.Kubernetes:
        return discovery.Kubernetes("shop", account=str(self.folder), env=self.env, **arguments)


@pytest.fixture
def api(tmp_path: Path) -> Api:
    return Api(tmp_path)


@pytest.mark.anyio
async def test_null_stands_for_a_missing_field(loop_name: str, api: Api) -> None:
    """The schema of the API allows it."""
    conditions = None, {"ready": None, "terminating": None}
    api.responses[SLICES] = slices({"addresses": None}, *({"addresses": ["10.1.0.1"], "conditions": c} for c in conditions))
    api.responses[ENDPOINTS] = {"subsets": None}
    async with api.serve():
        assert await api.find()() == (("10.1.0.1", 25_520),)
        assert await api.find(resource="endpoints")() == ()


@pytest.mark.anyio
async def test_server_with_a_wrong_certificate_gets_no_token(loop_name: str, api: Api) -> None:
    """The certificate has to be signed by the authority of the service account."""
    api.responses[SLICES] = slices({"addresses": ["10.1.0.1"]})
    (api.folder / "ca.crt").write_bytes(trustme.CA().cert_pem.bytes())
    async with api.serve():
        with pytest.raises(DiscoveryError, match=r"cannot be looked up: .*(?i:certificate)"):
            await api.find()()
    assert api.requested_paths == []
    (api.folder / "ca.crt").write_text("nonsense")
    with pytest.raises(DiscoveryError, match="authority of the service account"):
        await api.find()()


def certify_without_key_identifiers(api: Api) -> None:
    """Give the server a certificate of an authority as some clusters have it."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    authority, server = (x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)]) for name in ("ca", "server"))

    def issue(subject: x509.Name, extension: x509.ExtensionType) -> bytes:
        builder = x509.CertificateBuilder(authority, subject, key.public_key(), 1, now, now + timedelta(days=1))
        return builder.add_extension(extension, critical=True).sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)

    (api.folder / "ca.crt").write_bytes(issue(authority, x509.BasicConstraints(ca=True, path_length=None)))
    certificate = issue(server, x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]))
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (api.folder / "server.pem").write_bytes(certificate + private)
    api.context.load_cert_chain(api.folder / "server.pem")


@pytest.mark.anyio
async def test_authority_without_key_identifiers_is_trusted(
    loop_name: str, api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = ssl.create_default_context

    def create_strict(**authority: Any) -> ssl.SSLContext:
        context = create(**authority)
        context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict)
    certify_without_key_identifiers(api)
    api.responses[SLICES] = slices({"addresses": ["10.1.0.1"]})
    async with api.serve():
        assert await api.find()() == (("10.1.0.1", 25_520),)


@pytest.mark.anyio
async def test_other_failures_are_discovery_errors(loop_name: str, api: Api) -> None:
    """Malformed responses, no API server, a process outside of a pod, and a missing token."""
    async with api.serve():
        for nonsense in (b"{", b'{"items": 5}', b"\xff"):
            api.responses[SLICES] = nonsense
            with pytest.raises(DiscoveryError, match="the response of the API is malformed"):
                await api.find()()
    with pytest.raises(DiscoveryError, match="the pods of shop cannot be looked up"):
        await api.find()()
    api.env = Pod(None, 443)
    with pytest.raises(DiscoveryError, match="this process runs in no pod"):
        await api.find()()
    api.env = Pod("127.0.0.1", 443)
    (api.folder / "token").unlink()
    with pytest.raises(DiscoveryError, match="token"):
        await api.find()()


@pytest.mark.anyio
@pytest.mark.parametrize("status", [429, 502])
@pytest.mark.parametrize("resource", ["endpointslices", "endpoints"])
async def test_error_contains_the_response_of_a_proxy(loop_name: str, api: Api, status: int, resource: Any) -> None:
    api.responses[SLICES if resource == "endpointslices" else ENDPOINTS] = status
    async with api.serve():
        with pytest.raises(DiscoveryError, match=f"the API returns {status} for the pods of shop: .*an error of the test"):
            await api.find(resource=resource)()
    assert len(api.requested_paths) == 1


def test_wrong_arguments_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SettingsError, match="resource must be one of"):
        discovery.Kubernetes("shop", resource="pods")  # type: ignore[arg-type]
    with pytest.raises(SettingsError, match="service must be a string"):
        discovery.Kubernetes("")

    def missing(name: str) -> None:
        raise ImportError(f"no module {name}")

    monkeypatch.setattr("casty_trio._base.validation.import_module", missing)
    with pytest.raises(SettingsError, match=r'pip install "casty-trio\[kubernetes\]"'):
        discovery.Kubernetes("shop")
