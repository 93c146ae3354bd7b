"""Misbehaving peers: a slow, silent or hostile peer loses its own connection, and other clients are still served."""

import math
import struct
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import msgspec
import pytest
import trio
from hypothesis import given, strategies as st

from casty_trio import Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope, Terminated
from casty_trio._actors.refs import ADAPTER
from casty_trio._base.errors import LinkClosedError
from casty_trio._cluster.remote.client_gateway import ABSENT_FOR, ClientActorRef
from casty_trio._cluster.remote.connection import PeerConnection
from casty_trio._wire.serialization import refs
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.link import open_link
from casty_trio._wire.transport.messages import pack_actor
from casty_trio._wire.transport.session import Identity, Session
from casty_trio.errors import HandshakeError
from casty_trio.settings import AccessSettings, LinkSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.remote.bad_peers import dial, ended, linked
from tests.cluster.remote.nodes import Hand, running_nodes, until, uri, watcher
from tests.helpers.internals import node_of, protocol_errors, runtime_of
from tests.sim.shop import (
    NAME,
    PORT,
    SHARDS,
    Carts,
    Fill,
    GetAll,
    Late,
    Put,
    cart,
    carts_of,
    entity_request,
    make_client,
    make_node,
    open_shop,
    request,
)
from tests.wire.transport.sessions import client_identity

Program = Callable[[Simulation, ClusteredActorSystem, ClusterClient, Carts], Awaitable[None]]


def with_busy_client(program: Program, *, seed: int = 1, **settings: Any) -> None:
    """Run a program next to a client that asks all the time. The client must keep its connection."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, **settings) as node:
            open_shop(node)
            async with make_client(sim) as client, trio.open_nursery() as nursery:
                carts = carts_of(client)

                async def keep_asking() -> None:
                    for number in range(1_000_000):
                        carts.tell(ShardEnvelope("steady", Put(number)))
                        numbers = await client.ask(carts, entity_request("steady", GetAll), timeout=1.0)
                        assert numbers[-1] == number
                        await trio.sleep(0.5)

                nursery.start_soon(keep_asking)
                await program(sim, node, client, carts)
                nursery.cancel_scope.cancel()
                assert await client.ask(carts, entity_request("a", GetAll)) == ()
                assert client.statistics().connections == 1
                assert len(node_of(node).connections) == 1

    simulate(scenario, seed)


# --- Before the handshake ------------------------------------------------------------


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        bytes(10_000),
        b"\xff" * 10_000,
        struct.pack(">IB", 1, FrameKind.ENTITY),
        struct.pack(">IB", 2**31, FrameKind.HELLO),
        struct.pack(">IB", 5, FrameKind.HELLO) + b"\x91\x91\x01\x01",
        struct.pack(">IB", 1, FrameKind.CONFIRM),
    ],
)
def test_garbage_before_the_handshake_closes_the_connection(data: bytes) -> None:
    """W2, W3: immediately, not at the deadline of the handshake."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        stream = await dial(sim)
        before = trio.current_time()
        await stream.send(data)
        with pytest.raises((anyio.EndOfStream, anyio.BrokenResourceError)):  # noqa: PT012 - a refusal comes first
            while True:
                await stream.receive()
        assert trio.current_time() - before < 1
        await stream.aclose()
        await trio.sleep(1)

    with_busy_client(program)


@given(st.binary(max_size=300))
def test_node_survives_random_bytes(data: bytes) -> None:
    """W2: other clients are still served."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        stream = await dial(sim)
        try:
            await stream.send(data)
        finally:
            await stream.aclose()
        await trio.sleep(6)

    with_busy_client(program)


def test_slow_and_silent_connections_end_at_the_handshake_deadline() -> None:
    """W3, W6: 200 silent connections, one that sends a byte per second, and one that closes immediately."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        before = trio.current_time()
        session = Session(client_identity(NAME, "slow", 5), dialer=True, nonce=bytes(32), limits=LinkSettings())
        hello = session.data_to_send()
        assert len(hello) > 30

        async def stay_silent(number: int) -> None:
            stream = await dial(sim, f"silent-{number}")
            with pytest.raises((anyio.EndOfStream, anyio.BrokenResourceError)):
                await stream.receive()
            assert 5 <= trio.current_time() - before < 5.1
            await stream.aclose()

        async def send_slowly() -> None:
            stream = await dial(sim, "slow")
            with pytest.raises(anyio.BrokenResourceError):  # noqa: PT012 - any of the bytes may fail
                for byte in hello:
                    await stream.send(bytes([byte]))
                    await trio.sleep(1)
            assert trio.current_time() - before < 8
            await stream.aclose()

        async def close_immediately() -> None:
            await (await dial(sim, "gone")).aclose()

        async with trio.open_nursery() as nursery:
            for number in range(200):
                nursery.start_soon(stay_silent, number)
            nursery.start_soon(send_slowly)
            nursery.start_soon(close_immediately)
        await trio.sleep(1)

    with_busy_client(program, settings=AccessSettings(max_unauthenticated=300))


@pytest.mark.parametrize(("role", "code"), [("node", "protocol"), ("admin", "role"), ("client", "self")])
def test_unacceptable_identities_are_refused(role: str, code: str) -> None:
    """W3: a node without an address, an unknown role, and the uid of the node itself."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        me = Identity(NAME, role, "stranger", runtime_of(node).uid if code == "self" else 77)
        session = Session(me, dialer=True, nonce=bytes(32), limits=LinkSettings())
        with pytest.raises(HandshakeError) as caught:
            await open_link(await dial(sim), session)
        assert caught.value.code == code
        await trio.sleep(1)

    with_busy_client(program)


# --- After the handshake ------------------------------------------------------------


pack = msgspec.msgpack.encode
NAN = float("nan")


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (FrameKind.ENTITY, b""),
        (FrameKind.ENTITY, b"\xc1"),
        (FrameKind.ENTITY, b"\x97"),
        (FrameKind.ENTITY, b"\x91" * 5_000),
        (FrameKind.ENTITY, pack((0, None, "cart", 10, 5, "x", 1))),
        (FrameKind.ENTITY, pack((0, None, "cart", "10", "a", "x", 1))),
        (FrameKind.ENTITY, pack((1, NAN, "cart", 10, "a", "x", 1))),
        (FrameKind.ENTITY, pack((1, -1.0, "cart", 10, "a", "x", 1))),
        (FrameKind.ENTITY, pack((1, -math.inf, "cart", 10, "a", "x", 1))),
        (FrameKind.ENTITY, pack((-1, None, "cart", 10, "a", "x", 1))),
        (FrameKind.ENTITY, pack((0, None, "cart", 10, "a", "x", 1)).replace(b"\xa1a", b"\xa1\xff")),
        (FrameKind.ACTOR, pack((0, None))),
        (FrameKind.ACTOR, pack((1, NAN, "/a", 0, "x", 1))),
        (FrameKind.CANCEL, b"\x90"),
        (FrameKind.CANCEL, pack(("a",))),
        (FrameKind.REPLY, pack((1, "x", 1))),
        (FrameKind.NACK, pack((1, "x", "y"))),
        (FrameKind.STATE, b""),
        (FrameKind.TERMINATED, b""),
    ],
)
def test_malformed_frame_ends_only_its_connection(kind: int, body: bytes) -> None:
    """W2: the peer receives the reason, and the node counts the error."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        async with linked(sim) as link:
            assert len(node_of(node).connections) == 2
            if kind < 32:
                link.write_control(kind, body)
            else:
                link.write(kind, body)
            assert (await ended(link)).startswith("goodbye: protocol error: ")
            assert link.error is None
        await trio.sleep(1)
        assert len(node_of(node).connections) == 1
        assert protocol_errors(node) == 1

    with_busy_client(program)


def test_node_that_fails_to_handle_a_frame_of_a_client_lives_on(caplog: pytest.LogCaptureFixture) -> None:
    """W2: the connection of the client ends, and the log contains the exception."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        def fail(connection: PeerConnection, body: memoryview) -> None:
            raise KeyError("mine")

        node_of(node).handlers[FrameKind.ENTITY] = fail  # for new connections only
        async with linked(sim) as link:
            link.write(FrameKind.ENTITY, b"")
            await ended(link)
        assert protocol_errors(node) == 1
        assert "KeyError: 'mine'" in caplog.text

    with_busy_client(program)


def test_peer_that_does_not_read_the_goodbye_is_closed_in_time() -> None:
    """W6: the node waits half a second to send its goodbye, and half a second for the peer to close."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        stream = await dial(sim)
        session = Session(client_identity(NAME, "deaf", 78), dialer=True, nonce=bytes(32), limits=LinkSettings())
        await open_link(stream, session)
        [piece] = session.frame(FrameKind.ENTITY, b"")
        await stream.send(piece)
        await trio.sleep(0.2)
        assert len(node_of(node).connections) == 2
        await trio.sleep(0.9)
        assert len(node_of(node).connections) == 1
        assert protocol_errors(node) == 1
        await stream.aclose()

    with_busy_client(program)


def test_ask_number_in_use_ends_the_connection() -> None:
    """W2: the replies could not be told apart."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Any) -> None:
        async with linked(sim) as link:
            kind, body = carts.frame(ShardEnvelope("b", Put(1)), 5, 60.0)
            link.write(kind, body)
            link.write(kind, body)
            await ended(link)
        await trio.sleep(1)

    with_busy_client(program)


@pytest.mark.parametrize("budget", [0.0, 1e300, math.inf, 5])
def test_extreme_ask_budgets_do_not_affect_other_deadlines(budget: float) -> None:
    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Any) -> None:
        async with linked(sim) as link:
            for number in range(1, 100):
                link.write(*carts.frame(ShardEnvelope("b", Put(1)), number, budget))
            await trio.sleep(20)
            [_, connection] = node_of(node).connections
            assert len(connection.incoming_asks) == (0 if budget < 10 else 99)
        await trio.sleep(1)
        assert not any(connection.incoming_asks for connection in node_of(node).connections)

    with_busy_client(program)


@pytest.mark.parametrize(
    "ref",
    [
        (refs.REPLY, b""),
        (refs.REPLY, b"123456789"),
        (refs.ADDRESS, b"\x90"),
        (refs.ADDRESS, pack(("shop", f"/$clients/{'9' * 5_000}/1", "h", 1, 1, 1))),
        (refs.ENTITY, pack(("nobody", "a"))),
        (refs.ENTITY, b"\xc1"),
        (99, b""),
    ],
)
def test_invalid_ref_loses_only_its_message(ref: tuple[int, bytes]) -> None:
    """W1, W2: the connection stays open."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Any) -> None:
        code, payload = ref
        if code == refs.ENTITY:
            await trio.sleep(10)  # a node that has just started accepts types that it may still spawn
        before = node.report().dead_letters
        async with linked(sim) as link:
            body = pack(
                (0, None, "cart", 10, "b", "tests.sim.shop:GetAll", {"reply_to": msgspec.msgpack.Ext(code, payload)})
            )
            link.write(FrameKind.ENTITY, body)
            await trio.sleep(1)
            assert not link.reason
        # The long address is a valid ref without an actor, so only the reply becomes a dead letter.
        is_valid_ref = code == refs.ADDRESS and len(payload) > 100
        assert node.report().dead_letters == before + 1 or is_valid_ref
        await trio.sleep(1)

    with_busy_client(program)


def test_client_cannot_make_another_node_dial_an_invented_address() -> None:
    """W2: the entity runs on the second node, and replies to an address that no member has."""

    async def scenario(sim: Simulation) -> None:
        carts = Behaviors.sharded(cart, num_shards=SHARDS, role="host")
        async with make_node(sim, 2, roles=["host"]) as two, make_node(sim, 1, seed_nodes=[("node-2", PORT)]) as one:
            await one.wait_for(2)
            two.spawn(carts, "cart")
            one.spawn(carts, "cart")
            async with linked(sim) as link:
                address = msgspec.msgpack.Ext(refs.ADDRESS, pack((NAME, "/$asks/5", "elsewhere", 1, 77, 5)))
                body = pack((0, None, "cart", SHARDS, "b", "tests.sim.shop:GetAll", {"reply_to": address}))
                link.write(FrameKind.ENTITY, body)
                await until(lambda: one.report().dead_letters)  # the reply
            assert node_of(two).peers.known("elsewhere", 1) is None

    simulate(scenario, 1)


def test_client_cannot_reply_to_the_ask_of_a_node() -> None:
    """W2: clients learn the uids of all members, and nodes number their asks from 1."""

    async def scenario(sim: Simulation) -> None:
        async with running_nodes(sim) as [asked, asker], linked(sim) as link, trio.open_nursery() as nursery:
            asked.spawn(cart("x"), "cart")
            replies = list[int]()

            async def ask() -> None:
                replies.append(await asker.ask(asker.resolve(uri(1, "/cart")), request(Late, 1, 3.0)))

            nursery.start_soon(ask)
            await trio.sleep(1)
            for number in range(1, 200):
                path = f"/$clients/{runtime_of(asker).uid}/{number}"
                link.write(FrameKind.ACTOR, pack_actor(0, None, (path, 0), "int", b"\x07"))
            await until(lambda: replies)
            assert replies == [1]

    simulate(scenario, 1)


def test_client_cannot_connect_with_the_uid_of_another_client_or_node() -> None:
    """K7: the node would send it the messages for the actors of the other one."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        for uid in (client._parts.runtime.identity.uid, runtime_of(node).uid + 1):
            session = Session(Identity(NAME, "client", "thief", uid), dialer=True, nonce=bytes(32), limits=LinkSettings())
            with pytest.raises(HandshakeError, match="did not prove"):
                await open_link(await dial(sim), session)

    with_busy_client(program)


def test_client_whose_watched_actor_has_a_path_above_its_limit_does_not_end_the_node() -> None:
    """W2: the node cannot repeat the request for the watch on the second connection of the client."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        received = list[Any]()
        node.spawn(Behaviors.sharded(lambda _: watcher(received), num_shards=10), "watchers")
        async with linked(sim, number=78) as link:
            address = msgspec.msgpack.Ext(
                refs.ADDRESS, pack((NAME, "/" + "x" * 2_000, None, None, link.session.identity.uid, 1))
            )
            link.write(
                FrameKind.ENTITY, pack((0, None, "watchers", 10, "b", "tests.cluster.remote.nodes:Hand", {"ref": address}))
            )
            await trio.sleep(1)
            async with linked(sim, number=78, limits=LinkSettings(max_frame=1024, max_message=1024)):
                await trio.sleep(1)
        await until(lambda: received)  # the watch ends with the client

    with_busy_client(program, messages=[Hand])


def test_path_with_many_adapters_does_not_end_the_node() -> None:
    """W2: a client can give its actor such a path. Another node watches it, so the node of the client looks for it."""

    async def scenario(sim: Simulation) -> None:
        received = list[Any]()
        async with running_nodes(sim) as [one, other]:
            other.spawn(watcher(received), "watcher")
            ref = ClientActorRef(node_of(one).clients, 5, "/x" + 1_000 * ADAPTER, 1)
            one.resolve(uri(2, "/watcher")).tell(Hand(ref))
            await until(lambda: received)

    simulate(scenario, 1)


def test_many_cancellations_use_bounded_memory() -> None:
    """W2: they do not cancel the asks of other clients."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        async with linked(sim) as link:
            for number in range(1, 30_000):
                if number % 1_000 == 0:
                    await trio.sleep(0.1)
                link.write_control(FrameKind.CANCEL, pack((number,)))
            await trio.sleep(1)
            [_, connection] = node_of(node).connections
            assert not connection.incoming_asks
        await trio.sleep(1)

    with_busy_client(program)


def test_client_that_stops_reading_is_disconnected() -> None:
    """W6: the queue for it is bounded, and other clients still get their replies."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Any) -> None:
        sim.network.set_conditions(Conditions(window=4_096), between=("node-1", "stranger"))
        stream = await dial(sim)
        session = Session(client_identity(NAME, "deaf", 78), dialer=True, nonce=bytes(32), limits=LinkSettings())
        link = await open_link(stream, session)
        link.write(*carts.frame(ShardEnvelope("b", Fill(bytes(100))), 0, None))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link._write)  # writes, and never reads
            for _ in range(300):
                carts.tell(ShardEnvelope("b", Put(1)))
            closed = False
            for number in range(1, 3_000):
                if number % 100 == 0:
                    await trio.sleep(0.1)
                body = pack(
                    (
                        number,
                        None,
                        "cart",
                        10,
                        "b",
                        "tests.sim.shop:GetAll",
                        {"reply_to": msgspec.msgpack.Ext(*refs.pack_reply(number))},
                    )
                )
                for connection in node_of(node).connections:
                    assert connection.link.pending_bytes <= 6 * 66_000  # four times the queue for replies, one for errors
                try:
                    link.write(FrameKind.ENTITY, body)
                except LinkClosedError:
                    closed = True
                    break
            assert closed
            nursery.cancel_scope.cancel()
        assert node.report().dead_letters > 100
        await stream.aclose()
        await trio.sleep(3)

    with_busy_client(program, settings=LinkSettings(max_frame=1024, max_message=16_384, queue=65_536))


def test_reconnected_client_gets_replies_on_its_new_connection() -> None:
    """K2: the node still holds the old connection."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Any) -> None:
        old = await dial(sim, "old")
        identity = client_identity(NAME, "twice", 79)
        await open_link(old, Session(identity, dialer=True, nonce=bytes(32), limits=LinkSettings()))
        received_kinds = list[int]()
        new = await open_link(await dial(sim, "new"), Session(identity, dialer=True, nonce=bytes(32), limits=LinkSettings()))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(new.run, lambda kind, body: received_kinds.append(kind))
            await trio.sleep(1)
            assert len(node_of(node).connections) == 3
            reply_ref = node.resolve(runtime_of(node).address_of(f"/$clients/{identity.uid}/5", 5))
            reply_ref.tell("hello")
            await trio.sleep(1)
            assert received_kinds == [FrameKind.REPLY]
            nursery.cancel_scope.cancel()
        await old.aclose()
        await trio.sleep(1)

    with_busy_client(program)


def test_client_that_takes_only_small_messages_can_be_watched() -> None:
    """W2: the request for the end of a watched actor does not fit into a message, so the watch ends with the client."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        received = list[Any]()
        identity = client_identity(NAME, "twice", 79)
        first = await dial(sim, "first")
        await open_link(first, Session(identity, dialer=True, nonce=bytes(32), limits=LinkSettings()))
        ref = ClientActorRef(node_of(node).clients, identity.uid, f"/{'a' * 2_000}", 1)
        node.spawn(watcher(received, ref))
        await trio.sleep(1)
        second, small = await dial(sim, "second"), LinkSettings(max_frame=1_024, max_message=1_024)
        await open_link(second, Session(identity, dialer=True, nonce=bytes(32), limits=small))
        await trio.sleep(1)
        assert len(node_of(node).connections) == 3
        await first.aclose()
        await second.aclose()
        assert received == []
        await trio.sleep(ABSENT_FOR + 1)
        assert [type(signal) for signal in received] == [Terminated]

    with_busy_client(program)
