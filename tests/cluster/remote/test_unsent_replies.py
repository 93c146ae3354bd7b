"""Replies that cannot be sent: the ask fails immediately, with an error that names the cause (L5)."""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any, Literal

import pytest
import trio

from casty_trio import ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope
from casty_trio.errors import (
    ActorFailedError,
    ActorStoppedError,
    AskTimeoutError,
    CastyError,
    EncodeError,
    OutcomeUnknownError,
    ReplyNotSentError,
    RequestRefusedError,
)
from casty_trio.events import DeadLetter, MessageDropped
from casty_trio.settings import LinkSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.remote.nodes import Hand, collect_events, running_nodes, until, uri
from tests.helpers.internals import node_of, peer_statistics
from tests.sim.shop import (
    PORT,
    SHARDS,
    Ctx,
    GetAll,
    Late,
    Name,
    Put,
    cart,
    carts_of,
    entity_request,
    make_client,
    make_node,
    open_shop,
    request,
    small_link,
)

KB = 1024
TIMEOUT = 60.0


@dataclass(frozen=True)
class Fetch:
    """Requests a reply of this size. `way` says how the actor sends it."""

    size: int
    way: Literal["tell", "send", "too large", "unknown type"]
    reply_to: ActorRef[bytes]


def library(entity_id: str = "") -> Behavior[Fetch]:
    """Send each reply as requested, and ignore encoding errors."""

    async def receive(ctx: Ctx, message: Fetch) -> None:
        reply_to: ActorRef[Any] = message.reply_to
        with suppress(EncodeError):
            match message.way:
                case "tell":
                    reply_to.tell(bytes(message.size))
                case "send":
                    await reply_to.send(bytes(message.size))
                case "too large":
                    reply_to.tell(bytes(20 * KB))
                case "unknown type":
                    reply_to.tell(lambda: None)

    return Behaviors.receive(receive)


def start_entity(reply_to: ActorRef[bytes]) -> ShardEnvelope[Fetch]:
    """A request that starts the first entity."""
    return ShardEnvelope("a", Fetch(1, "tell", reply_to))


Ask = Callable[[str, Callable[[ActorRef[Any]], Fetch]], Awaitable[Any]]
"""Asks an entity or actor by its id."""

Scenario = Callable[[Simulation, ClusteredActorSystem, Ask], Awaitable[None]]


def run_with_asker(asker: str, scenario: Scenario) -> None:
    """Run a scenario with an asker on a node or in a client. The asked actors are on node 2."""

    async def run(sim: Simulation) -> None:
        settings: dict[str, Any] = {"settings": small_link(), "messages": [Fetch, bytes]}
        async with (
            make_node(sim, 2, **settings) as asked,
            make_node(sim, 1, seed_nodes=[("node-2", PORT)], **settings) as one,
        ):
            await one.wait_for(2)
            asked.spawn(library(), "library")
            region = asked.spawn(Behaviors.sharded(library, num_shards=SHARDS), "shelf")
            await asked.ask(region, start_entity)
            if asker == "actor":
                ref: ActorRef[Any] = one.resolve(uri(2, "/library"))
                await scenario(sim, asked, lambda _, make: one.ask(ref, make, timeout=TIMEOUT))
                return
            async with make_client(sim, nodes=(2 if asker == "client" else 1,), settings=small_link()) as client:
                await scenario(sim, asked, _asks_of(client))

    simulate(run, 1)


def _asks_of(client: ClusterClient) -> Ask:
    shelves: ActorRef[Any] = client.entity_ref("shelf", num_shards=SHARDS)
    return lambda name, make: client.ask(shelves, lambda r: ShardEnvelope(name, make(r)), timeout=TIMEOUT)


async def ask_many(ask: Ask, count: int, size: int, way: Any = "tell") -> tuple[Counter[str], float]:
    """Ask so many times concurrently. Returns the outcomes, and the seconds until the last one."""
    outcomes, started = Counter[str](), trio.current_time()

    async def one(number: int) -> None:
        try:
            assert len(await ask(f"{number}", lambda r: Fetch(size, way, r))) == size
            outcomes["replied"] += 1
        except CastyError as error:
            outcomes[type(error).__name__] += 1

    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(one, number)
    return outcomes, trio.current_time() - started


ASKERS = pytest.mark.parametrize("asker", ["actor", "client"])


@ASKERS
def test_replies_beyond_the_queue_fail_immediately(asker: str) -> None:
    """L5, L32: replies may use four times the queue. The asks of all further ones fail."""

    async def scenario(sim: Simulation, asked: ClusteredActorSystem, ask: Ask) -> None:
        outcomes, seconds = await ask_many(ask, 200, 10 * KB)
        assert outcomes.keys() == {"replied", "ReplyNotSentError"}
        assert outcomes["replied"] >= 4 * 64 // 10
        assert seconds < 5

    run_with_asker(asker, scenario)


@ASKERS
def test_send_waits_until_the_reply_has_room(asker: str) -> None:
    """L5: no ask fails with ``await reply_to.send(...)``, however small the queue is."""

    async def scenario(sim: Simulation, asked: ClusteredActorSystem, ask: Ask) -> None:
        outcomes, _ = await ask_many(ask, 200, 10 * KB, "send")
        assert outcomes == {"replied": 200}

    run_with_asker(asker, scenario)


@ASKERS
@pytest.mark.parametrize("way", ["too large", "unknown type"])
def test_reply_that_cannot_be_encoded_fails_the_ask(way: Any, asker: str) -> None:
    """L5, W4: the asker gets an error although the actor handles the exception and goes on."""

    async def scenario(sim: Simulation, asked: ClusteredActorSystem, ask: Ask) -> None:
        outcomes, seconds = await ask_many(ask, 1, 1, way)
        assert outcomes == {"ReplyNotSentError": 1}
        assert seconds < 1

    run_with_asker(asker, scenario)


@ASKERS
def test_errors_arrive_when_the_queue_is_full_of_replies(asker: str) -> None:
    """L5: errors have room of their own."""

    async def scenario(sim: Simulation, asked: ClusteredActorSystem, ask: Ask) -> None:
        outcomes, seconds = await ask_many(ask, 400, 15 * KB)
        assert outcomes["replied"] + outcomes["ReplyNotSentError"] == 400
        assert seconds < 5

    run_with_asker(asker, scenario)


def test_reply_that_is_too_large_for_a_client_fails_at_its_gateway() -> None:
    """L5: the limit between the nodes is higher, and their connection stays open."""

    async def run(sim: Simulation) -> None:
        seeds = [("node-2", PORT)]
        async with make_node(sim, 2, roles=["host"]) as asked, make_node(sim, 1, seed_nodes=seeds) as gateway:
            await gateway.wait_for(2)
            shelves = Behaviors.sharded(library, num_shards=SHARDS, role="host")
            region = asked.spawn(shelves, "shelf")
            gateway.spawn(shelves, "shelf")
            await asked.ask(region, start_entity)
            sim.network.set_conditions(Conditions(stalled=True), between=("client-1", "node-2"))
            async with make_client(sim, settings=small_link()) as client:
                ask = _asks_of(client)
                for _ in range(2):
                    with pytest.raises(ReplyNotSentError, match="exceeds the limit"):
                        await ask("a", lambda r: Fetch(100 * KB, "tell", r))
                assert len(await ask("a", lambda r: Fetch(KB, "tell", r))) == KB
            assert [counts.dials for counts in peer_statistics(gateway)] == [1]

    simulate(run, 1)


TINY = LinkSettings(max_frame=KB, max_message=KB)


def test_reply_above_the_limit_of_a_client_does_not_stop_the_actor_that_replies() -> None:
    """W4, L5: otherwise any client could make an entity lose its state."""

    async def run(sim: Simulation) -> None:
        async with make_node(sim) as node:
            open_shop(node)
            async with make_client(sim, 1) as client, make_client(sim, 2, settings=TINY) as small:
                for number in range(2_000):
                    carts_of(client).tell(ShardEnvelope("a", Put(number)))
                await client.ask(carts_of(client), entity_request("a", Name))
                with pytest.raises(ReplyNotSentError, match="exceeds the limit of 1024 bytes"):
                    await small.ask(carts_of(small), entity_request("a", GetAll))
                assert len(await client.ask(carts_of(client), entity_request("a", GetAll))) == 2_000

    simulate(run, 1)


def test_message_above_the_limit_of_a_client_is_a_dead_letter() -> None:
    """W4: an actor that sends updates to many clients continues."""

    async def run(sim: Simulation) -> None:
        async with make_node(sim, messages=[Hand, bytes]) as node, make_client(sim, settings=TINY) as client:
            client_refs.clear()
            node.spawn(Behaviors.sharded(desk, num_shards=1), "desk")
            updates: ActorRef[Any] = client.spawn(Behaviors.receive(lambda ctx, message: None), "updates")
            client.entity_ref("desk", num_shards=1).tell(ShardEnvelope("a", Hand(updates)))
            await until(lambda: client_refs)
            client_refs[0].tell(bytes(2 * KB))
            await client_refs[0].send(bytes(2 * KB))
            with pytest.raises(RequestRefusedError, match="exceeds the limit of 1024 bytes"):
                await node.ask(client_refs[0], lambda reply_to: bytes(2 * KB))
            assert node.report().dead_letters == 3

    simulate(run, 1)


# --- Late replies -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("where", ["the same node", "another node"])
def test_late_reply_is_a_dead_letter_that_names_the_asked_actor(where: str) -> None:
    """L5: after a time-out, and after a cancelled ask."""

    async def run(sim: Simulation) -> None:
        async with running_nodes(sim) as [one, other]:
            asked = one.spawn(cart("x"), "cart")
            asker = one if where == "the same node" else other
            dead_letters = collect_events(one, DeadLetter)
            ref: ActorRef[Any] = asked if asker is one else asker.resolve(uri(1, "/cart"))
            with pytest.raises(AskTimeoutError):
                await asker.ask(ref, request(Late, 1, 2.0), timeout=1.0)
            await until(lambda: dead_letters)
            with trio.move_on_after(1.0):
                await asker.ask(ref, request(Late, 2, 2.0))
            await until(lambda: len(dead_letters) == 2)
            assert [letter.reason for letter in dead_letters] == ["the ask of /cart is over: a late or second reply"] * 2

    simulate(run, 1)


def test_reply_that_was_sent_before_the_ask_ended_names_the_node() -> None:
    """L5: it arrives at another node, or at a client, when the ask has ended."""

    async def run(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.5, 0.5)))
        async with running_nodes(sim, settings=LinkSettings(handshake_timeout=20)) as [one, other]:
            one.spawn(cart("x"), "basket")
            dead_letters = collect_events(other, DeadLetter)
            ref: ActorRef[Any] = other.resolve(uri(1, "/basket"))
            await other.ask(ref, request(Late, 1, 0.0))
            with pytest.raises(AskTimeoutError):
                await other.ask(ref, request(Late, 2, 0.0), timeout=0.9)
            await until(lambda: dead_letters)
            assert dead_letters[0].reason == "a late or second reply of node-1"
            open_shop(one)
            client = make_client(sim, settings=LinkSettings(handshake_timeout=20))
            async with client, client.events(MessageDropped) as dropped:
                with pytest.raises(AskTimeoutError):
                    await client.ask(carts_of(client), entity_request("a", Late, 2, 0.0), timeout=0.9)
                event = await anext(dropped)
                assert isinstance(event, MessageDropped)
                assert event.reason == "a late or second reply of node-1"

    simulate(run, 1)


# --- Forwarded reply refs, and actors of clients -------------------------------------------------------------------------


@dataclass(frozen=True)
class Delegate:
    """Asks an actor to let another one reply."""

    other: ActorRef[Fetch]
    size: int
    way: Literal["tell", "send", "too large", "unknown type"]
    reply_to: ActorRef[bytes]


def delegate(ctx: Ctx, message: Delegate) -> None:
    message.other.tell(Fetch(message.size, message.way, message.reply_to))


def desk(entity_id: str) -> Behavior[Hand]:
    """Store the refs that clients send."""
    return Behaviors.receive(lambda ctx, message: client_refs.append(message.ref))


client_refs: list[ActorRef[Any]] = []


@asynccontextmanager
async def nodes_and_client(
    sim: Simulation, behavior: Behavior[Any]
) -> AsyncIterator[tuple[list[ClusteredActorSystem], ClusterClient]]:
    """Start three nodes, and a client of the third one. The client has sent a ref to its actor."""
    seeds = [("node-1", PORT)]
    async with running_nodes(sim, 3, settings=small_link(), seed_nodes=seeds) as nodes, AsyncExitStack() as stack:
        for node in nodes:
            await node.wait_for(3)
            node_of(node).codec.register(Fetch, Delegate, bytes)
        nodes[2].spawn(Behaviors.sharded(desk, num_shards=1), "desk")
        client = await stack.enter_async_context(make_client(sim, nodes=(3,), settings=small_link()))
        client_refs.clear()
        client.entity_ref("desk", num_shards=1).tell(ShardEnvelope("a", Hand(client.spawn(behavior, "library"))))
        await until(lambda: client_refs)
        yield nodes, client


@pytest.mark.parametrize("replier", ["third node", "client"])
def test_ask_fails_when_a_third_actor_cannot_reply(replier: str) -> None:
    """L5: the reply ref was forwarded to an actor on a third node, or in a client."""

    async def run(sim: Simulation) -> None:
        async with nodes_and_client(sim, library()) as ([one, two, three], _):
            two.spawn(Behaviors.receive(delegate), "middle")
            three.spawn(library(), "library")
            other: ActorRef[Any] = one.resolve(uri(3, "/library") if replier == "third node" else client_refs[0].address)
            middle: ActorRef[Any] = one.resolve(uri(2, "/middle"))

            async def ask(_: str, make: Callable[[ActorRef[Any]], Fetch]) -> Any:
                def message(reply_to: ActorRef[bytes]) -> Delegate:
                    return Delegate(other, make(reply_to).size, make(reply_to).way, reply_to)

                return await one.ask(middle, message, timeout=TIMEOUT)

            assert (await ask_many(ask, 1, 1, "too large"))[0] == {"ReplyNotSentError": 1}
            outcomes, seconds = await ask_many(ask, 60, 10 * KB)
            assert outcomes.keys() == {"replied", "ReplyNotSentError"}
            assert seconds < 5

    simulate(run, 1)


def fail(ctx: Ctx, message: Fetch) -> None:
    raise RuntimeError("kaputt")


def test_ask_of_a_client_actor_fails_with_a_specific_error() -> None:
    """L5: the actor fails, does not exist, or its client is lost. The asker is on the gateway or on another node."""

    async def run(sim: Simulation) -> None:
        async with nodes_and_client(sim, Behaviors.receive(fail)) as ([one, _, three], client):
            refs = [three.resolve(client_refs[0].address), one.resolve(client_refs[0].address)]
            make: Any = request(Fetch, 1, "tell")
            with pytest.raises(ActorFailedError, match="kaputt"):
                await three.ask(refs[0], make, timeout=TIMEOUT)
            with pytest.raises(ActorStoppedError, match=r"/library of client-.* has ended"):
                await one.ask(refs[1], make, timeout=TIMEOUT)
            silent: ActorRef[Any] = client.spawn(Behaviors.receive(lambda ctx, message: None), "mute")
            client.entity_ref("desk", num_shards=1).tell(ShardEnvelope("a", Hand(silent)))
            await until(lambda: len(client_refs) == 2)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_expect_lost, three, client_refs[1])
                nursery.start_soon(_expect_lost, one, one.resolve(client_refs[1].address))
                await trio.sleep(1)
                sim.network.cut("client-1", "node-3")

    simulate(run, 1)


async def _expect_lost(node: ClusteredActorSystem, ref: ActorRef[Any]) -> None:
    started = trio.current_time()
    with pytest.raises(OutcomeUnknownError):
        await node.ask(ref, request(Fetch, 1, "tell"), timeout=TIMEOUT)
    assert trio.current_time() - started < 2
