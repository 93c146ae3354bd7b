"""Order and size of the messages of a client."""

import random
from dataclasses import dataclass
from typing import Any

import pytest
import trio

from casty_trio import ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope
from casty_trio.errors import MessageTooLargeError
from casty_trio.settings import LinkSettings
from casty_trio.testing import Simulation, simulate
from tests.helpers.internals import message_counts
from tests.helpers.long_cases import long_after
from tests.sim.shop import (
    NAME,
    SHARDS,
    Carts,
    Ctx,
    Fill,
    GetAll,
    Put,
    assert_no_message_lost,
    carts_of,
    entity_request,
    make_client,
    make_node,
    open_shop,
    small_link,
)

COUNT = 10_000


@dataclass(frozen=True)
class Numbered:
    """Message of a numbered series. If it has a reply ref, the entity replies with the number."""

    number: int
    ballast: bytes = b""
    reply_to: ActorRef[int] | None = None


def counter(entity_id: str) -> Behavior[Numbered]:
    """Entity that fails on the first message out of order."""

    def expecting(number: int) -> Behavior[Numbered]:
        def receive(ctx: Ctx, message: Numbered) -> Behavior[Numbered]:
            if message.number != number:
                raise AssertionError(f"{message.number} came, and not {number}")
            if message.reply_to is not None:
                message.reply_to.tell(number)
            return expecting(number + 1)

        return Behaviors.receive(receive)

    return expecting(0)


def ballast_of(rng: random.Random, kind: str) -> bytes:
    """Random ballast: mostly empty, but with ``kind="large"`` sometimes larger than a frame."""
    if kind == "large" and rng.random() < 0.05:
        return bytes(rng.randrange(1_000, 14_000))
    return b""


@pytest.mark.parametrize("kind", ["small", "large"])
@pytest.mark.parametrize("seed", long_after(1, [1, 2]))
def test_ten_thousand_messages_arrive_in_order(kind: str, seed: int) -> None:
    """L1 and W2: tells, sends and asks of one entity keep their order, also if they are split into frames."""

    async def scenario(sim: Simulation) -> None:
        link = small_link(queue=8 * 1024 * 1024)
        async with make_node(sim, settings=link) as node:
            node.spawn(Behaviors.sharded(counter, num_shards=SHARDS), "counter")
            async with make_client(sim, settings=link) as client, trio.open_nursery() as nursery:
                ref: ActorRef[ShardEnvelope[Numbered]] = client.entity_ref("counter", num_shards=SHARDS)
                rng = sim.rng("order")

                async def ask(number: int, ballast: bytes) -> None:
                    reply = await client.ask(ref, entity_request("a", Numbered, number, ballast), timeout=60)
                    assert reply == number

                for number in range(COUNT):
                    ballast = ballast_of(rng, kind)
                    match rng.randrange(50):
                        case 0:
                            await ask(number, ballast)
                        case 1:
                            await ref.send(ShardEnvelope("a", Numbered(number, ballast)))
                        case _:
                            ref.tell(ShardEnvelope("a", Numbered(number, ballast)))
                nursery.start_soon(ask, COUNT, b"")
            assert message_counts(node).handled == COUNT + 1
            assert_no_message_lost(node)

    simulate(scenario, seed)


def test_asks_and_tells_made_in_one_step_keep_their_order() -> None:
    """L1: a tell in the function that creates the message of an ask arrives before the ask."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            open_shop(node)
            async with make_client(sim) as client:
                carts = carts_of(client)

                async def tell_and_ask() -> tuple[int, ...]:
                    carts.tell(ShardEnvelope("a", Put(1)))
                    return await client.ask(carts, tell_and_create)

                def tell_and_create(reply_to: ActorRef[tuple[int, ...]]) -> Any:
                    carts.tell(ShardEnvelope("a", Put(2)))  # sent before the message of the ask
                    return ShardEnvelope("a", GetAll(reply_to))

                assert await tell_and_ask() == (1, 2)

    simulate(scenario, 1)


def largest(client: ClusterClient, carts: Any) -> int:
    """Size of the ballast of the largest message that can be sent."""
    sample = client._parts.runtime.settings.link.max_message // 2
    overhead = len(carts.frame(ShardEnvelope("a", Fill(bytes(sample))), 0, None)[1]) - sample
    return client._parts.runtime.settings.link.max_message - overhead


def test_largest_message_arrives_and_a_larger_one_raises() -> None:
    """W4: one byte more raises at the sender, and the connection stays open."""

    async def scenario(sim: Simulation) -> None:
        link = small_link()
        async with make_node(sim, settings=link) as node:
            open_shop(node)
            async with make_client(sim, settings=link) as client:
                carts = carts_of(client)
                size = largest(client, carts)
                sizes = [0, 1, 900, 1_000, 1_100, 5_000, size - 1, size]
                for each in sizes:
                    await carts.send(ShardEnvelope("a", Fill(bytes(each))))
                for ref in (carts, client.entity_ref("cart", num_shards=SHARDS)):
                    with pytest.raises(MessageTooLargeError, match="exceeds the limit of 16384 bytes"):
                        ref.tell(ShardEnvelope("a", Fill(bytes(size + 1))))
                    with pytest.raises(MessageTooLargeError):
                        await ref.send(ShardEnvelope("a", Fill(bytes(size + 1))))
                assert await client.ask(carts, entity_request("a", GetAll)) == tuple(sizes)
                assert client.statistics().connections == 1

    simulate(scenario, 1)


def test_smaller_size_limit_of_client_and_node_applies() -> None:
    """W4: to messages and to replies."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, settings=small_link()) as node:
            open_shop(node)
            async with make_client(sim) as client:
                carts = carts_of(client)
                with pytest.raises(MessageTooLargeError, match="16384"):
                    carts.tell(ShardEnvelope("a", Fill(bytes(17_000))))
                carts.tell(ShardEnvelope("a", Fill(bytes(10_000))))
                assert await client.ask(carts, entity_request("a", GetAll)) == (10_000,)

    simulate(scenario, 1)


async def test_large_messages_arrive_in_order_over_tcp() -> None:
    """W2: messages of 4 MiB are split and mixed with small ones. The queue is longer than the socket buffers."""
    settings = LinkSettings(handshake_timeout=60)
    async with ClusteredActorSystem(NAME, "127.0.0.1", 0, "node-1") as node:
        open_shop(node)
        contact = ("127.0.0.1", node.address.port or 0)
        async with ClusterClient([contact], NAME, settings=settings, connect_timeout=60) as client:
            carts: Carts = client.entity_ref("cart", num_shards=SHARDS)
            size = largest(client, carts)
            for number in range(10):
                carts.tell(ShardEnvelope("a", Put(number)))
                await carts.send(ShardEnvelope("a", Fill(bytes(size - number))))
            numbers = await client.ask(carts, entity_request("a", GetAll), timeout=60)
    assert numbers[::2] == tuple(range(10))
    assert numbers[1::2] == tuple(size - number for number in range(10))
