"""Scenarios of the multi-node tests of Akka's and Akka.NET's cluster client, in the simulator.

The table lists the corresponding tests. They use Akka's settings (heartbeat 1 s, pause 3 s) where these matter.

| Akka | casty_trio |
| --- | --- |
| ClusterClientSpec 1: a service is visible on all four nodes | `test_spec_1_2_3_service_is_reachable_through_any_contact` |
| 2: `Send` to a path, whichever contact is used | same test |
| 3: `Ask` through the client | same test |
| 4: `Send` to one and `SendToAll` to two: three replies | `test_spec_4_send_reaches_one_and_send_to_all_reaches_all` |
| 5: client and receptionists report each other | `test_spec_5_client_and_contact_report_each_other` |
| 6: `ContactPointRemoved` of one that cannot be reached | `test_spec_6_crashed_contact_point_is_removed` |
| 7: hard exit of the contact | `test_spec_7_client_continues_after_its_contact_crashes`; `test_processes.py` |
| 8: isolated, healed without quarantine | `test_spec_8_isolated_client_reconnects_to_the_same_node` |
| 9: the node is started again on the same port | `test_spec_9_client_reconnects_to_a_restarted_node`; `test_processes.py` |
| ClusterClientStopSpec | `test_stop_spec_client_gives_up_when_the_cluster_is_gone` |
| ClusterClientHandoverSpec | `test_handover_spec_leaving_node_sends_its_clients_away` |
| ClusterClientDiscoverySpec | `test_discovery_spec_client_moves_to_a_new_cluster`, `..._skips_a_stale_address` |
| ClusterClientStartSpec (buffer 0 reports dropped messages) | `test_start_spec_unbuffered_message_is_dropped` |
| settings: buffer -1 and 10 001 refused | `test_changing_contacts.py`: `test_invalid_buffer_size_is_refused` |
| settings: no contacts refused | `test_entering_a_client.py`: `test_invalid_arguments_are_refused` |
| overflow drops the oldest | `test_changing_contacts.py`: `test_buffer_keeps_the_newest_messages` |
| overflow keeps the order and reply refs | `test_reconnecting.py` |
| stale timers | `test_changing_contacts.py`: `test_reconnect_timeout_starts_again_after_each_connection` |
| same contact lists from all nodes, spread over clients | `test_contact_points.py`: `test_each_client_...` |
| nodes that are (not) offered as contacts | `test_contact_points.py`: `test_leaving_and_unreachable_members_...` |
| custom serializers | `test_serializer.py` |

Two features of Akka have no counterpart. There is no tunnel actor, because replies use the connection of the ask. There are
no subscriptions that survive a new client after a discovery, because the client stays the same.
"""

import math
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, Settings
from casty_trio._base.interfaces.events import ClusterClientEvent
from casty_trio.errors import ConnectError, OutcomeUnknownError, ReconnectTimeoutError
from casty_trio.events import ClusterClientUp, Connected, ContactPointRemoved, ContactPoints, Disconnected, MessageDropped
from casty_trio.settings import ActorSettings, ClientSettings, LinkSettings
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster, cluster, run
from tests.helpers.internals import node_of, runtime_of

FOUR = ("n1", "n2", "n3", "n4")
AKKA = LinkSettings(keep_alive=1.0, dead_after=3.0)
DAY = 86_400.0


@dataclass(frozen=True)
class Hi:
    """Greeting. If it has a reply ref, the node replies with its name."""

    text: str
    reply_to: ActorRef[str] | None = None


Received = dict[str, list[str]]


def greeter(node: str, received: Received) -> Behavior[Hi]:
    def receive(ctx: ActorContext[Hi], message: Hi) -> None:
        received.setdefault(node, []).append(message.text)
        if message.reply_to is not None:
            message.reply_to.tell(node)

    return Behaviors.receive(receive)


Program = Callable[[Cluster, ClusterClient, Received], Awaitable[object]]


def run_with_client(
    program: Program,
    names: Iterable[str] = FOUR,
    *,
    contacts: Iterable[str] = ("n1", "n2"),
    link: LinkSettings = AKKA,
    on_downed: str = "raise",
    **settings: Any,
) -> None:
    """Run a program with a cluster that has a greeter for clients on each node, and with a client of it."""

    async def scenario(sim: Simulation) -> None:
        received: Received = {}

        async with cluster(sim, *names, messages=[Hi]) as nodes:
            await nodes.form(*names, on_start=lambda system: open_to_clients(system, received), on_downed=on_downed)

            async def run_client(env: Any, _: str) -> None:
                given = Settings(client=ClientSettings(**settings), link=link)
                points = [(name, PORT) for name in contacts]
                async with ClusterClient(points, NAME, settings=given, env=env) as client:
                    await program(nodes, client, received)

            await sim.host("c1").run(run_client)

    with patch("casty_trio._client.contact_points.MAX_LEARNED", 4):
        run(scenario)


def open_to_clients(system: ClusteredActorSystem, received: Received, path: str = "greeter") -> None:
    ref = system.spawn(greeter(system.node_id, received), path)
    system.client_receptionist().register_service(ref)


async def greet(client: ClusterClient, *, timeout: float = 10.0) -> str:
    node: str = await client.ask(client.service_ref("/greeter"), lambda r: Hi("ask", r), timeout=timeout)
    return node


def contact_name(client: ClusterClient) -> str:
    """Name of the node that the client is connected to."""
    assert client._parts.contact.connected is not None
    return client._parts.contact.connected.node_id


def allow_only(nodes: Cluster, name: str) -> None:
    """Allow traffic only between the client and this node."""
    for each in FOUR:
        nodes.sim.network.set_conditions(Conditions(stalled=each != name), between=("c1", each))


# --- ClusterClientSpec ------------------------------------------------------------------------------------------------


def test_spec_1_2_3_service_is_reachable_through_any_contact() -> None:
    """R1, K2, K7: a service on one node gets the messages and asks that clients send through each of the four nodes."""

    async def scenario(sim: Simulation) -> None:
        received: Received = {}
        async with cluster(sim, messages=[Hi]) as nodes:
            await nodes.form(*FOUR)
            open_to_clients(nodes.systems["n3"], received)
            await trio.sleep(1)

            async def run_client(env: Any, name: str) -> None:
                async with ClusterClient([("n" + name[1:], PORT)], NAME, env=env) as client:
                    assert contact_name(client) == "n" + name[1:]
                    client.send("/greeter", Hi(f"from {name}"))
                    assert await greet(client) == "n3"

            for number in range(1, 5):
                await sim.host(f"c{number}").run(run_client)
        assert received == {"n3": ["from c1", "ask", "from c2", "ask", "from c3", "ask", "from c4", "ask"]}

    run(scenario)


def test_spec_4_send_reaches_one_and_send_to_all_reaches_all() -> None:
    """K7: three messages arrive in all."""

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        for name in ("n2", "n3"):
            open_to_clients(nodes.systems[name], received, "second")
        await trio.sleep(1)
        client.send("/greeter", Hi("one", None), local_affinity=True)
        client.send_to_all("/second", Hi("all"))
        await trio.sleep(1)
        deliveries = sorted((node, text) for node, messages in received.items() for text in messages)
        assert deliveries == sorted([(contact_name(client), "one"), ("n2", "all"), ("n3", "all")])

    run_with_client(program)


def test_spec_5_client_and_contact_report_each_other() -> None:
    """K3: the client reports the four contact points. Only the node that it is connected to reports the client."""

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        async with client.events(ContactPoints) as events:
            first = await anext(events)
        assert isinstance(first, ContactPoints)
        assert set(first.points) == {(name, PORT) for name in FOUR}
        for name, system in nodes.systems.items():
            async with system.events(ClusterClientEvent) as clients:
                with trio.move_on_after(1) as scope:
                    up = await anext(clients)
                    assert isinstance(up, ClusterClientUp)
                    assert up.uid == client._parts.runtime.identity.uid
            assert scope.cancelled_caught == (name != contact_name(client))

    run_with_client(program)


def test_spec_6_crashed_contact_point_is_removed() -> None:
    """K3: the node crashes while the client is isolated from all nodes. The client learns of it within 10 s after the
    isolation.

    Akka's client also forgets given contact points. This one keeps them, so that it can reconnect if all learnt ones are
    gone.
    """

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        allow_only(nodes, "")
        nodes.sim.host("n4").crash()
        await trio.sleep(30)
        async with client.events(ContactPointRemoved) as removals:
            for name in FOUR:
                nodes.sim.network.set_conditions(Conditions(), between=("c1", name))
            with trio.fail_after(10):
                assert await anext(removals) == ContactPointRemoved("n4", PORT)
        assert await greet(client) != "n4"

    run_with_client(program)


def test_spec_7_client_continues_after_its_contact_crashes() -> None:
    """K3, K5: the next message goes to another node, which gets none of the earlier ones."""

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        for number in range(5):
            client.send("/greeter", Hi(f"before {number}"), local_affinity=True)
        await trio.sleep(1)
        old_contact = contact_name(client)
        assert received == {old_contact: [f"before {number}" for number in range(5)]}
        received.clear()
        async with client.events(Connected) as connections:
            await anext(connections)
            nodes.sim.host(old_contact).crash()
            await anext(connections)
        new_contact = contact_name(client)
        assert new_contact != old_contact
        client.send("/greeter", Hi("after"), local_affinity=True)
        await trio.sleep(1)
        assert received == {new_contact: ["after"]}
        async with client.events(ContactPoints) as events:
            with trio.fail_after(60):
                async for event in events:
                    assert isinstance(event, ContactPoints)
                    if {host for host, _ in event.points} == set(FOUR) - {old_contact}:
                        break

    run_with_client(without_given_contacts(program))


def without_given_contacts(program: Program) -> Program:
    """Let the client forget the given contact points, as Akka's client does, so that only learnt ones remain."""

    async def wrapped(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        client._parts.finder.seeds = ()
        await program(nodes, client, received)

    return wrapped


def test_spec_8_isolated_client_reconnects_to_the_same_node() -> None:
    """K3, K4: the client is isolated from the only node for a minute.

    Akka's client loses messages of this time. This one holds those that were sent after it had noticed the isolation.
    """

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        uid = runtime_of(nodes.systems["n1"]).uid
        nodes.sim.network.set_conditions(Conditions(stalled=True), between=("c1", "n1"))
        async with client.events(Disconnected) as disconnections:
            await anext(disconnections)
        client.send("/greeter", Hi("held"))
        await trio.sleep(60)
        assert received == {}
        nodes.sim.network.set_conditions(Conditions(), between=("c1", "n1"))
        assert await greet(client) == "n1"
        assert received == {"n1": ["held", "ask"]}
        [row] = client.members
        assert row.uid == uid

    run_with_client(program, ("n1",), contacts=("n1",))


def test_spec_9_client_reconnects_to_a_restarted_node() -> None:
    """K3: the node restarts with the same address. The client reports the loss and the new connection."""

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        async with client.events(Disconnected) as disconnections, client.events(Connected) as connections:
            await anext(connections)
            before = client.members[0].uid
            nodes.sim.host("n1").crash(reset=True)
            await anext(disconnections)
            await trio.sleep(1)
            nodes.start("n1", on_start=lambda system: open_to_clients(system, received))
            with trio.fail_after(10):
                await anext(connections)
        assert client.members[0].uid != before
        assert await greet(client) == "n1"

    run_with_client(program, ("n1",), contacts=("n1",))


# --- The other specs --------------------------------------------------------------------------------------------------


def test_stop_spec_client_gives_up_when_the_cluster_is_gone() -> None:
    """K3: the block ends with `ReconnectTimeoutError` within 10 s, with ``reconnect_timeout`` 3 s."""
    durations: list[float] = []

    async def scenario(sim: Simulation) -> None:
        settings = Settings(client=ClientSettings(reconnect_timeout=3.0), link=LinkSettings(keep_alive=1.0, dead_after=1.0))
        async with cluster(sim, "n1", "n2") as nodes:
            await nodes.form("n1", "n2")

            async def run_client(env: Any, _: str) -> None:
                crashed_at = trio.current_time()
                try:
                    async with ClusterClient([("n1", PORT)], NAME, settings=settings, env=env):
                        for name in ("n1", "n2"):
                            sim.host(name).crash()
                        crashed_at = trio.current_time()
                        await trio.sleep_forever()
                except ReconnectTimeoutError as error:
                    assert "no contact to shop for 3 s" in str(error)  # noqa: PT017 - other errors must pass
                    durations.append(trio.current_time() - crashed_at)

            await sim.host("c1").run(run_client)

    run(scenario)
    assert 3.0 <= durations[0] <= 10.0


def test_handover_spec_leaving_node_sends_its_clients_away() -> None:
    """K3: within 5 s. With a day between heartbeats, only the message of the leaving node can cause this."""

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        old_contact = contact_name(client)
        async with client.events(Connected) as connections:
            await anext(connections)
            with trio.fail_after(5):
                nodes.sim.host(old_contact).terminate()
                await anext(connections)
        assert contact_name(client) != old_contact
        with trio.fail_after(5):
            while old_contact in {member.node_id for member in client.members}:  # noqa: ASYNC110 - its actors still reply
                await trio.sleep(0.1)
        assert (old_contact, PORT) not in client.contact_points
        assert await greet(client) != old_contact

    rare_heartbeats = LinkSettings(keep_alive=DAY, dead_after=DAY)
    run_with_client(without_given_contacts(program), ("n1", "n2", "n3"), contacts=("n1",), link=rare_heartbeats)


def test_leaving_node_accepts_no_new_clients() -> None:
    """K3: it has sent its clients away already, and would not send these away."""

    async def delay() -> None:
        await trio.sleep(8)

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        old_contact = contact_name(client)
        nodes.systems[old_contact].on_shutdown("leave", delay)
        async with client.events(Connected) as connections:
            await anext(connections)
            nodes.sim.host(old_contact).terminate()
            await anext(connections)
        with pytest.raises(ConnectError):
            async with ClusterClient([(old_contact, PORT)], NAME, connect_timeout=3, env=nodes.sim.env("c2")):
                pytest.fail("the client connected")

    run_with_client(program, ("n1", "n2"))


def test_client_leaves_a_contact_that_is_no_member_any_more() -> None:
    """K3: the contact is cut off from the other nodes, is down, and looks for its cluster. The client reaches all nodes."""

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        assert contact_name(client) == "n3"
        nodes.split(["n3"], ["n1", "n2"])
        await trio.sleep(30)
        assert contact_name(client) != "n3"
        assert await greet(client) != "n3"

    run_with_client(program, ("n1", "n2", "n3"), contacts=("n3",), on_downed="rejoin")


def test_contact_that_is_no_member_any_more_replies_to_open_asks() -> None:
    """K5: it is down, and an actor on it works on the ask for 2 s more."""

    async def reply_later(ctx: ActorContext[Hi], message: Hi) -> None:
        await trio.sleep(3)
        assert message.reply_to is not None
        message.reply_to.tell("done")

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        system = nodes.systems["n3"]
        system.client_receptionist().register_service(system.spawn(Behaviors.receive(reply_later), "slow"))
        await trio.sleep(1)

        async def down_contact() -> None:
            await trio.sleep(1)
            nodes.systems["n1"].down("n3")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(down_contact)
            reply: str = await client.ask(client.service_ref("/slow"), lambda r: Hi("ask", r), timeout=10)
            assert reply == "done"
        await trio.sleep(5)
        assert contact_name(client) != "n3"

    run_with_client(program, ("n1", "n2", "n3"), contacts=("n3",), on_downed="rejoin")


def run_with_discovery(program: Callable[[Cluster, ClusterClient, list[str], Received], Awaitable[object]]) -> None:
    """Run a client without contact points whose discovery returns the nodes in a list, first only ``n1``."""

    async def scenario(sim: Simulation) -> None:
        received: Received = {}
        discovered = ["n1"]

        async def find() -> list[tuple[str, int]]:
            return [(name, PORT) for name in discovered]

        async with cluster(sim, messages=[Hi]) as nodes:
            await nodes.form("n1", on_start=lambda system: open_to_clients(system, received))

            async def run_client(env: Any, _: str) -> None:
                settings = Settings(link=AKKA)
                async with ClusterClient(find, NAME, settings=settings, env=env) as client:
                    assert await greet(client) == "n1"
                    await program(nodes, client, discovered, received)

            await sim.host("c1").run(run_client)

    run(scenario)


def start_new_cluster(nodes: Cluster, name: str, received: Received) -> None:
    """Start a node that forms a new cluster."""
    nodes.start(name, seed_nodes=[], on_start=lambda system: open_to_clients(system, received))


def test_discovery_spec_client_moves_to_a_new_cluster() -> None:
    """K3: the only node leaves, and the discovery returns a node of a new cluster. The client connects to it within 10 s."""

    async def program(nodes: Cluster, client: ClusterClient, discovered: list[str], received: Received) -> None:
        nodes.sim.host("n1").terminate()
        discovered.clear()
        await nodes.wait_ended("n1")
        start_new_cluster(nodes, "n2", received)
        await nodes.wait_formed("n2")
        discovered.append("n2")
        with trio.fail_after(10):
            assert await greet(client, timeout=math.inf) == "n2"

    run_with_discovery(program)


def test_discovery_spec_client_skips_a_stale_address() -> None:
    """K3: the discovery still returns a killed node besides a new one. The client connects to the new one within 20 s."""

    async def program(nodes: Cluster, client: ClusterClient, discovered: list[str], received: Received) -> None:
        nodes.sim.host("n1").crash()
        await trio.sleep(5)
        start_new_cluster(nodes, "n3", received)
        await nodes.wait_formed("n3")
        discovered.append("n3")
        with trio.fail_after(20):
            assert await greet(client, timeout=math.inf) == "n3"
        assert contact_name(client) == "n3"

    run_with_discovery(program)


def test_start_spec_unbuffered_message_is_dropped(caplog: pytest.LogCaptureFixture) -> None:
    """K4: an event and the log report it."""

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        async with client.events(Disconnected) as disconnections:
            nodes.sim.host("n1").crash(reset=True)
            await anext(disconnections)
        async with client.events(MessageDropped) as drops:
            with caplog.at_level("INFO", "casty_trio.client"):
                client.send("/greeter", Hi("into the void"))
            assert await anext(drops) == MessageDropped("there is no contact")
        assert "a message was dropped: there is no contact" in caplog.text
        assert client.statistics().dropped == 1
        assert received == {}

    run_with_client(program, ("n1",), contacts=("n1",), buffer=0)


def test_node_that_left_and_keeps_running_has_no_clients() -> None:
    """K3, C8: ``leave()`` within a block sends the clients to other nodes, as the end of the block does. The node accepts
    no new ones."""

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        old_contact = contact_name(client)
        system = nodes.systems[old_contact]
        async with client.events(Connected) as connections, trio.open_nursery() as nursery:
            await anext(connections)
            nursery.start_soon(system.leave)
            with trio.fail_after(5):
                await anext(connections)
        assert contact_name(client) != old_contact
        assert await greet(client) != old_contact
        assert runtime_of(system).running
        assert not [each for each in node_of(system).connections if each.peer is None]
        with pytest.raises(ConnectError):
            async with ClusterClient([(old_contact, PORT)], NAME, connect_timeout=5, env=nodes.sim.env("c2")):
                pytest.fail("the client connected")
        with trio.fail_after(5):
            while (old_contact, PORT) in client.contact_points:  # noqa: ASYNC110 - the other node learns of it later
                await trio.sleep(0.1)

    rare_heartbeats = LinkSettings(keep_alive=DAY, dead_after=DAY)
    run_with_client(without_given_contacts(program), ("n1", "n2", "n3"), contacts=("n1",), link=rare_heartbeats)


def test_long_ask_does_not_keep_the_client_at_a_leaving_contact() -> None:
    """K3, K5: the client changes its contact within 10 s after the drain (C8). The outcome of the ask is unknown."""

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        old_contact = contact_name(client)
        system = nodes.systems[old_contact]
        silent: ActorRef[Hi] = system.spawn(Behaviors.receive(lambda ctx, message: None), "silent")
        system.client_receptionist().register_service(silent)

        async def ask_and_fail() -> None:
            with pytest.raises(OutcomeUnknownError):
                _: str = await client.ask(client.service_ref("/silent"), lambda r: Hi("ask", r), timeout=600)

        async with client.events(Connected) as connections, trio.open_nursery() as nursery:
            await anext(connections)
            nursery.start_soon(ask_and_fail)
            await trio.sleep(1)
            nursery.start_soon(system.leave)
            with trio.fail_after(ActorSettings().grace + 10):
                await anext(connections)
                assert await greet(client) != old_contact

    run_with_client(without_given_contacts(program), ("n1", "n2", "n3"), contacts=("n1",))


def test_leaving_node_sends_away_a_client_that_receives_a_stream() -> None:
    """K3: callers of `send` keep the connection full."""

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        old_contact, readers = contact_name(client), list[ActorRef[str]]()
        system = nodes.systems[old_contact]

        def receive(ctx: ActorContext[Hi], message: Hi) -> None:
            assert message.reply_to is not None
            readers.append(message.reply_to)

        system.client_receptionist().register_service(system.spawn(Behaviors.receive(receive), "streamer"))
        reader: Behavior[str] = Behaviors.receive(lambda ctx, message: None)
        client.send("/streamer", Hi("start", client.spawn(reader)))
        await trio.sleep(1)
        nodes.sim.network.set_conditions(Conditions(rate=8_000_000), between=("c1", old_contact))

        async def keep_sending() -> None:
            while True:
                await readers[0].send("." * 50_000)
                await trio.sleep(0.001)

        async with client.events(Connected) as connections, trio.open_nursery() as nursery:
            await anext(connections)
            for _ in range(10):
                nursery.start_soon(keep_sending)
            await trio.sleep(2)
            nursery.start_soon(system.leave)
            with trio.fail_after(5):
                await anext(connections)
            nursery.cancel_scope.cancel()

    run_with_client(without_given_contacts(program), ("n1", "n2", "n3"), contacts=("n1",))


def test_goodbye_to_a_crashed_contact_is_not_sent_to_the_next() -> None:
    """K3, K5: the unsent messages of the old connection go to the next contact, except the goodbye of the client."""

    async def program(nodes: Cluster, client: ClusterClient, received: Received) -> None:
        old_contact = contact_name(client)
        nodes.sim.network.set_conditions(Conditions(stalled=True), one_way=("c1", old_contact))
        for number in range(10):
            client.send("/greeter", Hi(f"{number} {'.' * 50_000}"))
        await trio.sleep(0.5)
        async with client.events(Connected) as connections, trio.open_nursery() as nursery:
            await anext(connections)
            nursery.start_soon(nodes.systems[old_contact].leave)
            await trio.sleep(LinkSettings().close_timeout + 0.5)  # the node first waits for the reply to its withdrawal
            assert client._parts.contact.link is not None
            assert client._parts.contact.link.statistics().queued > 50_000
            nodes.sim.host(old_contact).crash()
            with trio.fail_after(15):
                await anext(connections)
            nursery.cancel_scope.cancel()
        assert await greet(client) != old_contact
        await trio.sleep(1)
        arrived = sorted(
            int(text.split()[0]) for name in received if name != old_contact for text in received[name] if text != "ask"
        )
        assert arrived, "unsent messages go to the next contact, which may choose the service of the dead node again"
        assert arrived == sorted(set(arrived))

    rare_heartbeats = LinkSettings(keep_alive=DAY, dead_after=DAY)
    run_with_client(without_given_contacts(program), ("n1", "n2", "n3"), contacts=("n1",), link=rare_heartbeats)
