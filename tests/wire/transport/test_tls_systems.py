"""Nodes and clients with certificates, on Trio and asyncio, over real and simulated connections."""

from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
import sniffio
import trio

from casty_trio import ClusterClient, ClusteredActorSystem, ShardEnvelope
from casty_trio.errors import HandshakeError, SettingsError
from casty_trio.testing import Simulation, simulate
from casty_trio.tls import Config
from tests.client.node_in_thread import NodeInThread
from tests.helpers.internals import node_of
from tests.sim.shop import NAME, SHARDS, Carts, Fill, GetAll, carts_of, entity_request, make_client, make_node, open_shop
from tests.wire.transport.authority import NOW, Authority, unchecked_config

SECRET = bytes(range(32))


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("certificates"))


def load_config(ca: Authority, uri: str, kind: str) -> Config:
    """Load a config from files, as users do."""
    return Config.from_paths(ca.write(uri.replace("/", "-"), ca.issue(uri, kind=kind)), ca.cafile)


@pytest.fixture(scope="module")
def node_tls(ca: Authority) -> Config:
    return load_config(ca, "casty://shop/node/node-1", "node")


@pytest.fixture(scope="module")
def client_tls(ca: Authority) -> Config:
    return load_config(ca, "casty://shop/client/web", "client")


@pytest.mark.anyio
async def test_client_with_certificate_and_secret_is_served(
    node_tls: Config, client_tls: Config, anyio_backend_name: str
) -> None:
    """K6: on Trio and on asyncio."""
    assert sniffio.current_async_library() == anyio_backend_name
    node = NodeInThread(tls=node_tls, secret=SECRET)
    try:
        async with ClusterClient([("127.0.0.1", node.port)], NAME, tls=client_tls, secret=SECRET) as client:
            carts: Carts = client.entity_ref("cart", num_shards=SHARDS)
            await carts.send(ShardEnvelope("a", Fill(bytes(3_000_000))))
            assert await client.ask(carts, entity_request("a", GetAll)) == (3_000_000,)
            async with anyio.create_task_group() as tasks:
                for number in range(200):
                    tasks.start_soon(client.ask, carts, entity_request(str(number), GetAll))
        attempts: list[tuple[dict[str, Any], str]] = [({}, "tls"), ({"tls": client_tls}, "authentication")]
        for bad, code in attempts:
            with anyio.fail_after(5), pytest.raises(HandshakeError) as caught:
                async with ClusterClient([("127.0.0.1", node.port)], NAME, **bad):
                    pytest.fail("it was let in")
            assert caught.value.code == code
    finally:
        node.stop()


def test_client_without_a_valid_certificate_is_refused(ca: Authority, node_tls: Config, client_tls: Config) -> None:
    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, tls=node_tls) as node:
            open_shop(node)
            async with make_client(sim, tls=client_tls) as client:
                assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
            for bad in (ca.config_without_certificate(), ca.config("client", days=-1)):
                object.__setattr__(bad, "_loaded", bad._loaded._replace(uris=("casty://shop/client",)))
                started = trio.current_time()
                with pytest.raises(HandshakeError) as caught:
                    async with make_client(sim, tls=bad):
                        pytest.fail("it was let in")
                assert caught.value.code == "tls"
                assert trio.current_time() - started < 5
            assert not node_of(node).connections

    simulate(scenario, 1)


def test_client_with_an_unreadable_certificate_is_refused(ca: Authority, node_tls: Config, client_tls: Config) -> None:
    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, tls=node_tls) as node:
            open_shop(node)
            bad = unchecked_config(ca.write("unreadable", ca.issue_unreadable()), ca.cafile)
            object.__setattr__(bad, "_loaded", bad._loaded._replace(uris=("casty://shop/client",)))
            with pytest.raises(HandshakeError, match="its certificate is for nothing that starts with casty://"):
                async with make_client(sim, tls=bad):
                    pytest.fail("it was let in")
            async with make_client(sim, tls=client_tls) as client:
                assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()

    simulate(scenario, 1)


def test_client_skips_a_contact_with_the_certificate_of_another_node(
    ca: Authority, node_tls: Config, client_tls: Config
) -> None:
    """K1: the start of the client fails only if no contact has a valid certificate."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, 1, tls=node_tls) as node, make_node(sim, 2, tls=node_config(ca, "node-2")) as other:
            open_shop(node)
            node_of(node).connector = node_of(other).connector  # its certificate is another node's
            open_shop(other)
            async with make_client(sim, nodes=(1, 2), tls=client_tls) as client:
                assert client._parts.contact.link is not None
                assert client._parts.contact.link.peer.node_id == "node-2"
            with pytest.raises(HandshakeError) as caught:
                async with make_client(sim, nodes=(1,), tls=client_tls):
                    pytest.fail("it was let in")
            assert caught.value.code == "certificate"

    simulate(scenario, 1)


def node_config(ca: Authority, node_id: str) -> Config:
    return load_config(ca, f"casty://shop/node/{node_id}", "node")


def test_certificate_allows_a_listener_off_loopback(node_tls: Config, client_tls: Config) -> None:
    assert ClusteredActorSystem(NAME, "10.0.0.1", 0, "node-1", bind_host="0.0.0.0", tls=node_tls).name == NAME


def test_certificate_for_another_identity_raises_settings_error(node_tls: Config, client_tls: Config) -> None:
    for make, uri in (
        (lambda: ClusteredActorSystem(NAME, "127.0.0.1", 0, "node-2", tls=node_tls), "casty://shop/node/node-2"),
        (lambda: ClusteredActorSystem("bank", "127.0.0.1", 0, "node-1", tls=node_tls), "casty://bank/node/node-1"),
        (lambda: ClusteredActorSystem(NAME, "127.0.0.1", 0, "node-1", tls=client_tls), "casty://shop/node/node-1"),
        (lambda: ClusterClient([("127.0.0.1", 1)], NAME, tls=node_tls), "casty://shop/client"),
    ):
        with pytest.raises(SettingsError, match=f"use a certificate for {uri}"):
            make()


def test_certificates_are_renewed_without_a_restart(ca: Authority, tmp_path: Path, client_tls: Config) -> None:
    """The open connection stays, and new connections use the new certificate."""

    async def scenario(sim: Simulation) -> None:
        path = ca.write("renewed", ca.issue("casty://shop/node"))
        async with (
            make_node(sim, tls=Config.from_paths(path, ca.cafile)) as node,
            make_client(sim, tls=client_tls) as client,
        ):
            open_shop(node)
            carts = carts_of(client)
            assert await client.ask(carts, entity_request("a", GetAll)) == ()
            certified_key = ca.issue("casty://shop/node", "casty://shop/node/node-9")
            path.write_bytes(certified_key.certificate + certified_key.key)
            await trio.sleep(1)
            async with make_client(sim, 2, tls=client_tls) as another:
                assert await another.ask(carts_of(another), entity_request("a", GetAll)) == ()
                assert another._parts.contact.link is not None
                seen = another._parts.contact.link._stream.peer_uris  # type: ignore[attr-defined]
                assert "casty://shop/node/node-9" in seen
            assert await client.ask(carts, entity_request("a", GetAll)) == ()
            assert client.statistics().connections == 1

    simulate(scenario, 1)


def test_idle_node_notices_within_a_minute_that_its_certificate_has_changed(ca: Authority, tmp_path: Path) -> None:
    """So the statistics have the new date, and the warning about its end comes in time."""

    async def scenario(sim: Simulation) -> None:
        path = ca.write("idle", ca.issue("casty://shop/node"))
        async with make_node(sim, tls=Config.from_paths(path, ca.cafile)) as node:
            await trio.sleep(1)
            certified_key = ca.issue("casty://shop/node", days=9)
            path.write_bytes(certified_key.certificate + certified_key.key)
            await trio.sleep(60)
            assert node.report().certificate_expires_at == int((NOW + timedelta(days=9)).timestamp())

    simulate(scenario, 1)


def test_statistics_have_the_time_at_which_the_certificate_expires(node_tls: Config) -> None:
    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, 1, tls=node_tls) as node:
            assert node.report().certificate_expires_at == int((NOW + timedelta(days=1)).timestamp())
        async with make_node(sim, 2) as node:
            assert node.report().certificate_expires_at is None

    simulate(scenario, 1)


def test_connected_client_warns_before_its_certificate_expires(
    ca: Authority, node_tls: Config, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = ca.write("connected", ca.issue("casty://shop/client", kind="client", days=90))

    async def scenario(sim: Simulation) -> None:
        env, config = sim.env("client"), Config.from_paths(path, ca.cafile)
        async with make_node(sim, tls=node_tls) as node, ClusterClient([node.address], NAME, tls=config, env=env):
            await trio.sleep(5)
            assert f"{path} is valid until" not in caplog.text
            monkeypatch.setattr(env, "wall_time", (NOW + timedelta(days=84)).timestamp)
            await trio.sleep(60)
            assert f"{path} is valid until" in caplog.text

    simulate(scenario, 1)


def test_key_in_place_of_a_config_is_not_printed() -> None:
    key: Any = "-----BEGIN PRIVATE KEY-----"
    with pytest.raises(SettingsError, match=r"Config\.from_paths, not str$"):
        ClusteredActorSystem(NAME, tls=key)
