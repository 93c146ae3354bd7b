"""Contact points that refuse a client. It tries the others, and raises an error only if all refuse."""

import math
from functools import partial

import anyio
import pytest
import trio

from casty_trio import ClusterClient, ClusteredActorSystem
from casty_trio.errors import ConnectError, HandshakeError
from casty_trio.testing import Simulation, simulate
from tests.client.node_in_thread import NodeInThread
from tests.client.refusing_port import refusing_port
from tests.sim.shop import (
    NAME,
    PORT,
    SHARDS,
    Carts,
    GetAll,
    Host,
    carts_of,
    entity_request,
    make_client,
    make_node,
    open_shop,
)

FIRST, SECOND = ("node-1", PORT), ("node-2", PORT)
SECRET = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJ"


def other_cluster(
    sim: Simulation, host: str = "node-1", name: str = "other", secret: str | None = None
) -> ClusteredActorSystem:
    """Create a node of another cluster, at the address of a node of the shop."""
    return ClusteredActorSystem(name, host, PORT, host, env=sim.env(host), insecure=secret is None, secret=secret)


@pytest.mark.parametrize("refusal", ["system", "authentication"])
def test_connecting_client_skips_a_node_of_another_cluster(refusal: str) -> None:
    """K1, K3: immediately, and in any order of the contact points."""

    async def scenario(sim: Simulation) -> None:
        secret = SECRET if refusal == "authentication" else None
        async with other_cluster(sim, name=NAME if secret else "other", secret=secret), make_node(sim, 2) as node:
            open_shop(node)
            for nodes in ((1, 2), (2, 1)):
                async with make_client(sim, nodes=nodes) as client:
                    assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
                    assert "node-2" in repr(client)

    assert simulate(scenario, 1).seconds < 1


def test_client_refused_by_all_raises_the_first_refusal() -> None:
    """K1: immediately. The notes of the error contain the other refusals."""

    async def scenario(sim: Simulation) -> None:
        async with other_cluster(sim), other_cluster(sim, "node-2", NAME, SECRET):
            with pytest.raises(HandshakeError) as caught:
                async with make_client(sim, nodes=(1, 2)):
                    pytest.fail("the client connected")
            assert caught.value.code == "system"
            assert str(caught.value).startswith(f"system: node-1:{PORT}: ")
            (note,) = caught.value.__notes__
            assert note.startswith(f"node-2:{PORT}: authentication")

    assert simulate(scenario, 1).seconds < 1


def test_client_calls_its_discovery_again_when_all_contact_points_refuse() -> None:
    """K1: it raises the refusal only if the discovery returns no new address."""

    async def scenario(sim: Simulation) -> None:
        found = [SECOND, FIRST]

        async def discovery() -> list[tuple[str, int]]:
            return [found.pop() if len(found) > 1 else found[0]]

        async with other_cluster(sim), make_node(sim, 2) as node:
            open_shop(node)
            async with make_client(sim, contacts=discovery) as client:
                assert "node-2" in repr(client)
            found[:] = [FIRST]
            with pytest.raises(HandshakeError, match="system"):
                async with make_client(sim, contacts=discovery):
                    pytest.fail("the client connected")

    simulate(scenario, 1)


@pytest.mark.anyio
async def test_error_says_that_nobody_listens_at_a_contact_point(anyio_backend_name: str) -> None:
    """K1, K6: in a note of `ConnectError`. The error of anyio hides the reason."""
    with refusing_port() as port:
        for timeout in (0.2, 5):  # on a busy machine, the short one can end before the first dial
            with pytest.raises(ConnectError) as caught:
                async with ClusterClient([("127.0.0.1", port)], NAME, connect_timeout=timeout):
                    pytest.fail("the client connected")
            if caught.value.__notes__ != [f"127.0.0.1:{port}: it has not replied"]:
                break
    assert caught.value.__notes__ == [f"127.0.0.1:{port}: Connection refused"]


def test_error_names_a_discovery_that_does_not_return() -> None:
    """K1."""

    async def scenario(sim: Simulation) -> None:
        with pytest.raises(ConnectError) as caught:
            async with make_client(sim, contacts=trio.sleep_forever):
                pytest.fail("the client connected")
        assert str(caught.value).endswith("none is known: it has not replied")

    simulate(scenario, 1)


def test_reconnecting_client_skips_an_address_reused_by_another_cluster(caplog: pytest.LogCaptureFixture) -> None:
    """K3: it logs the refusal once, and connects to the next node."""

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            host = Host(sim, nursery, 1)
            await host.start()
            async with make_client(sim, nodes=(1, 2)) as client:
                await host.stop()
                async with other_cluster(sim):
                    await trio.sleep(30)
                    assert client._parts.contact.link is None
                    async with make_node(sim, 2) as node:
                        open_shop(node)
                        assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
                        assert "node-2" in repr(client)
            nursery.cancel_scope.cancel()

    with caplog.at_level("WARNING", "casty_trio.client"):
        simulate(scenario, 1)
    assert len([text for text in caplog.messages if text.startswith(f"no connection to node-1:{PORT}: system: ")]) == 1


async def wait_for_cluster(sim: Simulation, seconds: float) -> None:
    """Wait for the cluster in vain. One contact point has another secret, and nobody listens at the other one."""
    async with other_cluster(sim, name=NAME, secret=SECRET):
        with trio.move_on_after(seconds):
            async with make_client(sim, nodes=(1, 2), connect_timeout=math.inf):
                pytest.fail("the client connected")


def test_client_that_waits_for_its_cluster_logs_the_reason_for_each_contact_point(caplog: pytest.LogCaptureFixture) -> None:
    """K3."""
    simulate(partial(wait_for_cluster, seconds=30.0), 1)
    reasons = sorted(text for text in caplog.messages if text.startswith("no connection to"))
    assert len(reasons) == 2
    assert reasons[0].startswith(f"no connection to node-1:{PORT}: authentication: ")
    assert reasons[1] == f"no connection to node-2:{PORT}: Connection refused"


def test_client_that_waits_for_its_cluster_repeats_the_reasons_each_minute(caplog: pytest.LogCaptureFixture) -> None:
    """K3."""
    simulate(partial(wait_for_cluster, seconds=600.0), 1)
    reasons = [text for text in caplog.messages if text.startswith("no connection to")]
    assert 18 <= len(reasons) <= 20


def test_client_that_waits_a_few_seconds_for_its_cluster_logs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    """This is usual if both start at the same time."""
    simulate(partial(wait_for_cluster, seconds=4.0), 1)
    assert not [text for text in caplog.messages if text.startswith("no connection to")]


@pytest.mark.anyio
async def test_refusals_are_handled_alike_on_trio_and_asyncio(anyio_backend_name: str) -> None:
    """K6: the client finds its cluster after another one. If two others refuse it, the error has a note."""
    own, other, third = NodeInThread(), NodeInThread(name="other"), NodeInThread(name="third")
    try:
        async with ClusterClient([("127.0.0.1", other.port), ("127.0.0.1", own.port)], NAME) as client:
            carts: Carts = client.entity_ref("cart", num_shards=SHARDS)
            assert await client.ask(carts, entity_request("a", GetAll)) == ()
        with anyio.fail_after(5), pytest.raises(HandshakeError, match="system") as caught:
            async with ClusterClient([("127.0.0.1", other.port), ("127.0.0.1", third.port)], NAME):
                pytest.fail("the client connected")
        assert [str(third.port) in note for note in caught.value.__notes__] == [True]
    finally:
        for node in (own, other, third):
            node.stop()
