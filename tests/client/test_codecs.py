"""Messages and replies of a client that cannot be encoded or decoded (W1, W4)."""

from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
import trio

from casty_trio import ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope
from casty_trio.errors import ActorFailedError, EncodeError, MessageTooLargeError, ReplyDecodeError, UnsupportedTypeError
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import Ctx, Fill, GetAll, Host, carts_of, entity_request, make_client, make_node, open_shop, small_link


class Opaque:
    """A class without an encoding."""

    def __init__(self) -> None:
        self.me = self


@dataclass(frozen=True)
class Wrapped:
    """Message with a field of any type."""

    inside: object


@dataclass(frozen=True)
class Request:
    """Requests a certain kind of reply."""

    kind: str
    reply_to: ActorRef[object]


def oracle(entity_id: str) -> Behavior[Request]:
    """Entity whose replies are difficult to encode."""

    def receive(ctx: Ctx, request: Request) -> None:
        match request.kind:
            case "opaque":
                request.reply_to.tell(Opaque())
            case "caught":
                with pytest.raises(UnsupportedTypeError):
                    request.reply_to.tell(Opaque())
                request.reply_to.tell("after all")
            case "large":
                request.reply_to.tell(b"x" * 20_000)
            case "unknown type":
                request.reply_to.tell(Unknown(1))
            case _:
                request.reply_to.tell(request.kind)

    return Behaviors.receive(receive)


class Unknown(msgspec.Struct, frozen=True):
    """Reply type that the client does not know, because no annotation contains it."""

    number: int


def with_oracle(program: Any, **link: int) -> None:
    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, settings=small_link()) as node:
            node.spawn(Behaviors.sharded(oracle, num_shards=10), "oracle")
            async with make_client(sim, settings=small_link(**link)) as client:
                await program(sim, node, client, client.entity_ref("oracle", num_shards=10))

    simulate(scenario, 1)


def request(kind: str) -> Any:
    return lambda reply_to: ShardEnvelope("a", Request(kind, reply_to))


def test_undecodable_reply_fails_only_the_ask() -> None:
    """L5: the ask fails immediately, and the connection stays open."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, oracle: ActorRef[Any]) -> None:
        with pytest.raises(ReplyDecodeError, match="Unknown"):
            await client.ask(oracle, request("unknown type"))
        client._parts.runtime.codec.register(Unknown)
        assert await client.ask(oracle, request("unknown type")) == Unknown(1)
        assert client.statistics().connections == 1

    with_oracle(program)


@pytest.mark.parametrize("kind", ["opaque", "large"])
def test_unencodable_reply_fails_the_entity_and_the_ask(kind: str) -> None:
    """W4 and L5: `tell` raises in the entity, so the entity fails on the message, and the ask fails immediately."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, oracle: ActorRef[Any]) -> None:
        before = trio.current_time()
        with pytest.raises(ActorFailedError, match=r"UnsupportedTypeError|EncodeError|MessageTooLargeError"):
            await client.ask(oracle, request(kind))
        assert trio.current_time() - before < 0.1
        assert await client.ask(oracle, request("fine")) == "fine"

    with_oracle(program)


def test_entity_can_reply_again_after_an_encode_error() -> None:
    """W4: nothing was sent, so the ask still waits for its reply."""

    async def program(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, oracle: ActorRef[Any]) -> None:
        assert await client.ask(oracle, request("caught")) == "after all"

    with_oracle(program)


@pytest.mark.parametrize("connected", [True, False])
@pytest.mark.parametrize(
    ("message", "error"),
    [(Fill(bytes(20_000)), MessageTooLargeError), (Opaque(), UnsupportedTypeError), (Wrapped(Opaque()), EncodeError)],
)
def test_unencodable_message_raises_at_the_sender(message: Any, error: type[Exception], connected: bool) -> None:
    """W4: the call itself raises, whether or not the client is connected. Nothing is sent or kept, and the connection
    stays open."""

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            host = Host(sim, nursery)
            await host.start()
            async with make_client(sim, settings=small_link()) as client:
                carts: Any = carts_of(client)
                if not connected:
                    await host.stop()
                    await trio.sleep(1)
                    assert client.statistics().link is None
                with pytest.raises(error):
                    carts.tell(ShardEnvelope("a", message))
                with pytest.raises(error):
                    await carts.send(ShardEnvelope("a", message))
                with pytest.raises(error):
                    await client.ask(carts, lambda reply_to: ShardEnvelope("a", message))
                statistics = client.statistics()
                assert (statistics.asks, statistics.dropped) == (0, 0)
                if not connected:
                    await host.start()
                assert await client.ask(carts, entity_request("a", GetAll), timeout=20) == ()
                assert client.statistics().connections == 1 + (not connected)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


def test_reply_ref_of_another_client_cannot_be_sent() -> None:
    """W4: the error is raised at the sender."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            open_shop(node)
            async with make_client(sim, 1) as one, make_client(sim, 2) as other:
                with pytest.raises(EncodeError, match="cannot be sent from this client"):
                    await other.ask(carts_of(other), lambda reply_to: ShardEnvelope("a", GetAll(node.dead_letters)))
                with pytest.raises(EncodeError, match="cannot be sent from this client"):
                    await other.ask(carts_of(other), lambda r: carts_of(one).tell(ShardEnvelope("a", GetAll(r))))  # type: ignore[arg-type, return-value]
                assert (one.statistics().asks, other.statistics().asks) == (0, 0)

    simulate(scenario, 1)
