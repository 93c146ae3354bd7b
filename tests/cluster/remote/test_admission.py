"""Admission of connections: limits for strangers and clients, quotas for requests, and the counters and logs of refusals."""

import math
from collections.abc import Awaitable, Callable
from dataclasses import fields, replace
from itertools import product
from typing import Any

import anyio
import pytest
import trio
from anyio.abc import ByteStream

from casty_trio import ClusterClient, ClusteredActorSystem, ShardEnvelope
from casty_trio._actors.metrics.statistics import AccessStatistics
from casty_trio._cluster.remote.admission import RateLimiter
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.link import open_link
from casty_trio._wire.transport.messages import CancelFrame, pack
from casty_trio._wire.transport.session import Offer, Session
from casty_trio.errors import ConnectError, HandshakeError, OverloadedError, SettingsError
from casty_trio.settings import AccessSettings, LinkSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.remote.bad_peers import dial, linked
from tests.helpers.internals import access_statistics, node_of
from tests.sim.shop import NAME, PORT, Fill, GetAll, Ignore, Put, carts_of, entity_request, make_client, make_node, open_shop
from tests.wire.transport.sessions import client_identity


def with_node(program: Callable[[Simulation, ClusteredActorSystem], Awaitable[None]], **limits: Any) -> None:
    """Run a program next to a node with these access settings."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, settings=replace(SMALL, **limits)) as node:
            open_shop(node)
            await program(sim, node)

    simulate(scenario, 1)


SMALL = AccessSettings(max_unauthenticated=5, max_connections=3, client_asks=4)


# --- Settings ------------------------------------------------------------


def test_default_access_settings() -> None:
    settings = AccessSettings()
    assert (settings.max_unauthenticated, settings.max_connections) == (512, 4_096)
    assert (settings.client_asks, settings.client_rate) == (10_000, 64 * 1024 * 1024)


@pytest.mark.parametrize("name", [field.name for field in fields(AccessSettings)])
@pytest.mark.parametrize("value", [0, -1, math.nan])
def test_access_settings_must_be_positive(name: str, value: Any) -> None:
    """L14: the error names the setting."""
    with pytest.raises(SettingsError, match=rf"AccessSettings\.{name}"):
        AccessSettings(**{name: value})


def test_client_rate_allows_at_least_one_frame_per_second() -> None:
    with pytest.raises(SettingsError, match="client_rate"):
        AccessSettings(client_rate=1_000)


# --- Connections before the end of their handshake ------------------------------------------------------------


async def is_closed(stream: ByteStream) -> bool:
    """Whether the node has closed a connection."""
    with trio.move_on_after(0.5):
        try:
            while True:
                await stream.receive()
        except anyio.EndOfStream, anyio.BrokenResourceError:
            return True
    return False


def test_new_connection_replaces_an_unauthenticated_one(caplog: pytest.LogCaptureFixture) -> None:
    """W6: silent connections cannot keep clients out."""

    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        silent = list[ByteStream]()
        for number in range(8):
            silent.append(await dial(sim, f"stranger-{number}"))
            await trio.sleep(0.01)
        assert access_statistics(node).handshaking == 5
        closed = [await is_closed(stream) for stream in silent]
        assert closed.count(True) == 3
        async with make_client(sim) as client:
            assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
        await trio.sleep(6)
        statistics = access_statistics(node)
        assert (statistics.handshaking, statistics.accepted) == (0, 1)
        assert statistics.refused == {"crowded": 4, "timeout": 4}
        for stream in silent:
            await stream.aclose()

    with_node(program)
    refusals = [message for message in caplog.messages if "refused a connection" in message]
    assert len([message for message in refusals if "crowded" in message]) <= 4
    assert refusals


def test_distant_client_gets_in_while_strangers_connect_all_the_time() -> None:
    """More connections arrive during its handshake than may be unauthenticated."""

    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        async def connect_strangers() -> None:
            while True:
                await dial(sim)
                await trio.sleep(0.06)

        sim.network.set_conditions(Conditions(delay=(0.125, 0.125)), between=("client-1", "node-1"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connect_strangers)
            await trio.sleep(1)
            async with make_client(sim, connect_timeout=60) as client:
                assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
            nursery.cancel_scope.cancel()

    with_node(program, max_unauthenticated=8)


def test_full_node_refuses_clients_until_one_disconnects() -> None:
    """The refused client tries again, and its error names the reason."""

    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        async with make_client(sim, 1), make_client(sim, 2):
            async with make_client(sim, 3):
                assert access_statistics(node).connections == 3
                with pytest.raises(ConnectError) as caught:
                    async with make_client(sim, 4, connect_timeout=1):
                        pytest.fail("it was let in")
                assert "busy" in caught.value.__notes__[0]
                assert access_statistics(node).connections == 3
            async with make_client(sim, 4) as client:
                assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
        await trio.sleep(1)
        statistics = access_statistics(node)
        assert statistics.connections == 0
        assert statistics.accepted == 4
        assert statistics.refused["busy"] > 0

    with_node(program)


def test_node_that_is_busy_accepts_other_nodes() -> None:
    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        async with make_client(sim, 1), make_client(sim, 2), make_client(sim, 3), make_node(sim, 2) as other:
            other.resolve(f"casty://{NAME}@node-1:{PORT}/actor").tell(Put(1))
            await trio.sleep(1)
            assert access_statistics(node).connections == 4

    with_node(program)


def test_connections_are_not_limited_by_address() -> None:
    """K2: many clients can share one address."""

    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        clients = [make_client(sim) for _ in range(60)]
        async with trio.open_nursery() as nursery:
            all_connected = trio.Event()

            async def ask_and_stay(number: int, *, task_status: trio.TaskStatus[None]) -> None:
                async with clients[number] as client:
                    assert await client.ask(carts_of(client), entity_request("a", GetAll)) == ()
                    task_status.started()
                    await all_connected.wait()

            for number in range(60):
                await nursery.start(ask_and_stay, number)
            assert access_statistics(node).connections == 60
            all_connected.set()

    with_node(program, max_connections=100)


def test_unknown_refusal_codes_share_one_counter() -> None:
    """W2: a peer cannot make the counters use more memory."""

    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        for number in range(20):

            def refuse(peer: Offer, code: str = f"made-up-{number}") -> HandshakeError:
                return HandshakeError(code, "for no reason")

            me = client_identity(NAME, "rude", 900 + number)
            session = Session(me, dialer=True, nonce=bytes(32), limits=LinkSettings(), admit=refuse)
            with pytest.raises(HandshakeError):
                await open_link(await dial(sim), session)
        await trio.sleep(1)
        assert access_statistics(node).refused == {"other": 20}

    with_node(program)


# --- Quotas ------------------------------------------------------------


def test_asks_above_the_quota_are_refused_and_counted() -> None:
    """L5: they fail immediately. The open asks go on, and there is room again when they have ended."""

    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        outcomes, refused = list[str](), ["node-1 has 4 asks of this client"] * 6

        async def ask(number: int) -> None:
            try:
                await client.ask(carts, entity_request(f"{number}", Ignore), timeout=5)
            except OverloadedError as error:
                outcomes.append(str(error).partition(" open already")[0])
            except TimeoutError:
                outcomes.append("timeout")

        async with make_client(sim) as client, make_client(sim, 2) as other:
            carts = carts_of(client)
            async with trio.open_nursery() as nursery:
                for number in range(10):
                    nursery.start_soon(ask, number)
                await trio.sleep(1)
                assert outcomes == refused
                assert await other.ask(carts_of(other), entity_request("a", GetAll)) == ()
            assert outcomes == refused + ["timeout"] * 4
            assert await client.ask(carts, entity_request("a", GetAll)) == ()
        assert access_statistics(node).overloaded == 6
        assert node.report().dead_letters >= 6

    with_node(program)


def test_cancelling_refused_asks_leaves_no_state() -> None:
    """The cancellation may arrive before or after the refused ask."""

    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        async with make_client(sim) as client, linked(sim) as link:
            carts: Any = carts_of(client)
            for number in range(1, 10):
                if number == 7:
                    link.write_control(FrameKind.CANCEL, pack(CancelFrame(number)))
                link.write(*carts.frame(ShardEnvelope("b", Put(1)), number, 60.0))
            await trio.sleep(1)
            link.write_control(FrameKind.CANCEL, pack(CancelFrame(8)))
            link.write_control(FrameKind.CANCEL, pack(CancelFrame(1)))
            await trio.sleep(1)
            connection = list(node_of(node).connections)[-1]
            assert sorted(connection.incoming_asks) == [2, 3, 4]
            link.write(*carts.frame(ShardEnvelope("b", Put(1)), 10, 60.0))
            await trio.sleep(1)
            assert sorted(connection.incoming_asks) == [2, 3, 4, 10]

    with_node(program)


def test_client_above_its_rate_is_slowed_without_delaying_others() -> None:
    """W6: no message is lost. The node reads one second's worth together, and the rest at the allowed rate."""

    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        async with make_client(sim) as client, make_client(sim, 2) as other:
            carts = carts_of(client)
            started = trio.current_time()
            for _ in range(50):
                carts.tell(ShardEnvelope("a", Fill(bytes(20_000))))
            async with trio.open_nursery() as nursery:

                async def read_all() -> None:
                    assert await client.ask(carts, entity_request("a", GetAll), timeout=60) == (20_000,) * 50

                nursery.start_soon(read_all)
                asked = trio.current_time()
                assert await other.ask(carts_of(other), entity_request("b", GetAll)) == ()
                assert trio.current_time() - asked < 0.5
            assert 8 < trio.current_time() - started < 11
        assert access_statistics(node).slowed > 3
        assert not node_of(node).connections

    with_node(program, client_rate=100_000)


def test_rate_limiter_returns_the_delay() -> None:
    slowed = list[int]()

    async def check_delays() -> None:
        limiter = RateLimiter(100_000, lambda: slowed.append(1))
        assert limiter(60_000) == 0
        assert limiter(40_000) == 0
        assert limiter(50_000) == pytest.approx(0.5)
        await trio.sleep(0.5)
        assert limiter(10_000) == pytest.approx(0.1)
        await trio.sleep(60)
        assert limiter(100_000) == 0
        assert len(slowed) == 2

    async def scenario(sim: Simulation) -> None:
        await check_delays()

    simulate(scenario, 1)


# --- Logs ------------------------------------------------------------


def test_loopback_address_of_a_node_on_another_machine_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        seeds = [("node-1", PORT)]
        async with ClusteredActorSystem(NAME, "127.0.0.1", PORT, "worker", seed_nodes=seeds, env=sim.env("worker")):
            await trio.sleep(5)

    with_node(program)
    assert len([message for message in caplog.messages if "worker announces 127.0.0.1" in message]) == 1


def test_failed_handshakes_do_not_use_up_the_limit_of_other_warnings(caplog: pytest.LogCaptureFixture) -> None:
    """W3."""

    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        for letters in product("abcdefghijk", repeat=2):  # each name gives another warning
            with pytest.raises(HandshakeError):
                await ClusterClient([node.address], "".join(letters), env=sim.env("stranger")).__aenter__()
        node_of(node).throttled_log.warning("lost", "a message was lost")

    with_node(program)
    assert len([message for message in caplog.messages if "refused a connection" in message]) == 100
    assert "a message was lost" in caplog.text


def test_repeated_refusals_are_counted_and_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async def program(sim: Simulation, node: ClusteredActorSystem) -> None:
        for _ in range(30):
            stream = await dial(sim)
            await stream.send(b"GET / HTTP/1.1\r\n\r\n")
            assert await is_closed(stream)
            await stream.aclose()
        assert access_statistics(node) == AccessStatistics(0, 0, 0, {"protocol": 30}, 0, 0)

    with_node(program)
    assert len([message for message in caplog.messages if "protocol" in message]) == 1
