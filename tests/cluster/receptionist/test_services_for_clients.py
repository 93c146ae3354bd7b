"""Services for clients: listings, subscriptions and messages to services (R1, R2, K7)."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from casty_trio import (
    ActorAddress,
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    Listing,
    ServiceKey,
)
from casty_trio._base.errors import ProtocolError
from casty_trio._base.interfaces.services import ServiceEntry
from casty_trio._client.refs import ClientRef
from casty_trio._wire.transport import messages as listings
from casty_trio._wire.transport.messages import ServiceRow, ServicesFrame, frames_of
from casty_trio.errors import RequestRefusedError, SettingsError, SystemClosedError, UnknownActorError
from casty_trio.events import ClientEvent, TopologySnapshot
from casty_trio.settings import LinkSettings
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster, cluster, run
from tests.helpers.internals import node_of, runtime_of

THREE = ("n1", "n2", "n3")


@dataclass(frozen=True)
class Say:
    text: str
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Open:
    """Requests a ref to a new actor that is not exposed to clients."""

    reply_to: ActorRef[ActorRef[str]]


@dataclass(frozen=True)
class Tell:
    """Makes the service send "hello" to another ref."""

    to: ActorRef[str]
    reply_to: ActorRef[bool]


Message = Say | Open | Tell
ECHO: ServiceKey[Message] = ServiceKey("echo")


def echo(name: str, received: list[str]) -> Behavior[Message]:
    def receive(ctx: ActorContext[Message], message: Message) -> None:
        match message:
            case Say(text, reply_to):
                reply_to.tell(f"{text} from {name}")
            case Open(reply_to):

                def private(ctx: ActorContext[str], text: str) -> None:
                    received.append(text)

                reply_to.tell(ctx.spawn(Behaviors.receive(private)))
            case Tell(to, reply_to):
                to.tell("hello")
                reply_to.tell(True)

    return Behaviors.receive(receive)


def spawn_echo(system: ClusteredActorSystem, received: list[str] | None = None) -> None:
    behavior = echo(system.node_id, received if received is not None else [])
    system.spawn(Behaviors.discoverable(behavior, key=ECHO), "echo")


def locations(listing: Listing[Any]) -> list[str]:
    return [f"{instance.node[0] if instance.node else ''}{instance.ref.path}" for instance in listing.instances]


async def ask_echo(client: ClusterClient, ref: ActorRef[Message], **options: Any) -> str:
    reply: str = await client.ask(ref, lambda r: Say("hello", r), **options)
    return reply


async def ask_to_tell(client: ClusterClient, ref: ActorRef[Message], to: ActorRef[str]) -> bool:
    done: bool = await client.ask(ref, lambda r: Tell(to, r))
    return done


def with_client(
    program: Callable[[Simulation, Cluster, ClusterClient], Awaitable[object]],
    names: tuple[str, ...] = THREE,
    start: Callable[[ClusteredActorSystem], None] | None = spawn_echo,
) -> None:
    """Run a program with a cluster and a client. The client's first contact is n1."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, messages=[str, Say, Open, Tell]) as nodes:
            await nodes.form(*names, **({"on_start": start} if start is not None else {}))
            await trio.sleep(0.5)

            async def run_client(env: Any, _: str) -> None:
                contacts = [(name, PORT) for name in names]
                async with ClusterClient(contacts, NAME, env=env) as client:
                    await program(sim, nodes, client)

            await sim.host("c1").run(run_client)

    run(scenario)


def test_client_finds_services_immediately_and_asks_them_directly() -> None:
    """R1, K1: the client knows all services when its block starts, and connects to their nodes."""

    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        listing = client.lookup(ECHO)
        assert locations(listing) == ["n1/echo", "n2/echo", "n3/echo"]
        assert [await ask_echo(client, each.ref) for each in listing.instances] == [f"hello from n{n}" for n in (1, 2, 3)]
        assert client.statistics().direct_connections == 2
        assert not client.lookup(ServiceKey[Message]("nothing"))
        assert [(entry.key, entry.node) for entry in client.topology.registry] == [("echo", (name, PORT)) for name in THREE]

    with_client(program)


def test_client_gets_listing_changes_in_order() -> None:
    """R2: the complete listing first, then one listing for each change. R1: a stopped service cannot be reached."""

    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        async with client.subscribe(ECHO) as listings:
            assert locations(await anext(listings)) == ["n1/echo", "n2/echo", "n3/echo"]
            two = nodes.systems["n2"]
            ref = two.actor_at("/echo")
            assert ref is not None
            old = client.lookup(ECHO).instances[1].ref
            await two.stop(ref)
            assert locations(await anext(listings)) == ["n1/echo", "n3/echo"]
            with pytest.raises(UnknownActorError, match="not exposed to clients, or has stopped"):
                await ask_echo(client, old)
            spawn_echo(two)
            assert locations(await anext(listings)) == ["n1/echo", "n2/echo", "n3/echo"]
            with pytest.raises(UnknownActorError):
                await ask_echo(client, old)
            sim.host("n3").crash()
            assert locations(await anext(listings)) == ["n1/echo", "n2/echo"]
            with trio.move_on_after(10) as scope:
                await anext(listings)
            assert scope.cancelled_caught, "nothing has changed"

    with_client(program)


def test_client_with_a_new_contact_gets_only_changes() -> None:
    """R2, K3: the new contact sends all services, and the subscriber gets a listing only if something has changed."""

    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        async with client.subscribe(ECHO) as listings:
            assert len((await anext(listings)).instances) == 3
            contact = client._parts.contact.link
            assert contact is not None
            name = contact.peer.node_id
            sim.host(name).crash()
            remaining = [f"{each}/echo" for each in THREE if each != name]
            assert locations(await anext(listings)) == remaining
            assert client.statistics().connections >= 2
            for instance in client.lookup(ECHO).instances:
                assert (await ask_echo(client, instance.ref)).startswith("hello")

    with_client(program)


def test_subscription_ends_with_the_client() -> None:
    saved: list[Any] = []

    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        manager = client.subscribe(ECHO, capacity=1)
        listings = await manager.__aenter__()
        saved.extend([manager, listings, client, client.subscribe(ECHO), client.events(ClientEvent)])
        with pytest.raises(SettingsError, match="capacity"):
            async with client.subscribe(ECHO, capacity=0):
                pass
        with pytest.raises(SettingsError, match="key must be"):
            client.lookup("echo")  # type: ignore[arg-type]

    with_client(program, names=("n1",))

    async def use_after_end() -> None:
        manager, listings, client, *late = saved
        assert [locations(each) async for each in listings] == [["n1/echo"]]
        await manager.__aexit__(None, None, None)
        with pytest.raises(SystemClosedError):
            client.lookup(ECHO)
        for each in late:  # nothing would end such an iteration
            with pytest.raises(SystemClosedError, match="there will be no more"):
                await each.__aenter__()

    trio.run(use_after_end)


def test_client_cannot_reach_actors_that_are_not_exposed() -> None:
    """K7: neither by path, nor by address, nor by a message to a service that contains a forged ref."""
    received: list[str] = []

    def start(system: ClusteredActorSystem) -> None:
        spawn_echo(system, received)

        def private(ctx: ActorContext[str], text: str) -> None:
            received.append(text)

        system.spawn(Behaviors.receive(private), "private")

    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        service = client.lookup(ECHO).instances[0].ref
        for name in ("n1", "n2"):
            system = nodes.systems[name]
            private = system.actor_at("/private")
            assert private is not None
            for address in (private.address, ActorAddress(NAME, "/private", name, PORT), ActorAddress(NAME, "/private")):
                forged = ClientRef(client._parts.refs, address)
                forged.tell("psst")
                with pytest.raises(UnknownActorError, match="is not exposed to clients"):
                    await client.ask(forged, lambda r: "psst")
                with pytest.raises(RequestRefusedError, match="is not exposed to clients, and was not sent"):
                    await client.ask(service, lambda r, ref=forged: Tell(ref, r))
            echo_there = system.actor_at("/echo")
            assert echo_there is not None
            any_incarnation = ClientRef(
                client._parts.refs, ActorAddress(NAME, "/echo", name, PORT, runtime_of(system).uid, 0)
            )
            with pytest.raises(UnknownActorError, match="is not exposed to clients"):
                await ask_echo(client, any_incarnation)
        await trio.sleep(1)
        assert received == []

    with_client(program, names=("n1", "n2"), start=start)


def test_client_may_send_refs_that_it_has_received() -> None:
    """K7: to any service; but it cannot ask an actor that is not exposed."""
    received: list[str] = []

    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        one, two = (each.ref for each in client.lookup(ECHO).instances)
        private: ActorRef[str] = await client.ask(one, Open)
        with pytest.raises(UnknownActorError):
            await client.ask(private, lambda r: "psst")
        assert await ask_to_tell(client, one, private)
        await trio.sleep(0.5)
        assert received == ["hello"]
        other: Any = two
        assert await ask_to_tell(client, one, other)

    with_client(program, names=("n1", "n2"), start=lambda system: spawn_echo(system, received))


def test_client_may_send_refs_that_it_has_received_before_their_node_became_its_contact() -> None:
    """K7: it keeps its direct connection to that node."""
    received: list[str] = []

    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        two = next(each.ref for each in client.lookup(ECHO).instances if each.node and each.node[0] == "n2")
        first: ActorRef[str] = await client.ask(two, Open)
        sim.network.cut("c1", "n1")
        await trio.sleep(1)
        second: ActorRef[str] = await client.ask(two, Open)
        await trio.sleep(60)  # meanwhile, it also uses the new connection for messages to the service
        for ref in (first, second):
            assert await ask_to_tell(client, two, ref)
        await trio.sleep(1)
        assert received == ["hello"] * 2

    with_client(program, names=("n1", "n2"), start=lambda system: spawn_echo(system, received))


def test_node_remembers_the_latest_refs_sent_to_a_client(monkeypatch: pytest.MonkeyPatch) -> None:
    """K7: the client may send only these refs back, and only to the node that sent them."""
    monkeypatch.setattr("casty_trio._cluster.remote.ref_resolver.MAX_SENT_REFS", 3)

    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        one, two = (each.ref for each in client.lookup(ECHO).instances)
        first, second, third = [await client.ask(one, Open) for _ in range(3)]
        [connection] = [each for each in node_of(nodes.systems["n1"]).connections if each.peer is None]
        first_local: Any = nodes.systems["n1"].actor_at(first.path)
        connection.write_ref(first_local)  # sending it again makes it the latest
        fourth = await client.ask(one, Open)
        assert len(connection.sent_refs) == 3
        for ref in (first, third, fourth):
            assert await ask_to_tell(client, one, ref)
        for service, ref in ((one, second), (two, first)):
            with pytest.raises(RequestRefusedError, match="was not sent to this one"):
                await ask_to_tell(client, service, ref)

    with_client(program, names=("n1", "n2"))


def test_contact_forwards_messages_for_services_of_other_nodes() -> None:
    """W8, K1: the contact forwards a message if the client cannot connect to the node of the service. It does so even if
    an actor with the same path and incarnation lives on the contact. Messages for removed members are refused."""

    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        one, two = (each.ref for each in client.lookup(ECHO).instances)
        assert one.address.incarnation == two.address.incarnation
        contact = client._parts.contact.link
        assert contact is not None
        remote = two if contact.peer.node_id == "n1" else one
        client._parts.router._lost = {remote.address.uid: (1, trio.current_time() + 100)}
        assert await ask_echo(client, remote) == f"hello from {'n2' if contact.peer.node_id == 'n1' else 'n1'}"
        removed_ref = ClientRef(client._parts.refs, replace(remote.address, uid=5))
        with pytest.raises(UnknownActorError, match="or its node has left or was removed"):
            await ask_echo(client, removed_ref)

    with_client(program, names=("n1", "n2"))


def test_many_services_are_sent_in_several_frames() -> None:
    """R1: no frame is larger than a link accepts."""
    entries = [ServiceEntry("k" * 200, ActorAddress(NAME, f"/{'p' * 100}{n}", "n1", PORT, 7, n + 1)) for n in range(3_000)]
    frames = [listings.unpack(ServicesFrame, body) for body in frames_of(0, 5, entries)]
    assert len(frames) > 1
    assert [frame.more for frame in frames] == [True] * (len(frames) - 1) + [False]
    assert [row.entry(NAME) for frame in frames for row in frame.added] == entries
    assert max(len(body) for body in frames_of(0, 5, entries)) < 512 * 1024
    [no_entries] = frames_of(3, 4, [])
    assert listings.unpack(ServicesFrame, no_entries) == ServicesFrame(3, 4, False, (), ())
    [removed] = frames_of(3, 4, [], entries[:1])
    assert [row.entry(NAME) for row in listings.unpack(ServicesFrame, removed).removed] == entries[:1]

    def start(system: ClusteredActorSystem) -> None:
        for number in range(1_500):
            key: ServiceKey[str] = ServiceKey(f"{'k' * 150}{number % 3}")
            system.spawn(Behaviors.discoverable(Behaviors.ignore(), key=key), f"{'p' * 100}{number}")

    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        key: ServiceKey[str] = ServiceKey(f"{'k' * 150}0")
        assert len(client.lookup(key).instances) == 500
        assert len(client.topology.registry) == 1_500
        ref = nodes.systems["n1"].actor_at(f"/{'p' * 100}0")
        assert ref is not None
        await nodes.systems["n1"].stop(ref)
        await trio.sleep(0.5)
        assert len(client.lookup(key).instances) == 499
        assert len(client.topology.registry) == 1_499

    with_client(program, names=("n1",), start=start)


MANY: ServiceKey[str] = ServiceKey("many")
ROW = ServiceRow("a", "n1", 1, 2, "/a", 3)


def test_client_gets_more_services_than_fit_into_its_queue() -> None:
    """R1, K1: the client is ready immediately, and gets the services as fast as its link accepts them."""
    small = LinkSettings(max_frame=16_384, max_message=32_768, queue=32_768)

    def start(system: ClusteredActorSystem) -> None:
        for number in range(600):
            system.spawn(Behaviors.discoverable(Behaviors.ignore(), key=MANY), f"{'p' * 100}{number}")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, messages=[str, Say, Open, Tell], settings=small) as nodes:
            await nodes.form("n1", on_start=start)

            async def run_client(env: Any, _: str) -> None:
                async with ClusterClient([("n1", PORT)], NAME, env=env) as client, client.subscribe(MANY) as listing_changes:
                    async for listing in listing_changes:
                        if len(listing.instances) == 600:
                            break
                    assert client.statistics().connections == 1

            with trio.fail_after(30):
                await sim.host("c1").run(run_client)

    run(scenario)


def test_client_refuses_inconsistent_service_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    """W2: inconsistent frames are a protocol error. A new connection starts with all services again."""

    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        services = client._parts.listings
        services.on_disconnect()
        services.on_frame(memoryview(listings.pack(ServicesFrame(0, 5, False, (ROW, ROW), ()))))
        assert len(services.registry) == 1
        with pytest.raises(ProtocolError, match="from version 4 on, and 5 is known"):
            services.on_frame(memoryview(listings.pack(ServicesFrame(4, 6, False, (ROW,), ()))))
        services.on_frame(memoryview(listings.pack(ServicesFrame(5, 6, True, (), (ROW, ROW)))))
        assert len(services.registry) == 1
        services.on_frame(memoryview(listings.pack(ServicesFrame(5, 6, False, (), ()))))
        assert not services.registry
        services.on_frame(memoryview(listings.pack(ServicesFrame(6, 7, True, (ROW,), ()))))
        services.on_disconnect()
        services.on_frame(memoryview(listings.pack(ServicesFrame(0, 2, False, (), ()))))
        assert not services.registry
        services.on_frame(memoryview(listings.pack(ServicesFrame(0, 3, True, (ROW,), ()))))
        # The rest of version 3 was lost because the link was full.
        services.on_frame(memoryview(listings.pack(ServicesFrame(0, 4, False, (), ()))))
        assert not services.registry
        services.on_frame(memoryview(listings.pack(ServicesFrame(4, 5, True, (ROW,), ()))))
        # Then the node sends all services of that version.
        services.on_frame(memoryview(listings.pack(ServicesFrame(0, 5, False, (), ()))))
        assert not services.registry
        monkeypatch.setattr("casty_trio._client.listings.MAX_SERVICES", 50)
        for _ in range(50):
            services.on_frame(memoryview(listings.pack(ServicesFrame(4, 5, True, (), ()))))
        with pytest.raises(ProtocolError, match="more than 50 services"):
            services.on_frame(memoryview(listings.pack(ServicesFrame(4, 5, True, (), ()))))
        services.on_disconnect()
        for body in (b"\xc1", b"\x95\x00\x00\xc2\x90\x90", listings.pack(ServicesFrame(-1, 1, False, (), ()))):
            with pytest.raises(ProtocolError, match="malformed"):
                services.on_frame(memoryview(body))

    with_client(program, names=("n1",))


def test_nodes_and_clients_have_the_same_listings() -> None:
    async def program(sim: Simulation, nodes: Cluster, client: ClusterClient) -> None:
        snapshot = client.topology
        assert isinstance(snapshot, TopologySnapshot)
        for name in THREE:
            assert locations(await nodes.systems[name].lookup(ECHO)) == locations(client.lookup(ECHO))

    with_client(program)
