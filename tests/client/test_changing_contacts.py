"""Connection of a client to its cluster: lost contacts, contact points, the buffer and `reconnect_timeout`."""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
import trio
import trio.testing

from casty_trio import Behavior, Behaviors, ClusterClient, Settings, ShardEnvelope
from casty_trio._base.errors import LinkFullError
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.messages import pack_reply
from casty_trio.errors import (
    ConnectError,
    MailboxFullError,
    OutcomeUnknownError,
    ReconnectTimeoutError,
    SettingsError,
    SystemClosedError,
)
from casty_trio.events import (
    ClientEvent,
    Connected,
    ContactPointAdded,
    ContactPointRemoved,
    ContactPoints,
    Disconnected,
    Event,
    Lagged,
    MemberUp,
    MessageDropped,
)
from casty_trio.settings import ClientSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.client.desks import contact_of
from tests.client.fake_nodes import fake_node
from tests.helpers.internals import node_of, services_of
from tests.sim.shop import (
    PORT,
    Carts,
    Fill,
    GetAll,
    Host,
    Ignore,
    Put,
    carts_of,
    entity_request,
    make_client,
    make_node,
    open_shop,
)

ADDRESSES = tuple((f"node-{number}", PORT) for number in range(1, 5))


def cluster(
    program: Callable[[Simulation, list[Host], ClusterClient], Awaitable[object]],
    *,
    size: int = 3,
    deadline: float = 3_600.0,
    **settings: Any,
) -> None:
    """Simulate a cluster whose nodes can be stopped and killed, and a client that is given only the first node."""

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            hosts = [
                Host(sim, nursery, number, seed_nodes=ADDRESSES[:size], required_quorum=size)
                for number in range(1, size + 1)
            ]
            async with trio.open_nursery() as starting:
                for host in hosts:
                    starting.start_soon(host.start)
            async with make_client(sim, settings=Settings(client=ClientSettings(**settings))) as client:
                await program(sim, hosts, client)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1, deadline=deadline)


def isolate(sim: Simulation, *, stalled: bool = True, nodes: int = 3) -> None:
    """Block all traffic between the client and the nodes, or allow it again."""
    for number in range(1, nodes + 1):
        sim.network.set_conditions(Conditions(stalled=stalled), between=("client-1", f"node-{number}"))


# --- Lost contacts ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["stop", "kill"])
def test_client_outlives_its_given_contact_points(how: str) -> None:
    """K3: it is given one of four nodes, and continues with those that it learns from the cluster."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        carts = carts_of(client)
        assert set(client.contact_points) == set(ADDRESSES)
        for remaining in (3, 2):
            contact = contact_of(hosts, client)
            async with client.events(Connected) as connections:
                await anext(connections)  # the current connection
                async with trio.open_nursery() as nursery:
                    before = trio.current_time()
                    nursery.start_soon(contact.stop if how == "stop" else contact.kill)
                    await anext(connections)
                    assert trio.current_time() - before < 5
            hosts.remove(contact)
            assert len(hosts) == remaining
            for host in hosts:  # otherwise the next loss would leave no majority
                with trio.fail_after(20):
                    while len(host.node.members) > remaining:  # noqa: ASYNC110 - there is no event for it
                        await trio.sleep(0.1)
            for number in range(20):
                assert await client.ask(carts, entity_request(f"{number}", GetAll), timeout=20) == ()

    with patch("casty_trio._client.contact_points.MAX_LEARNED", 4):
        cluster(program, size=4)


def test_only_asks_written_to_a_killed_contact_fail() -> None:
    """K3 and K5: they are few, and their outcome is unknown.

    Entities on the killed node reply again after its removal: 6 s to notice, 3 s to confirm, and 3 s of margin.
    """
    outcomes = list[str]()

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        carts = carts_of(client)

        async def ask(number: int) -> None:
            try:
                await client.ask(carts, entity_request(f"{number % 7}", GetAll), timeout=30)
                outcomes.append("replied")
            except OutcomeUnknownError:
                outcomes.append("unknown")

        async with trio.open_nursery() as nursery:
            for number in range(1_000):
                nursery.start_soon(ask, number)
                await trio.sleep(0.002)
                if number == 500:
                    await contact_of(hosts, client).kill()

    cluster(program)
    assert len(outcomes) == 1_000
    assert outcomes.count("unknown") < 20
    assert set(outcomes[-400:]) == {"replied"}


def test_client_leaves_a_silent_contact() -> None:
    """K3: after about 13 seconds without data, although the connection is open."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        contact = contact_of(hosts, client)
        name = contact.node.node_id
        sim.network.set_conditions(Conditions(stalled=True), between=("client-1", name))
        before = trio.current_time()
        async with client.events(Disconnected) as events:
            event = await anext(events)
            assert isinstance(event, Disconnected)
            assert event.node_id == contact.node.node_id
        assert 12 < trio.current_time() - before < 18
        async with client.events(Connected) as connections:
            await anext(connections)
        assert contact_of(hosts, client) is not contact
        assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()

    cluster(program)


@pytest.mark.long
def test_hundred_isolations_leak_no_task_ask_or_connection() -> None:
    """K3: each isolation takes a minute, and the client works after each.

    `test_isolation.py` does the same with real sockets, and also measures memory.
    """
    counts = list[tuple[int, ...]]()

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        carts = carts_of(client)
        for _ in range(100):
            isolate(sim)
            await trio.sleep(60)
            carts.tell(ShardEnvelope("a", Put(1)))
            isolate(sim, stalled=False)
            assert isinstance(await client.ask(carts, entity_request("a", GetAll), timeout=10), tuple)
            await trio.sleep(20)
            tasks = trio.lowlevel.current_statistics().tasks_living
            connections = sum(len(node_of(host.node).connections) for host in hosts)
            counts.append((tasks, len(client._parts.runtime.asks.open), connections, sim.network.open_ends()))
        assert client.statistics().connections == 101

    cluster(program, size=1, deadline=20_000.0)
    assert len(counts) == 100
    assert set(counts) == {counts[0]}


# --- Contact points ---------------------------------------------------------------------------------------------------


def test_client_limits_the_number_of_learnt_contact_points() -> None:
    """K3: given ones do not count."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        assert len(client.contact_points) in (1, 2)
        assert ADDRESSES[0] in client.contact_points

    with patch("casty_trio._client.contact_points.MAX_LEARNED", 1):
        cluster(program)


def test_client_reports_its_connections_and_contact_points() -> None:
    """The current state comes first, then every change. Subscribers can select a class of events."""
    received = list[Event]()

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        first = client.contact_points
        async with client.events(ClientEvent) as events, client.events(ContactPointRemoved) as removals:
            contact = contact_of(hosts, client)
            await contact.stop()
            removed = await anext(removals)
            assert isinstance(removed, ContactPointRemoved)
            assert (removed.host, removed.port) == (contact.node.node_id, PORT)
            with trio.move_on_after(5):
                async for event in events:
                    received.append(event)
        name = contact.node.node_id
        assert received[:2] == [ContactPoints(first), Connected(name, name, PORT)]
        kinds = [type(event) for event in received[2:]]
        assert {Disconnected, Connected, ContactPoints, ContactPointRemoved} <= set(kinds)
        assert kinds.index(Disconnected) < kinds.index(Connected)
        latest = [event for event in received if isinstance(event, ContactPoints)][-1]
        assert client.contact_points == latest.points

    def with_other_contacts(sim: Simulation, hosts: list[Host], client: ClusterClient) -> Awaitable[object]:
        client._parts.finder.seeds = ADDRESSES[2:]  # given contact points are never removed
        return program(sim, hosts, client)

    cluster(with_other_contacts)


def test_new_member_becomes_a_contact_point() -> None:
    """K3: the contact reports it when it is up."""

    async def scenario(sim: Simulation) -> None:
        async with (
            make_node(sim, 1),
            make_client(sim) as client,
            client.events(ContactPointAdded) as events,
            make_node(sim, 2, seed_nodes=ADDRESSES[:1], required_quorum=2),
        ):
            assert await anext(events) == ContactPointAdded(*ADDRESSES[1])
            assert set(client.contact_points) == set(ADDRESSES[:2])

    simulate(scenario, 1)


def test_learnt_contact_points_can_be_given_to_another_client() -> None:
    """K3: it connects although the first node was killed."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        recorded = client.contact_points
        await hosts[0].kill()
        other = ClusterClient(recorded, "shop", env=sim.env("client-2"))
        async with other:
            assert await other.ask(carts_of(other), entity_request("b", GetAll)) == ()

    cluster(program)


def test_slow_event_iterator_gets_the_number_of_missed_events() -> None:
    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        async with client.events(MessageDropped, capacity=2) as events:
            for _ in range(5):
                client._parts.runtime.drop(None, "for the test")
            received = [await anext(events) for _ in range(3)]
        assert received == [MessageDropped("for the test"), MessageDropped("for the test"), Lagged(3)]
        async for _ in events:
            pytest.fail("the iterator has not ended")

    cluster(program, size=1)


# --- Buffer -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("buffer", "kept"), [(1_000, 1_000), (0, 0), (10_000, 1_500)])
def test_buffer_keeps_the_newest_messages(buffer: int, kept: int) -> None:
    """K4: held messages arrive in order after a reconnect. Each dropped message is counted and reported as an event."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        carts = carts_of(client)
        await hosts[0].stop()
        await trio.sleep(1)
        async with client.events(MessageDropped, capacity=10_000) as drops:
            for number in range(1_500):
                carts.tell(ShardEnvelope("a", Put(number)))
            assert client.statistics().held == kept
            assert client.statistics().dropped == 1_500 - kept
            for _ in range(1_500 - kept):
                assert isinstance(await anext(drops), MessageDropped)
        async with client.events(Connected) as connections:
            await hosts[0].start()
            await anext(connections)
        assert await client.ask(carts, entity_request("a", GetAll)) == tuple(range(1_500 - kept, 1_500))
        assert client.statistics().held == 0

    cluster(program, size=1, buffer=buffer)


@pytest.mark.parametrize("buffer", [0, 10])
def test_send_waits_for_a_contact_while_the_buffer_is_full(buffer: int) -> None:
    """L4, K4: and loses nothing."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        carts = carts_of(client)
        await hosts[0].stop()
        async with trio.open_nursery() as nursery:

            async def send_all() -> None:
                for number in range(100):
                    await carts.send(ShardEnvelope("a", Put(number)))

            nursery.start_soon(send_all)
            await trio.sleep(10)
            assert client.statistics().held == buffer
            await hosts[0].start()
        assert await client.ask(carts, entity_request("a", GetAll)) == tuple(range(100))
        assert client.statistics().dropped == 0

    cluster(program, size=1, buffer=buffer)


def test_many_senders_whose_connection_breaks_lose_nothing_that_was_not_written() -> None:
    """L4, K4: they wait for room on the connection, and then for the next contact."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        carts = carts_of(client)
        isolate(sim, nodes=1)
        async with trio.open_nursery() as nursery:
            for number in range(3_000):
                nursery.start_soon(carts.send, ShardEnvelope("a", Fill(bytes(4_000 + number))))
            await trio.sleep(1)
            await hosts[0].kill()
            isolate(sim, stalled=False, nodes=1)
            await hosts[0].start()
        assert client.statistics().dropped == 0

    cluster(program, size=1, buffer=10)


def test_send_without_a_contact_ends_with_the_block() -> None:
    """L4: the message is counted as dropped."""

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            host = Host(sim, nursery)
            await host.start()
            async with make_client(sim, settings=Settings(client=ClientSettings(buffer=0))) as client:
                await host.stop()
                await trio.sleep(1)
                nursery.start_soon(carts_of(client).send, ShardEnvelope("a", Put(1)))
                await trio.testing.wait_all_tasks_blocked()
                assert client.statistics().dropped == 0
        assert client.statistics().dropped == 1

    simulate(scenario, 1)


def test_full_buffer_drops_no_ask_while_it_has_other_messages() -> None:
    """K4: many tells do not make asks fail."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        carts, replies = carts_of(client), list[object]()
        await hosts[0].stop()
        await trio.sleep(1)

        async def ask() -> None:
            replies.append(await client.ask(carts, entity_request("a", GetAll), timeout=60))

        async with trio.open_nursery() as nursery:
            for _ in range(9):
                nursery.start_soon(ask)
            await trio.testing.wait_all_tasks_blocked()
            for number in range(20):
                carts.tell(ShardEnvelope("a", Put(number)))
            await hosts[0].start()
        assert replies == [()] * 9
        assert await client.ask(carts, entity_request("a", GetAll)) == tuple(range(10, 20))

    cluster(program, size=1, buffer=10)


def test_first_message_that_a_full_buffer_drops_causes_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """K4: one warning each time that the client is without a contact."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        for _ in range(2):
            await hosts[0].stop()
            await trio.sleep(1)
            for number in range(20):
                carts_of(client).tell(ShardEnvelope("a", Put(number)))
            async with client.events(Connected) as connections:
                await hosts[0].start()
                await anext(connections)

    cluster(program, size=1, buffer=10)
    warnings = [each for each in caplog.messages if each.startswith("messages are dropped until there is a contact")]
    assert len(warnings) == 2


def test_followers_of_shared_values_take_no_room_in_the_buffer() -> None:
    """K4: they wait for the next contact, so they do not displace messages of the program."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        received = list[bool]()

        async def follow() -> None:
            async with client.data.flag("on").changes() as values:
                async for value in values:
                    received.append(value)

        carts = carts_of(client)
        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(follow)
            await trio.sleep(1)
            await hosts[0].stop()
            await trio.sleep(1)
            for number in range(3):
                carts.tell(ShardEnvelope("a", Put(number)))
            await trio.sleep(1)
            async with client.events(Connected) as connections:
                await hosts[0].start()
                await anext(connections)
            assert await client.ask(carts, entity_request("a", GetAll)) == (0, 1, 2)
            assert client.statistics().dropped == 0
            await client.data.flag("on").switch(True)
            await trio.sleep(1)
            assert received == [False] * 30 + [True] * 30
            nursery.cancel_scope.cancel()

    cluster(program, size=1, buffer=10)


def test_ask_without_buffer_and_contact_fails_immediately() -> None:
    """K4: ``buffer=0`` turns the buffer off."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        await hosts[0].stop()
        await trio.sleep(1)
        before = trio.current_time()
        with pytest.raises(MailboxFullError, match="there is no contact"):
            await client.ask(carts_of(client), entity_request("a", GetAll), timeout=60)
        assert trio.current_time() == before

    cluster(program, size=1, buffer=0)


@pytest.mark.parametrize("event_type", [MemberUp, Lagged, int, "Connected"])
def test_client_refuses_subscriptions_to_events_of_nodes(event_type: Any) -> None:
    """They would never arrive. The base class `Event` is allowed."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        with pytest.raises(SettingsError, match=r"event_type must be ClientEvent or .*, a subclass of it, or a tuple"):
            async with client.events(event_type):
                pytest.fail("the subscription was accepted")
        async with client.events(Event) as events:
            assert isinstance(await anext(events), ContactPoints)

    cluster(program, size=1)


@pytest.mark.parametrize("buffer", [-1, 10_001, 1.5, True, None])
def test_invalid_buffer_size_is_refused(buffer: Any) -> None:
    with pytest.raises(SettingsError, match=r"ClientSettings\.buffer must be a whole number, 0 to 10000"):
        ClientSettings(buffer=buffer)


# --- Time limits ------------------------------------------------------------------------------------------------------


def test_client_gives_up_after_its_reconnect_timeout() -> None:
    """The notes of the error contain the last failure of each contact point. Waiting asks end, too."""
    times = list[float]()

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            host = Host(sim, nursery)
            await host.start()
            settings = Settings(client=ClientSettings(reconnect_timeout=20.0))

            async def ask(client: ClusterClient) -> None:
                with pytest.raises(SystemClosedError):
                    await client.ask(carts_of(client), entity_request("a", GetAll), timeout=math.inf)

            async def run_client() -> None:
                async with make_client(sim, settings=settings) as client:
                    await trio.sleep(5)
                    await host.stop()
                    times.append(trio.current_time())
                    nursery.start_soon(ask, client)
                    await trio.sleep_forever()

            with pytest.raises(ReconnectTimeoutError, match="no contact to shop for 20 s") as caught:
                await run_client()
            times.append(trio.current_time())
            assert any(note.startswith("node-1:25520: ") for note in caught.value.__notes__)
            assert isinstance(caught.value, ConnectError | TimeoutError)

    simulate(scenario, 1)
    assert times[1] - times[0] == pytest.approx(20, abs=0.1)


def test_reconnect_timeout_starts_again_after_each_connection() -> None:
    """Earlier interruptions do not shorten it."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        for _ in range(5):
            await hosts[0].stop()
            await trio.sleep(12)
            async with client.events(Connected) as connections:
                await hosts[0].start()
                await anext(connections)
            await trio.sleep(30)
        assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()

    cluster(program, size=1, reconnect_timeout=20.0)


def test_client_leaves_a_node_that_sends_no_topology() -> None:
    """K1: after ``establishing`` seconds it tries the next contact point, within the same connect timeout."""

    async def scenario(sim: Simulation) -> None:
        async with (
            await sim.env("node-1").listen("node-1", PORT) as listener,
            make_node(sim, 2) as node,
            trio.open_nursery() as nursery,
        ):
            open_shop(node)
            nursery.start_soon(listener.serve, fake_node(lambda link, kind: None))
            settings = Settings(client=ClientSettings(establishing=2.0))
            seconds = list[float]()
            for number in range(6):  # some clients dial the fake node first
                before = trio.current_time()
                async with make_client(sim, number, nodes=(1, 2), settings=settings) as client:
                    seconds.append(trio.current_time() - before)
                    assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
            assert min(seconds) < 0.5
            assert 2.0 <= max(seconds) < 2.5
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_client_with_a_full_connection_gets_the_newest_topology_when_there_is_room() -> None:
    """K1: one task waits for room, however many changes there are."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        node = hosts[0].node
        [connection] = node_of(node).connections
        isolate(sim, nodes=1)
        with suppress(LinkFullError):
            while True:
                connection.link.write(FrameKind.REPLY, pack_reply(1_000, "bytes", msgspec.msgpack.encode(bytes(100_000))))
        for name in ("basket", "box"):
            node.spawn(Behaviors.sharded(basket, num_shards=3), name)
            await trio.sleep(1)
            assert services_of(node).sharding.topology.clients._versions == {connection: 0}
        isolate(sim, stalled=False, nodes=1)
        await trio.sleep(1)
        assert {"basket", "box"} <= set(dict(client.topology.shard_homes))
        assert services_of(node).sharding.topology.clients._versions[connection] > 0
        assert client.statistics().connections == 1

    cluster(program, size=1)


def test_silent_client_hardly_delays_a_leaving_node() -> None:
    """For example a laptop that has just been closed."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        contact = contact_of(hosts, client)
        isolate(sim)
        started = trio.current_time()
        await contact.stop()
        assert trio.current_time() - started < 5

    cluster(program)


def test_written_asks_fail_and_held_asks_are_sent_after_a_reconnect() -> None:
    """K5: held asks keep their own timeouts."""

    async def program(sim: Simulation, hosts: list[Host], client: ClusterClient) -> None:
        carts = carts_of(client)

        async def ask_and_fail() -> None:
            with pytest.raises(OutcomeUnknownError):
                await client.ask(carts, entity_request("a", Ignore), timeout=60)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask_and_fail)
            await trio.sleep(0.5)
            isolate(sim)
            await trio.sleep(20)
            nursery.start_soon(ask_cart, client, carts)
            await trio.sleep(5)
            isolate(sim, stalled=False)

    cluster(program)


async def ask_cart(client: ClusterClient, carts: Carts) -> None:
    assert await client.ask(carts, entity_request("b", GetAll), timeout=60) == ()


def basket(entity_id: str) -> Behavior[Put]:
    raise AssertionError(entity_id)
