"""Replies to clients: many clients concurrently, forwarded reply refs, and paths that clients cannot reach."""

import zlib
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import trio

from casty_trio import ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope
from casty_trio._base.refs.address import ActorAddress
from casty_trio._client.refs import ClientRef
from casty_trio.errors import AskTimeoutError, EncodeError, ReplyNotSentError, UnknownActorError
from casty_trio.settings import LinkSettings
from casty_trio.testing import Simulation, simulate
from tests.helpers.internals import node_of, peer_statistics, runtime_of
from tests.sim.shop import (
    NAME,
    PORT,
    SHARDS,
    Ctx,
    GetAll,
    Late,
    Msg,
    Put,
    cart,
    carts_of,
    entity_request,
    make_client,
    make_node,
    open_shop,
    request,
)

ASKS = 20


async def ask_all(client: ClusterClient, number: int) -> int:
    """Send twenty concurrent asks to twenty entities, and return a checksum of the replies."""
    carts = carts_of(client)
    replies = dict[int, int]()

    async def ask(index: int) -> None:
        replies[index] = await client.ask(
            carts, entity_request(f"{number}-{index}", Late, 1_000 * number + index, 0.1), timeout=60
        )

    async with trio.open_nursery() as nursery:
        for index in range(ASKS):
            nursery.start_soon(ask, index)
    return zlib.crc32(repr(sorted(replies.items())).encode())


def expected(number: int) -> int:
    """Checksum that `ask_all` returns if each ask gets its own reply."""
    return zlib.crc32(repr([(index, 1_000 * number + index) for index in range(ASKS)]).encode())


async def run_clients(clients: list[Callable[[], ClusterClient]]) -> list[int]:
    """Run all clients concurrently, and return their checksums."""
    sums = [0] * len(clients)
    entered = 0
    all_entered = trio.Event()

    async def run_client(number: int) -> None:
        nonlocal entered
        async with clients[number]() as client:
            entered += 1
            if entered == len(clients):
                all_entered.set()
            await all_entered.wait()
            sums[number] = await ask_all(client, number)
            statistics = client.statistics()
            assert (statistics.asks, statistics.dropped, statistics.connections) == (0, 0, 1)

    async with trio.open_nursery() as nursery:
        for number in range(len(clients)):
            nursery.start_soon(run_client, number)
    return sums


@pytest.mark.parametrize("count", [2, pytest.param(200, marks=pytest.mark.long)])
def test_every_client_gets_its_own_replies(count: int) -> None:
    """K2: replies come after 100 ms, so all asks wait at the same time."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            open_shop(node)
            sums = await run_clients([partial(make_client, sim, number) for number in range(count)])
            assert sums == [expected(number) for number in range(count)]
            await trio.sleep(1)
            assert not node_of(node).connections
            assert node.report().dead_letters == 0

    simulate(scenario, count)


@pytest.mark.parametrize("count", [2, pytest.param(200, marks=pytest.mark.long)])
async def test_every_client_gets_its_own_replies_over_tcp(count: int) -> None:
    """K2: all clients have the same default host and port, so only the connection distinguishes them."""
    async with ClusteredActorSystem(NAME, "127.0.0.1", 0, "node-1") as node:
        open_shop(node)
        contact = ("127.0.0.1", node.address.port or 0)
        settings = LinkSettings(handshake_timeout=60)  # the machine may be busy
        clients = [lambda: ClusterClient([contact], NAME, settings=settings, connect_timeout=60) for _ in range(count)]
        sums = await run_clients(clients)
        assert sums == [expected(number) for number in range(count)]
        assert node.report().dead_letters == 0


# --- Forwarded reply refs ---------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Post:
    """Leaves a reply ref in the letterbox."""

    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Collect:
    """Requests the reply refs in the letterbox."""

    reply_to: ActorRef[tuple[ActorRef[str], ...]]


@dataclass(frozen=True)
class ReplyToAll:
    """Sends a string to all reply refs in the letterbox."""

    text: str


def letterbox(entity_id: str) -> Behavior[Post | Collect | ReplyToAll]:
    """Entity that keeps reply refs instead of replying."""

    def with_refs(refs: tuple[ActorRef[str], ...]) -> Behavior[Post | Collect | ReplyToAll]:
        def receive(ctx: Ctx, message: Post | Collect | ReplyToAll) -> Behavior[Post | Collect | ReplyToAll]:
            match message:
                case Post(reply_to):
                    return with_refs((*refs, reply_to))
                case Collect(reply_to):
                    reply_to.tell(refs)
                case ReplyToAll(text):
                    for ref in refs:
                        ref.tell(text)
            return Behaviors.same()

        return Behaviors.receive(receive)

    return with_refs(())


def with_letterboxes(program: Callable[..., Awaitable[None]], clients: int = 2) -> None:
    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node, AsyncExitStack() as stack:
            node.spawn(Behaviors.sharded(letterbox, num_shards=SHARDS), "box")
            open_shop(node)
            entered = [await stack.enter_async_context(make_client(sim, number)) for number in range(clients)]
            await program(node, *[(client, client.entity_ref("box", num_shards=SHARDS)) for client in entered])

    simulate(scenario, 1)


ClientAndBox = tuple[ClusterClient, ActorRef[Any]]


def envelope(make: Callable[[Any], Any]) -> Callable[[ActorRef[Any]], ShardEnvelope[Any]]:
    return lambda reply_to: ShardEnvelope("a", make(reply_to))


def test_client_can_reply_to_another_client() -> None:
    """K2 and K7: an entity sends the reply ref of one client to the other, whose reply goes through the node."""

    async def program(node: ClusteredActorSystem, one: ClientAndBox, other: ClientAndBox) -> None:
        replies = list[str]()

        async def ask() -> None:
            replies.append(await one[0].ask(one[1], envelope(Post)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await trio.sleep(1)
            [ref] = await other[0].ask(other[1], envelope(Collect))
            assert isinstance(ref, ClientRef)
            ref.tell("from the other")
        assert replies == ["from the other"]
        assert not any(connection.incoming_asks for connection in node_of(node).connections)
        ref.tell("again")
        await trio.sleep(1)
        assert one[0].statistics().dropped + node.report().dead_letters == 1

    with_letterboxes(program)


def test_client_can_use_its_own_reply_ref() -> None:
    """W8: the ref that comes back is the ask itself, so the reply does not go through the cluster."""

    async def program(node: ClusteredActorSystem, one: ClientAndBox) -> None:
        client, box = one
        replies = list[str]()

        async def ask() -> None:
            replies.append(await client.ask(box, envelope(Post)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await trio.sleep(1)
            [ref] = await client.ask(box, envelope(Collect))
            ref.tell("from myself")
        assert replies == ["from myself"]

    with_letterboxes(program, clients=1)


def test_contact_forgets_an_ask_whose_reply_does_not_come_from_the_asked_node() -> None:
    """The asked actor of node-2 passes the message back to an actor of the contact, which replies to the client."""

    async def scenario(sim: Simulation) -> None:
        second = make_node(sim, 2, seed_nodes=[("node-1", PORT)], required_quorum=2, messages=[Msg])
        async with make_node(sim, 1, messages=[Msg]) as one, second as two:
            one.spawn(cart("x"), "helper")
            helper: ActorRef[Any] = two.resolve(f"casty://{NAME}@node-1:{PORT}/helper")
            relay: ActorRef[Any] = two.spawn(Behaviors.receive(lambda ctx, message: helper.tell(message)), "relay")
            two.client_receptionist().register_service(relay)
            async with make_client(sim) as client:
                for _ in range(3):
                    assert await client.ask(client.service_ref("/relay"), request(GetAll)) == ()
                await trio.sleep(1)
                assert [peer.asks for peer in peer_statistics(one)] == [0]

    simulate(scenario, 1)


def test_reply_to_a_client_that_has_left_is_a_dead_letter() -> None:
    """L4: it is counted on the node. An ask of the ref fails immediately."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node, make_client(sim, 2) as other:
            node.spawn(Behaviors.sharded(letterbox, num_shards=SHARDS), "box")
            async with make_client(sim, 1) as one, trio.open_nursery() as nursery:
                nursery.start_soon(one.ask, one.entity_ref("box", num_shards=SHARDS), envelope(Post))
                await trio.sleep(1)
                box = other.entity_ref("box", num_shards=SHARDS)
                [ref] = await other.ask(box, envelope(Collect))
                nursery.cancel_scope.cancel()
            await trio.sleep(1)
            ref.tell("anybody?")
            box.tell(ShardEnvelope("a", ReplyToAll("anybody?")))
            with pytest.raises(UnknownActorError, match="not exposed"):
                await other.ask(ref, lambda reply_to: "anybody?")
            await trio.sleep(1)
            assert node.report().dead_letters == 3

    simulate(scenario, 1)


def test_ask_of_a_reply_ref_ends_at_its_timeout() -> None:
    """A reply ref accepts any message, but usually nobody replies."""

    async def program(node: ClusteredActorSystem, one: ClientAndBox, other: ClientAndBox) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one[0].ask, one[1], envelope(Post))
            await trio.sleep(1)
            [ref] = await other[0].ask(other[1], envelope(Collect))
            with pytest.raises(AskTimeoutError):
                await other[0].ask(ref, lambda reply_to: "hello", timeout=1.0)

    with_letterboxes(program)


@dataclass(frozen=True)
class GetNews:
    """Requests a ref to the readers on all nodes."""

    reply_to: ActorRef[ActorRef[str]]


def test_reply_with_a_broadcast_ref_fails_the_ask_of_a_client() -> None:
    """W4: the replying actor gets the error, too. Only nodes can use the ref."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node, make_client(sim) as client:
            news: ActorRef[Any] = node.spawn(Behaviors.broadcasted(cart("x")), "news")
            errors = list[EncodeError]()

            def receive(ctx: Ctx, message: GetNews) -> None:
                with pytest.raises(EncodeError) as caught:
                    message.reply_to.tell(news)
                errors.append(caught.value)

            desk: ActorRef[GetNews] = node.spawn(Behaviors.receive(receive), "desk")
            node.client_receptionist().register_service(desk)
            with pytest.raises(ReplyNotSentError, match="cannot be sent to a client"):
                await client.ask(client.service_ref("/desk"), GetNews)
            assert len(errors) == 1

    simulate(scenario, 1)


# --- Paths that clients cannot reach ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "path",
    [
        "/private",
        "/box",
        "/cart/a",
        "/",
        "",
        "/$dead-letters",
        "/$asks/1",
        "/$clients/1/1",
        "/$clients/x/1",
        f"/$clients/{'9' * 5_000}/1",
        f"/$clients/1/{'9' * 5_000}",
        "/$clients/\u0661/\u0661",
        "/$clients/99999999999999999999/1",
        "/nobody",
    ],
)
def test_client_cannot_reach_unexposed_paths(path: str) -> None:
    """K7: the error is specific, and the node and the connection continue to work."""
    received = list[object]()

    async def program(node: ClusteredActorSystem, one: ClientAndBox) -> None:
        client, box = one
        private: Behavior[Any] = Behaviors.receive(lambda ctx, message: received.append(message))
        node.spawn(private, "private")
        carts_of(client).tell(ShardEnvelope("a", Put(1)))
        ref = ClientRef(client._parts.refs, ActorAddress(NAME, path, "node-1", 25_520, runtime_of(node).uid, 0))
        ref.tell("psst")
        with pytest.raises(UnknownActorError, match="is not exposed to clients"):
            await client.ask(ref, lambda reply_to: "psst")
        assert received == []
        assert await client.ask(box, envelope(Collect)) == ()
        assert client.statistics().connections == 1
        assert node.report().dead_letters == 2

    with_letterboxes(program, clients=1)


def test_forged_reply_is_dropped_by_the_client() -> None:
    """K2: the client has no ask with this number."""

    async def program(node: ClusteredActorSystem, one: ClientAndBox, other: ClientAndBox) -> None:
        uid = one[0]._parts.runtime.identity.uid
        forged = ClientRef(
            other[0]._parts.refs,
            ActorAddress(NAME, f"/$clients/{uid}/12345", "node-1", 25_520, runtime_of(node).uid, 12_345),
        )
        forged.tell("surprise")
        await trio.sleep(1)
        assert one[0].statistics().dropped == 1
        assert await one[0].ask(one[1], envelope(Collect)) == ()

    with_letterboxes(program)


def test_other_clients_cannot_guess_the_reply_refs_of_a_client() -> None:
    """K2, K7: they can learn its uid, for example from an error, and it numbers its asks one after the other."""

    async def program(node: ClusteredActorSystem, one: ClientAndBox, other: ClientAndBox) -> None:
        replies = list[str]()

        async def ask() -> None:
            replies.append(await one[0].ask(one[1], envelope(Post)))

        uid, node_uid = one[0]._parts.runtime.identity.uid, runtime_of(node).uid
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await trio.sleep(1)
            for number in range(1, 100):
                address = ActorAddress(NAME, f"/$clients/{uid}/{number}", "node-1", 25_520, node_uid, number)
                ClientRef(other[0]._parts.refs, address).tell("forged")
            await trio.sleep(1)
            other[1].tell(ShardEnvelope("a", ReplyToAll("genuine")))
        assert replies == ["genuine"]

    with_letterboxes(program)


def test_client_can_ask_and_forward_refs_of_entities() -> None:
    """The refs are equal to those on the node."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            node.spawn(Behaviors.sharded(introducer, num_shards=SHARDS), "who")
            async with make_client(sim) as client:
                introducers: ActorRef[ShardEnvelope[GetRef]] = client.entity_ref("who", num_shards=SHARDS)
                ref = await client.ask(introducers, entity_request("a b/ü", GetRef, None))
                assert ref == node.entity_ref("who", "a b/ü")
                assert ref.address.name == "a b/ü"
                second_ref = await client.ask(ref, request(GetRef, None))
                assert second_ref == ref
                assert len({second_ref, ref}) == 1
                forwarded = await client.ask(introducers, entity_request("other", GetRef, ref))
                assert forwarded == ref
                assert node.report().actors == 3

    simulate(scenario, 1)


@dataclass(frozen=True)
class GetRef:
    """Requests the ref of the entity, or of the one in ``named``."""

    named: ActorRef[Any] | None
    reply_to: ActorRef[ActorRef[Any]]


def introducer(entity_id: str) -> Behavior[GetRef]:
    """Entity that replies with its own ref, or forwards the request."""

    def receive(ctx: Ctx, message: GetRef) -> None:
        if message.named is None:
            message.reply_to.tell(ctx.self)
        else:
            message.named.tell(GetRef(None, message.reply_to))

    return Behaviors.receive(receive)
