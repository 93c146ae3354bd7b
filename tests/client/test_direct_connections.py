"""Direct connections from a client to the nodes that host its entities."""

import re
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import trio

from casty_trio import (
    ActorRef,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    ServiceKey,
    Settings,
    ShardEnvelope,
    Terminated,
)
from casty_trio._client.connection_router import SETTLED
from casty_trio._client.direct_connection import DirectConnection
from casty_trio._wire.transport.link import Link
from casty_trio.errors import AskError, AskTimeoutError, HandshakeError, OutcomeUnknownError
from casty_trio.settings import ShardingSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.client.desks import SHARDS, Desks, NoReply, Note, Notes, Where, spawn_desks, to_entity, wait_for_assignments
from tests.cluster.membership import simulated_clusters
from tests.cluster.remote.nodes import watcher
from tests.helpers.internals import node_of
from tests.sim.shop import PORT, Ctx, make_client, make_node, small_link

Program = Callable[[Simulation, list[ClusteredActorSystem], ClusterClient, Desks], Awaitable[object]]


def messages_forwarded_by(node: ClusteredActorSystem) -> int:
    """Number of messages for desks that this node has sent to other nodes."""
    return node.report().type("desk").forwarded


async def find_service(client: ClusterClient, key: ServiceKey[Any]) -> ActorRef[Any]:
    """Wait until the client knows an actor that offers a service."""
    async with client.subscribe(key) as listings:
        while not (instances := (await anext(listings)).instances):
            pass
    return next(iter(instances)).ref


def with_two_nodes(program: Program, assignments: list[int], **settings: Any) -> None:
    """Simulate two nodes and a client. ``assignments`` contains the index of the node for each shard, and can be changed."""
    seeds, quick = [("node-1", PORT)], Settings(sharding=ShardingSettings(rebalance_interval=0.5))

    async def scenario(sim: Simulation) -> None:
        notes_by_id = dict[str, list[int]]()
        nodes = [
            make_node(sim, number, seed_nodes=seeds, required_quorum=number, on_downed="rejoin", settings=quick)
            for number in (1, 2)
        ]
        async with nodes[0] as one, nodes[1] as two:
            spawn_desks(one, assignments, notes_by_id)
            spawn_desks(two, assignments, notes_by_id)
            async with make_client(sim, **settings) as client:
                desks: Desks = client.entity_ref("desk", num_shards=SHARDS)
                await wait_for_assignments(client, assignments)
                await trio.sleep(SETTLED)
                await program(sim, nodes, client, desks)

    simulate(scenario, 1)


def test_client_sends_messages_directly_to_the_hosting_node() -> None:
    """K1: including the first message. There is one connection per node, which is opened for the first message."""

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        assert client.statistics().direct_connections == 0
        found = {str(number): await client.ask(desks, to_entity(str(number), Where)) for number in range(20)}
        assert set(found.values()) == {"node-1", "node-2"}
        assert client.statistics().direct_connections == 1
        assert client.statistics().connections == 1
        assert sum(each.link.peer.role == "client" for each in node_of(nodes[1]).connections) == 1
        for number, node in found.items():
            assert await client.ask(desks, to_entity(number, Where)) == node

    with_two_nodes(program, [0, 1, 0, 1])


def test_messages_keep_their_order_while_a_shard_moves() -> None:
    """W5: they take the old route until they cannot overtake earlier messages."""
    assignments = [0] * SHARDS

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        desks.tell(ShardEnvelope("a", Note(1)))
        assignments[:] = [1] * SHARDS
        await wait_for_assignments(client, assignments)
        desks.tell(ShardEnvelope("a", Note(2)))
        assert await client.ask(desks, to_entity("a", Notes)) == (1, 2)  # takes the same route as the tells
        assert await client.ask(desks, to_entity("a", Where)) == "node-2"  # after a reply, all earlier messages have arrived
        assignments[:] = [0] * SHARDS
        await wait_for_assignments(client, assignments)
        desks.tell(ShardEnvelope("a", Note(3)))
        await trio.sleep(SETTLED)
        assert await client.ask(desks, to_entity("a", Notes)) == (1, 2, 3)

    with_two_nodes(program, assignments)


def test_messages_for_an_unreachable_node_go_through_the_contact() -> None:
    """K1: in order, after ``establishing`` seconds. Later messages do not wait."""

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        sim.network.set_conditions(Conditions(stalled=True), between=("client-1", "node-2"))
        for number in range(10):
            desks.tell(ShardEnvelope("a", Note(number)))
        before = trio.current_time()
        assert await client.ask(desks, to_entity("a", Notes)) == tuple(range(10))
        assert 2.9 < trio.current_time() - before < 3.2
        assert await client.ask(desks, to_entity("a", Where)) == "node-2"
        assert trio.current_time() - before < 3.3
        assert client.statistics().direct_connections == 0
        assert messages_forwarded_by(nodes[0]) == 12
        for _ in range(120):  # the client dials the node again several times
            with trio.fail_after(0.5):
                assert await client.ask(desks, to_entity("a", Where)) == "node-2"
            await trio.sleep(0.5)

    with_two_nodes(program, [1] * SHARDS)


def test_broken_connection_fails_only_written_asks() -> None:
    """K5: their outcome is unknown. Other messages take another route."""

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        assert await client.ask(desks, to_entity("a", Where)) == "node-2"
        async with trio.open_nursery() as nursery:

            async def ask_and_fail() -> None:
                with pytest.raises(OutcomeUnknownError, match="the connection to node-2 ended"):
                    await client.ask(desks, to_entity("a", NoReply), timeout=60)

            nursery.start_soon(ask_and_fail)
            await trio.sleep(0.5)
            sim.network.cut("client-1", "node-2")
        assert await client.ask(desks, to_entity("a", Where)) == "node-2"
        assert client.statistics().connections == 1

    with_two_nodes(program, [1] * SHARDS)


def test_lost_connection_is_logged_with_its_unconfirmed_bytes(caplog: pytest.LogCaptureFixture) -> None:
    """L4: the messages were written, so the client does not know whether they have arrived."""

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        assert await client.ask(desks, to_entity("a", Where)) == "node-2"
        sim.network.set_conditions(Conditions(stalled=True), between=("client-1", "node-2"))
        desks.tell(ShardEnvelope("a", Note(1)))
        await trio.sleep(0.5)
        sim.network.cut("client-1", "node-2")
        await trio.sleep(0.5)
        assert client.statistics().dropped == 0

    with_two_nodes(program, [1] * SHARDS)
    [record] = [each for each in caplog.records if each.name == "casty_trio.client" and each.levelname == "WARNING"]
    assert re.match(r"[1-9]\d* bytes written to node-2 may not have arrived: ", record.getMessage())


def test_asks_fail_when_the_contact_reports_their_node_as_unreachable() -> None:
    """K5: the client does not wait until its own connection to the node times out."""
    assignments = [1] * SHARDS

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        assert await client.ask(desks, to_entity("a", Where)) == "node-2"
        sim.network.set_conditions(Conditions(stalled=True), between=("node-1", "node-2"))
        sim.network.set_conditions(Conditions(stalled=True), between=("client-1", "node-2"))
        before = trio.current_time()
        with pytest.raises(OutcomeUnknownError, match="cannot be reached"):
            await client.ask(desks, to_entity("a", NoReply), timeout=60)
        assert trio.current_time() - before < 9
        assignments[:] = [0] * SHARDS
        await wait_for_assignments(client, assignments)
        assert await client.ask(desks, to_entity("a", Where)) == "node-1"

    with_two_nodes(program, assignments)


def test_send_waits_for_room_in_a_direct_connection() -> None:
    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        for number in range(1_200):  # more than fits while the connection is being opened
            await desks.send(ShardEnvelope("b", Note(number)))
        assert await client.ask(desks, to_entity("b", Notes)) == tuple(range(1_200))
        await desks.send(ShardEnvelope("a", Note(0)))
        assert await client.ask(desks, to_entity("a", Notes)) == (0,)
        sim.network.set_conditions(Conditions(delay=(0.05, 0.05), window=1_024), between=("client-1", "node-2"))
        for number in range(1, 1_500):
            await desks.send(ShardEnvelope("a", Note(number)))
        sim.network.set_conditions(Conditions(), between=("client-1", "node-2"))
        assert await client.ask(desks, to_entity("a", Notes), timeout=60) == tuple(range(1_500))
        assert client.statistics().direct_connections == 1

    with_two_nodes(program, [1] * SHARDS, settings=small_link())


@pytest.mark.parametrize("how", ["tell", "send"])
def test_unwritten_messages_of_a_broken_connection_go_through_the_contact(how: str) -> None:
    """W5: in order, before later messages, and only once."""

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        assert await client.ask(desks, to_entity("a", Where)) == "node-2"
        sim.network.set_conditions(Conditions(delay=(0.05, 0.05), window=1_024), between=("client-1", "node-2"))

        async def keep_telling() -> None:
            for number in range(1_500):
                if how == "tell":
                    desks.tell(ShardEnvelope("a", Note(number)))
                    await trio.sleep(0.0005)
                else:
                    await desks.send(ShardEnvelope("a", Note(number)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_telling)
            await trio.sleep(0.3)
            sim.network.cut("client-1", "node-2")
        notes = await client.ask(desks, to_entity("a", Notes), timeout=60)
        lost = sorted(set(range(1_500)) - set(notes))  # they were being written
        before, after = [note for note in notes if note < lost[0]], [note for note in notes if note > lost[0]]
        assert lost == list(range(lost[0], after[0]))
        assert before == list(range(lost[0]))
        assert after == list(range(after[0], 1_500))
        assert client.statistics().dropped == 0

    with_two_nodes(program, [1] * SHARDS, settings=small_link())


@pytest.mark.parametrize("lost", ["node-1", "node-2"])
def test_messages_to_a_service_keep_their_order_when_a_connection_breaks(lost: str) -> None:
    """W5: node-1 is the contact, and node-2 has the service. Some messages may be lost."""
    received, key = list[int](), ServiceKey[Note]("notes")

    def receive(ctx: Ctx, message: Note) -> None:
        received.append(message.number)

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        nodes[1].spawn(Behaviors.discoverable(Behaviors.receive(receive), key=key))
        service = await find_service(client, key)
        service.tell(Note(0))
        await trio.sleep(0.5)
        sim.network.set_conditions(Conditions(delay=(0.05, 0.05), window=1_024), between=("client-1", "node-2"))
        for number in range(1, 2_000):
            service.tell(Note(number))
            await trio.sleep(0.0001)  # the connection takes the first messages, and the others wait in its queue
        sim.network.cut("client-1", lost)
        if lost == "node-1":
            await trio.sleep(3)  # node-2 becomes the contact
        else:
            sim.network.set_conditions(Conditions(), between=("client-1", "node-2"))
            sim.network.set_conditions(Conditions(delay=(0.1, 0.1)), between=("client-1", "node-1"))
            await trio.sleep(0.05)
        service.tell(Note(2_000))
        await trio.sleep(30)
        assert received[-1] == 2_000
        assert received == sorted(received)

    with_two_nodes(program, [0] * SHARDS)


async def start_reader(node: ClusteredActorSystem, client: ClusterClient) -> tuple[ActorRef[str], list[str]]:
    """Start an actor of the client. Returns the node's ref to it, and the list of its messages."""
    received, readers, key = list[str](), list[ActorRef[str]](), ServiceKey[Where]("readers")

    def add_reader(ctx: Ctx, message: Where) -> None:
        readers.append(message.reply_to)

    def read(ctx: Ctx, text: str) -> None:
        received.append(text)

    node.spawn(Behaviors.discoverable(Behaviors.receive(add_reader), key=key))
    service = await find_service(client, key)
    service.tell(Where(client.spawn(Behaviors.receive(read), "reader")))
    await trio.sleep(0.5)
    return readers[0], received


def with_two_connections(program: Callable[[ClusteredActorSystem, ClusterClient, ActorRef[str], list[str]], Any]) -> None:
    """Simulate a client with a direct connection to a node that has become its contact.

    The program gets this node, the client, the node's ref to an actor of the client, and the list of the actor's messages.
    At first, 2000 messages are on their way to the actor.
    """

    async def connect(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        reader, received = await start_reader(nodes[1], client)
        sim.network.set_conditions(Conditions(delay=(0.05, 0.05), window=1_024), between=("client-1", "node-2"))
        # The client also dials node-1 again after a moment, and that dial must not be the faster one.
        sim.network.set_conditions(Conditions(delay=(0.2, 0.2)), between=("client-1", "node-1"))
        for number in range(2_000):
            reader.tell(str(number))
        sim.network.cut("client-1", "node-1")
        await trio.sleep(1)
        assert len(connections_of_clients(nodes[1])) == 2
        assert len(received) < 2_000
        await program(nodes[1], client, reader, received)

    with_two_nodes(connect, [0] * SHARDS)


@pytest.mark.parametrize(("peer", "pause"), [("client-1", 0), ("client-1", 30), ("node-1", 7)])
def test_ref_to_a_local_actor_survives_a_lost_connection(peer: str, pause: float) -> None:
    """K2: the client reconnects by itself, because the node cannot; also after the cluster has lost the node."""

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        reader, received = await start_reader(nodes[1], client)
        reader.tell("before")
        await trio.sleep(0.5)
        sim.network.set_conditions(Conditions(stalled=True), between=(peer, "node-2"))
        sim.network.cut("client-1", "node-2")
        await trio.sleep(pause)
        sim.network.set_conditions(Conditions(), between=(peer, "node-2"))
        await trio.sleep(20)
        reader.tell("after")
        await trio.sleep(0.5)
        assert received == ["before", "after"]

    with_two_nodes(program, [0] * SHARDS)


def connections_of_clients(node: ClusteredActorSystem) -> list[Any]:
    return [connection for connection in node_of(node).connections if connection.peer is None]


def test_messages_to_a_client_keep_their_order_when_their_node_becomes_its_contact() -> None:
    """W5, K2."""

    async def program(node: ClusteredActorSystem, client: ClusterClient, reader: ActorRef[str], received: list[str]) -> None:
        reader.tell("2000")
        await trio.sleep(30)
        assert received == [str(number) for number in range(2_001)]

    with_two_connections(program)


def test_watch_of_a_local_actor_outlives_one_of_two_connections() -> None:
    """K2: the one over which the node has requested it."""

    async def program(node: ClusteredActorSystem, client: ClusterClient, reader: ActorRef[str], received: list[str]) -> None:
        events = list[Any]()
        node.spawn(watcher(events, reader))
        await trio.sleep(10)
        connections_of_clients(node)[0].link.abandon("broken")
        await trio.sleep(1)
        local = client._parts.runtime.find_actor("/reader", 0)
        assert local is not None
        await client.stop(local)
        await trio.sleep(1)
        assert events == [Terminated(reader, None)]

    with_two_connections(program)


def test_unopened_connection_queues_a_limited_number_of_messages() -> None:
    """The rest is dropped and counted, and an ask waits."""

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        sim.network.set_conditions(Conditions(stalled=True), between=("client-1", "node-2"))
        for number in range(2_000):
            desks.tell(ShardEnvelope("a", Note(number)))
        dropped = client.statistics().dropped
        assert 0 < dropped < 1_500
        assert await client.ask(desks, to_entity("a", Notes)) == tuple(range(2_000 - dropped))

    with_two_nodes(program, [1] * SHARDS, settings=small_link())


def test_senders_wait_for_room_in_a_connection_that_is_being_opened() -> None:
    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        sim.network.set_conditions(Conditions(stalled=True), between=("client-1", "node-2"))
        async with trio.open_nursery() as nursery:
            for number in range(2_000):
                nursery.start_soon(desks.send, ShardEnvelope("a", Note(number)))
            await trio.sleep(0.5)
            sim.network.set_conditions(Conditions(), between=("client-1", "node-2"))
        assert sorted(await client.ask(desks, to_entity("a", Notes))) == list(range(2_000))

    with_two_nodes(program, [1] * SHARDS, settings=small_link())


def test_waiting_senders_continue_when_the_connection_breaks() -> None:
    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        assert await client.ask(desks, to_entity("a", Where)) == "node-2"
        sim.network.set_conditions(Conditions(stalled=True), between=("client-1", "node-2"))
        async with trio.open_nursery() as nursery:
            for number in range(1_000):
                nursery.start_soon(desks.send, ShardEnvelope("a", Note(number % 100)))
            await trio.sleep(0.5)
            sim.network.cut("client-1", "node-2")
        notes = await client.ask(desks, to_entity("a", Notes), timeout=60)
        assert 900 < len(notes) < 1_000  # the others were written before the break
        assert client.statistics().dropped == 0

    with_two_nodes(program, [1] * SHARDS, settings=small_link())


def test_client_continues_when_another_node_refuses_it() -> None:
    """The contact forwards the messages for that node."""

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        busy = HandshakeError("busy", "not now")
        node_of(nodes[1]).admission.admit = lambda connection, *, client: busy  # type: ignore[method-assign]
        assert await client.ask(desks, to_entity("a", Where)) == "node-2"
        assert messages_forwarded_by(nodes[0]) == 1
        with pytest.raises(AskTimeoutError):
            await client.ask(desks, to_entity("a", NoReply), timeout=0.5)

    with_two_nodes(program, [1] * SHARDS)


def test_connection_that_is_abandoned_when_its_dial_ends_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        parts = client._parts
        [member] = [member for member in client.members if member.node_id == "node-2"]
        connection = DirectConnection(parts.runtime, parts.contact, member, parts.router._unpin, parts.router._on_end)
        dial = parts.runtime.dial

        async def dial_and_abandon(address: tuple[str, int]) -> Link:
            link = await dial(address)
            connection.close("the node cannot be reached", flush=False)
            return link

        monkeypatch.setattr(parts.runtime, "dial", dial_and_abandon)
        with trio.fail_after(5):
            await connection.run()
        assert connection.link is None

    with_two_nodes(program, [1] * SHARDS)


def test_exit_sends_messages_queued_for_an_unopened_connection() -> None:
    """K1: through the contact."""

    async def program(sim: Simulation, nodes: list[ClusteredActorSystem], client: ClusterClient, desks: Desks) -> None:
        sim.network.set_conditions(Conditions(stalled=True), between=("client-2", "node-2"))
        async with make_client(sim, 2) as leaving:
            for number in range(3):
                leaving.entity_ref("desk", num_shards=SHARDS).tell(ShardEnvelope("a", Note(number)))
        assert leaving.statistics().dropped == 0
        with trio.fail_after(5):
            while await client.ask(desks, to_entity("a", Notes)) != (0, 1, 2):  # noqa: ASYNC110 - there is no event for it
                await trio.sleep(0.1)

    with_two_nodes(program, [1] * SHARDS)


# --- Leaving nodes ----------------------------------------------------------------------------------------------------

WHERE: ServiceKey[Where] = ServiceKey("where")


def with_leaving_node(program: Callable[[ClusterClient, Callable[[], None]], Awaitable[object]], *, delay: float) -> None:
    """Simulate a client with the contact n1, and three nodes with a service that replies after a delay in seconds.

    The program gets the client, and a function that makes n2 leave, which takes 3 s.
    """

    def spawn_service(system: ClusteredActorSystem) -> None:
        async def receive(ctx: Ctx, message: Where) -> None:
            await trio.sleep(delay)
            message.reply_to.tell(system.node_id)

        system.spawn(Behaviors.discoverable(Behaviors.receive(receive), key=WHERE), "service")
        system.on_shutdown("leave", partial(trio.sleep, 3))

    async def scenario(sim: Simulation) -> None:
        async with simulated_clusters.cluster(sim, messages=[Where]) as nodes:
            await nodes.form("n1", "n2", "n3", on_start=spawn_service)
            contacts = [("n1", simulated_clusters.PORT)]
            async with ClusterClient(contacts, simulated_clusters.NAME, env=sim.env("client")) as client:
                await trio.sleep(1)
                await program(client, sim.host("n2").terminate)

    simulate(scenario, 1)


async def find_services(client: ClusterClient) -> dict[str, ActorRef[Where]]:
    """The services that the client knows now, by node."""
    async with client.subscribe(WHERE) as listings:
        return {str(each.ref.address.host): each.ref for each in (await anext(listings)).instances}


def test_leaving_node_replies_to_the_asks_that_it_handles() -> None:
    """K5: it has left the cluster before its actor replies."""

    async def program(client: ClusterClient, leave: Callable[[], None]) -> None:
        service = (await find_services(client))["n2"]
        async with trio.open_nursery() as nursery:

            async def leave_later() -> None:
                await trio.sleep(0.5)
                leave()
                await trio.sleep(9.5)  # the node first waits one grace period for its service
                assert "n2" not in [member.node_id for member in client.members]

            nursery.start_soon(leave_later)
            assert await client.ask(service, Where, timeout=20) == "n2"

    with_leaving_node(program, delay=11)


def test_asks_of_services_do_not_wait_while_a_node_leaves() -> None:
    """Its services are on no other node, so the client does not look for another way to them."""
    durations = list[float]()

    async def ask(client: ClusterClient, service: ActorRef[Where]) -> None:
        before = trio.current_time()
        with suppress(AskError):  # it has just stopped
            await client.ask(service, Where)
        durations.append(trio.current_time() - before)

    async def program(client: ClusterClient, leave: Callable[[], None]) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(200):
                if number == 10:
                    leave()
                for service in (await find_services(client)).values():
                    nursery.start_soon(ask, client, service)
                await trio.sleep(0.05)
        assert len(await find_services(client)) == 2

    with_leaving_node(program, delay=0)
    assert max(durations) < 0.5


# --- Forwarded reply refs ---------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Slow:
    """Requests the number after a delay. Relays forward it to another node."""

    number: int
    reply_to: ActorRef[int]


def relay(node: ClusteredActorSystem, target: int) -> Callable[[str], Behavior[Slow]]:
    """Create entities that forward messages to the actor `slow` of another node."""

    def make(entity_id: str) -> Behavior[Slow]:
        def receive(ctx: Ctx, message: Slow) -> None:
            node.resolve(f"casty://{node.name}@node-{target}:{PORT}/slow").tell(message)

        return Behaviors.receive(receive)

    return make


def slow(ctx: Ctx, message: Slow) -> None:
    async def reply() -> None:
        await trio.sleep(0.1)
        message.reply_to.tell(message.number)

    ctx.start_soon(reply)


async def run_client(sim: Simulation, number: int, wrong: list[int]) -> None:
    async with make_client(sim, number, nodes=(number % 3 + 1,)) as client:
        relays: ActorRef[ShardEnvelope[Slow]] = client.entity_ref("relay", num_shards=9)

        async def ask(value: int) -> None:
            make = lambda r: ShardEnvelope(f"{value % 50}", Slow(value, r))  # noqa: E731 - shorter
            if await client.ask(relays, make, timeout=60) != value:
                wrong.append(value)

        async with trio.open_nursery() as nursery:
            for each in range(20):
                nursery.start_soon(ask, 1_000 * number + each)
        assert client.statistics().dropped == 0


@pytest.mark.long
def test_two_hundred_clients_of_three_nodes_get_their_own_replies() -> None:
    """K2: each client sends twenty asks. An actor replies after 100 ms, on a node that the client has no connection to."""
    wrong = list[int]()

    async def scenario(sim: Simulation) -> None:
        addresses = [(f"node-{number}", PORT) for number in (1, 2, 3)]
        async with AsyncExitStack() as stack:
            nodes = [make_node(sim, number, seed_nodes=addresses, messages=[Slow]) for number in (1, 2, 3)]
            for number, node in enumerate(nodes, 1):
                await stack.enter_async_context(node)
                node.spawn(Behaviors.receive(slow), "slow")
                node.spawn(Behaviors.sharded(relay(node, number % 3 + 1), num_shards=9), "relay")
            await nodes[0].wait_for(3)
            async with trio.open_nursery() as nursery:
                for number in range(200):
                    nursery.start_soon(run_client, sim, number, wrong)
            assert [node.report().dead_letters for node in nodes] == [0, 0, 0]

    simulate(scenario, 1)
    assert wrong == []
