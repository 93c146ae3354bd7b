"""Clients of a cluster whose receptionist is limited to nodes with a role (`ReceptionistSettings.role`)."""

from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import trio

from casty_trio import ActorRef, Behaviors, ClusterClient, ServiceKey, Settings
from casty_trio._base.settings import load_settings
from casty_trio.errors import HandshakeError, SettingsError
from casty_trio.settings import ReceptionistSettings
from casty_trio.testing import Simulation, simulate
from tests.client.desks import SHARDS, Desks, Where, spawn_desks, to_entity, wait_for_assignments
from tests.client.node_in_thread import NodeInThread
from tests.helpers.internals import node_of, services_of
from tests.sim.shop import NAME, PORT, SHARDS as CARTS, Carts, Ctx, GetAll, Host, entity_request, make_client, make_node

EDGE = Settings(receptionist=ReceptionistSettings(role="edge"))
SEEDS = [("node-1", PORT)]


@dataclass(frozen=True)
class Call:
    """Makes the worker ask another actor."""

    target: ActorRef[Where]
    reply_to: ActorRef[str]


KEY: ServiceKey[Where | Call] = ServiceKey("desk")


async def worker_actor(ctx: Ctx, message: Where | Call) -> None:
    if isinstance(message, Call):
        reply: str = await ctx.ask(message.target, Where)
        message.reply_to.tell(f"{reply} replied")
    else:
        message.reply_to.tell("a worker")


def client_actor(ctx: Any, message: Where) -> None:
    message.reply_to.tell("local actor")


def test_contact_forwards_messages_to_nodes_without_the_role() -> None:
    """K1: a node without the role refuses clients with an error code. Clients that know the topology do not dial it."""

    async def scenario(sim: Simulation) -> None:
        edge = make_node(sim, 1, seed_nodes=SEEDS, roles=["edge"], settings=EDGE, messages=[Call])
        worker = make_node(sim, 2, seed_nodes=SEEDS, required_quorum=2, settings=EDGE)
        async with edge, worker:
            assignments = [0, 1, 1, 0]
            for node in (edge, worker):
                spawn_desks(node, assignments, {})
            worker.spawn(Behaviors.discoverable(Behaviors.receive(worker_actor), key=KEY), "desk-service")
            client = make_client(sim, nodes=(2, 1))
            client._parts.finder.mark_failed(("node-1", PORT))  # so it dials node-2 first
            async with client:
                assert node_of(worker).admission.statistics().refused == {"receptionist": 1}
                desks: Desks = client.entity_ref("desk", num_shards=SHARDS)
                await wait_for_assignments(client, assignments)
                await trio.sleep(5)
                found = {await client.ask(desks, to_entity(str(number), Where)) for number in range(20)}
                assert found == {"node-1", "node-2"}
                (instance,) = client.lookup(KEY).instances
                ref: ActorRef[Any] = instance.ref
                assert await client.ask(ref, Where) == "a worker"
                local = client.spawn(Behaviors.receive(client_actor))
                assert await client.ask(ref, partial(Call, local)) == "local actor replied"
                assert client.statistics().direct_connections == 0
                assert node_of(worker).admission.statistics().refused == {"receptionist": 1}
                # The first is learnt from the cluster, the second was given.
                assert client.contact_points == (("node-1", PORT), ("node-2", PORT))
            async with make_client(sim, nodes=(1,)) as client:
                assert client.contact_points == (("node-1", PORT),)
                assert [member.node_id for member in client.members] == ["node-1", "node-2"]

    simulate(scenario, 1)


def test_client_reconnects_only_to_nodes_with_the_role() -> None:
    """K3: its contact leaves. The client does not dial the node without the role."""

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            hosts = [
                Host(sim, nursery, number, seed_nodes=SEEDS, roles=roles, settings=EDGE, required_quorum=number)
                for number, roles in ((1, ["edge"]), (2, []), (3, ["edge"]))
            ]
            for host in hosts:
                await host.start()
            async with make_client(sim, nodes=(1,)) as client:
                while len(client.contact_points) < 2:  # noqa: ASYNC110 - virtual time
                    await trio.sleep(0.1)
                carts: Carts = client.entity_ref("cart", num_shards=CARTS)
                contact, other = (hosts[0], "node-3") if "node-1" in repr(client) else (hosts[2], "node-1")
                await contact.stop()
                assert await client.ask(carts, entity_request("a", GetAll), timeout=60) == ()
                assert other in repr(client)
                assert node_of(hosts[1].node).admission.statistics().refused == {}
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_last_node_with_the_role_does_not_drain_its_clients() -> None:
    """K3: no other node would accept them."""

    async def scenario(sim: Simulation) -> None:
        edge = make_node(sim, 1, seed_nodes=SEEDS, roles=["edge"], settings=EDGE)
        worker = make_node(sim, 2, seed_nodes=SEEDS, required_quorum=2, settings=EDGE)
        async with edge, worker:
            assert services_of(edge).clients.takes_clients(edge.self_node)
            assert not services_of(edge).clients.takes_clients(worker.self_node)
            async with make_client(sim) as client:
                await services_of(edge).clients.drain()
                await trio.sleep(1)
                assert client.statistics().connections == 1

    simulate(scenario, 1)


def test_refused_client_gets_the_name_of_the_required_role() -> None:
    """K1: the refusal comes immediately, with the code `receptionist`."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, settings=EDGE):
            with pytest.raises(HandshakeError, match="takes no clients: connect to a node with the role 'edge'") as caught:
                async with make_client(sim):
                    pytest.fail("the client connected")
            assert (caught.value.code, caught.value.by_peer) == ("receptionist", True)

    assert simulate(scenario, 1).seconds < 1


@pytest.mark.parametrize("role", [None, 5, "r" * 65, ["edge"], b"edge"])
def test_invalid_role_is_refused(role: Any) -> None:
    with pytest.raises(SettingsError, match=r"ReceptionistSettings\.role"):
        ReceptionistSettings(role=role)


def test_load_settings_accepts_a_role() -> None:
    assert load_settings({"receptionist": {"role": "edge"}}) == EDGE
    assert Settings().receptionist.role == ""


@pytest.mark.anyio
async def test_client_skips_a_node_without_the_role(anyio_backend_name: str) -> None:
    """K6: on Trio and on asyncio. If the client knows no other node, the refusal is raised."""
    edge, worker = NodeInThread(roles=["edge"], settings=EDGE), NodeInThread(settings=EDGE)
    try:
        async with ClusterClient([("127.0.0.1", worker.port), ("127.0.0.1", edge.port)], NAME) as client:
            carts: Carts = client.entity_ref("cart", num_shards=CARTS)
            assert await client.ask(carts, entity_request("a", GetAll)) == ()
        with pytest.raises(HandshakeError, match=r"receptionist.*'edge'"):
            async with ClusterClient([("127.0.0.1", worker.port)], NAME):
                pytest.fail("the client connected")
    finally:
        edge.stop()
        worker.stop()
