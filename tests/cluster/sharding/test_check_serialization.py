"""Messages within a node that are encoded and decoded on their way: `check_serialization=True` (W4)."""

from dataclasses import dataclass
from typing import Any

import pytest

from casty_trio import ActorRef, Behavior, Behaviors, ClusteredActorSystem, ShardEnvelope
from casty_trio.errors import ActorFailedError, EncodeError, MessageTooLargeError, ReplyNotSentError, UnsupportedTypeError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.cluster.sharding.nodes import Program
from tests.helpers.internals import message_counts, node_of
from tests.sim.shop import Carts, Ctx, Fill, GetAll, entity_request, make_node, open_shop, small_link


class Opaque:
    """An object that cannot be encoded."""


@dataclass(frozen=True)
class Holder:
    """A message with a field of any type."""

    inside: object


def with_check(program: Program) -> None:
    """Run a program on a node that checks the serialization of its messages."""

    async def scenario(sim: Simulation) -> None:
        link = small_link()
        async with make_node(sim, check_serialization=True, settings=link, messages=[Holder, Mirrored]) as node:
            await program(node, open_shop(node))

    simulate(scenario, 1)


@dataclass(frozen=True)
class Mirrored:
    """Requests its own list as the reply. No annotation tells the types in that list."""

    inside: list[object]
    reply_to: ActorRef[object]


def mirror(entity_id: str) -> Behavior[Mirrored]:
    def receive(ctx: Ctx, message: Mirrored) -> None:
        match message.inside:
            case ["opaque"]:
                message.reply_to.tell(Opaque())
            case ["large"]:
                message.reply_to.tell(bytes(20_000))
            case _:
                message.reply_to.tell(message.inside)

    return Behaviors.receive(receive)


@pytest.mark.parametrize("through", ["region", "entity"])
def test_sending_an_unencodable_message_raises_at_the_sender(through: str) -> None:
    """W4: messages that are too large raise, too."""

    async def program(node: ClusteredActorSystem, carts: Any) -> None:
        entity: Any = node.entity_ref("cart", "a")
        for message, error in (
            (Opaque(), UnsupportedTypeError),
            (Holder(Opaque()), EncodeError),
            (Fill(bytes(20_000)), MessageTooLargeError),
        ):
            content = message if through == "entity" else ShardEnvelope("a", message)
            ref = entity if through == "entity" else carts
            with pytest.raises(error):
                ref.tell(content)
            with pytest.raises(error):
                await ref.send(content)
            with pytest.raises(error):
                await node.ask(ref, lambda reply_to, content=content: content)
        assert message_counts(node).sent == 0
        assert node.report().open_asks == 0
        assert await node.ask(carts, entity_request("a", GetAll)) == ()

    with_check(program)


def test_checked_messages_and_replies_are_not_replaced_by_copies() -> None:
    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        mirrors: ActorRef[ShardEnvelope[Mirrored]] = node.spawn(Behaviors.sharded(mirror), "mirror")
        original: list[object] = [[1], "a"]
        returned = await node.ask(mirrors, entity_request("a", Mirrored, original))
        assert returned is original

    with_check(program)


def test_simulations_check_messages_by_default() -> None:
    """W4."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            mirrors: ActorRef[ShardEnvelope[Mirrored]] = node.spawn(Behaviors.sharded(mirror), "mirror")
            with pytest.raises(EncodeError):
                await node.ask(mirrors, entity_request("a", Mirrored, [Opaque()]))

    simulate(scenario, 1)


def test_real_systems_check_messages_only_on_request() -> None:
    """W4: a check costs as much time as sending the message to another node."""
    assert not node_of(ClusteredActorSystem("shop", "127.0.0.1", 0, "node-1")).check.enabled
    assert node_of(ClusteredActorSystem("shop", "127.0.0.1", 0, "node-1", check_serialization=True)).check.enabled


@pytest.mark.parametrize("content", ["opaque", "large"])
def test_entity_fails_when_its_reply_cannot_be_sent(content: str) -> None:
    """W4, L5: the ask fails immediately, not at its timeout."""

    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        mirrors: ActorRef[ShardEnvelope[Mirrored]] = node.spawn(Behaviors.sharded(mirror), "mirror")
        with pytest.raises(ActorFailedError, match=r"Unsupported|TooLarge"):
            await node.ask(mirrors, entity_request("a", Mirrored, [content]))

    with_check(program)


def visitors(entity_id: str) -> Behavior[Mirrored]:
    def on_command(ctx: Ctx, count: int, message: Mirrored) -> int:
        message.reply_to.tell(Opaque() if message.inside else count)
        return count + 1

    return Behaviors.durable_state(initial_state=0, on_command=on_command)


def test_durable_entity_keeps_its_change_when_its_reply_cannot_be_sent() -> None:
    """As when the ask comes from another node: the reply is encoded after the commit."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, check_serialization=True, store=MemoryStore()) as node:
            refs: ActorRef[ShardEnvelope[Mirrored]] = node.spawn(Behaviors.sharded(visitors), "visitors")
            with pytest.raises(ReplyNotSentError):
                await node.ask(refs, entity_request("a", Mirrored, ["opaque"]))
            assert await node.ask(refs, entity_request("a", Mirrored, [])) == 1

    simulate(scenario, 1)
