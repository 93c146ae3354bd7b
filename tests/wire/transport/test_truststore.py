"""``truststore.inject_into_ssl`` replaces `ssl.SSLContext`. The package pip-system-certs calls it in each process."""

import ssl
from contextlib import nullcontext

import pytest
import trustme
import truststore

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem
from casty_trio._wire.discovery.kubernetes import create_tls_context
from casty_trio._wire.secret_tls import _unverified_context
from casty_trio._wire.tls import _shake_hands
from casty_trio.errors import HandshakeError
from casty_trio.tls import Config
from tests.wire.transport.authority import Authority

pytestmark = pytest.mark.anyio

STANDARD = ssl.SSLContext


class Echo(Actor):
    async def echo(self, text: str) -> str:
        return text


@pytest.fixture
def inject():
    yield truststore.inject_into_ssl
    truststore.extract_from_ssl()


def load(issuer, trusted, role):
    return Config.from_paths(issuer.write(role, issuer.issue(f"casty://shop/{role}/one", kind=role)), trusted.cafile)


async def test_client_with_a_certificate_connects(inject, tmp_path):
    ours = Authority(tmp_path)
    inject()
    async with ClusteredActorSystem("shop", tls=load(ours, ours, "node")) as node:
        node.spawn(Behaviors.sharded(Echo))
        async with ClusterClient([node.address], "shop", tls=load(ours, ours, "client")) as client:
            assert await client.proxy(Echo, "ann").echo("hi") == "hi"


async def test_authority_of_the_operating_system_admits_no_client(inject, tmp_path, monkeypatch):
    ours, company = Authority(tmp_path), Authority(tmp_path, "company")
    monkeypatch.setenv("SSL_CERT_FILE", str(company.cafile))
    inject()
    async with ClusteredActorSystem("shop", tls=load(ours, ours, "node")) as node:
        with pytest.raises(HandshakeError):
            async with ClusterClient([node.address], "shop", tls=load(company, ours, "client")):
                pass


@pytest.mark.parametrize("protocol", [ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER])
def test_connection_with_a_secret_does_not_ask_the_operating_system(inject, protocol):
    """On Windows and macOS, truststore raises an error for a dialer without a certificate."""
    inject()
    assert type(_unverified_context(protocol)) is STANDARD


@pytest.mark.parametrize(("is_given", "is_trusted"), [(True, False), (False, True)])
def test_authority_for_kubernetes_or_etcd_replaces_those_of_the_operating_system(
    inject, tmp_path, monkeypatch, is_given, is_trusted
):
    ours, company = trustme.CA(), trustme.CA()
    company.cert_pem.write_to_path(tmp_path / "company.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "company.pem"))
    server = STANDARD(ssl.PROTOCOL_TLS_SERVER)
    company.issue_cert("127.0.0.1").configure_cert(server)
    inject()
    client = create_tls_context(cadata=ours.cert_pem.bytes().decode() if is_given else None)
    assert client.check_hostname
    client.check_hostname = False  # the handshake in memory names no host
    with nullcontext() if is_trusted else pytest.raises(ssl.SSLCertVerificationError):
        _shake_hands(client, server)
