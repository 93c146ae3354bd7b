"""`extract_entity_id` and `extract_message`, which replace envelopes, and `ctx.entity_info`."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import trio

from casty_trio import ActorRef, Behavior, Behaviors, ClusteredActorSystem, ShardEnvelope
from casty_trio._base.refs.entity import shard_of
from casty_trio.cluster import EntityInfo
from casty_trio.errors import UsageError
from casty_trio.testing import Simulation, simulate
from tests.cluster.sharding.nodes import Runner
from tests.cluster.sharding.recorded_entities import Ctx, Diary, GetInfo, Msg
from tests.helpers.internals import message_counts
from tests.sim.shop import Carts, make_client, make_node


@dataclass(frozen=True)
class Add:
    """Adds to the total of an account."""

    account: str
    amount: int


@dataclass(frozen=True)
class GetTotal:
    """Requests the total of an account."""

    account: str
    reply_to: ActorRef[int]


Command = Add | GetTotal


@dataclass(frozen=True)
class Letter:
    """A message with the id of its entity and a content."""

    to: str
    content: Command


def account(entity_id: str) -> Behavior[Command]:
    def holding(total: int) -> Behavior[Command]:
        def receive(ctx: Ctx, message: Command) -> Behavior[Command]:
            assert message.account == entity_id
            if isinstance(message, Add):
                return holding(total + message.amount)
            message.reply_to.tell(total)
            return Behaviors.same()

        return Behaviors.receive(receive)

    return holding(0)


def account_of(message: Command) -> str:
    return message.account


def address_of(letter: Letter) -> str:
    return letter.to


def content_of(letter: Letter) -> Command:
    return letter.content


def test_type_takes_messages_without_an_envelope(on_node: Runner) -> None:
    """Envelopes work as well."""

    async def program(node: ClusteredActorSystem, _: Carts) -> None:
        accounts = node.spawn(Behaviors.sharded(account, extract_entity_id=account_of), "account")
        accounts.tell(Add("ann", 1))
        await accounts.send(Add("bob", 2))
        accounts.tell(Add("ann", 3))
        untyped: ActorRef[Any] = accounts
        untyped.tell(ShardEnvelope("ann", Add("ann", 4)))
        ann: int = await node.ask(accounts, lambda r: GetTotal("ann", r))
        bob: int = await node.ask(accounts, lambda r: GetTotal("bob", r))
        assert (ann, bob) == (8, 2)

    on_node(program)


def test_entity_receives_the_extracted_message(on_node: Runner) -> None:
    async def program(node: ClusteredActorSystem, _: Carts) -> None:
        behavior = Behaviors.sharded(account, extract_entity_id=address_of, extract_message=content_of)
        accounts = node.spawn(behavior, "account")
        accounts.tell(Letter("ann", Add("ann", 5)))
        total: int = await node.ask(accounts, lambda r: Letter("ann", GetTotal("ann", r)))
        assert total == 5

    on_node(program)


def test_client_sends_envelopes_to_a_type_with_extract_functions() -> None:
    """K7: only nodes know the functions."""

    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node, make_client(sim, messages=[Add, GetTotal]) as client:
            accounts = node.spawn(Behaviors.sharded(account, num_shards=10, extract_entity_id=account_of), "account")
            await trio.sleep(1)
            ref: ActorRef[ShardEnvelope[Command]] = client.entity_ref("account", num_shards=10)
            ref.tell(ShardEnvelope("ann", Add("ann", 5)))
            total: int = await client.ask(ref, lambda r: ShardEnvelope("ann", GetTotal("ann", r)))
            assert total == 5
            accounts.tell(Add("ann", 1))
            total = await client.ask(ref, lambda r: ShardEnvelope("ann", GetTotal("ann", r)))
            assert total == 6

    simulate(scenario, 1)


@pytest.mark.parametrize(
    ("functions", "text"),
    [
        ({}, r"/account takes ShardEnvelope\(entity_id, message\), not Add"),
        ({"extract_entity_id": lambda message: message.name}, r"extract_entity_id failed on a Add: AttributeError.*'name'"),
        ({"extract_entity_id": lambda message: None}, r"extract_entity_id returned None for a Add"),
        ({"extract_entity_id": lambda message: ""}, r"extract_entity_id returned '' for a Add"),
        ({"extract_entity_id": lambda message: 17}, r"extract_entity_id returned 17 for a Add: an entity id is a string"),
        ({"extract_entity_id": lambda _: "\ud800"}, r"an entity id is a string"),
        (
            {"extract_entity_id": account_of, "extract_message": lambda message: message.content},
            r"extract_message failed on a Add: AttributeError",
        ),
    ],
)
def test_failing_extract_function_raises_at_the_sender(on_node: Runner, functions: dict[str, Any], text: str) -> None:
    """The call starts no entity and counts no message."""

    async def program(node: ClusteredActorSystem, _: Carts) -> None:
        accounts: ActorRef[Any] = node.spawn(Behaviors.sharded(account, **functions), "account")
        before, report = message_counts(node), node.report()
        with pytest.raises(UsageError, match=text):
            accounts.tell(Add("ann", 1))
        with pytest.raises(UsageError, match=text):
            await node.ask(accounts, lambda _: Add("ann", 1))
        assert message_counts(node) == before
        assert (node.report().actors, node.report().open_asks) == (report.actors, 0)
        assert node.report().dead_letters == report.dead_letters

    on_node(program)


def get_info(entity_id: str) -> Callable[[ActorRef[EntityInfo]], ShardEnvelope[Msg]]:
    return lambda reply_to: ShardEnvelope(entity_id, GetInfo(reply_to))


def test_entity_info_contains_type_id_shard_and_token(on_node: Runner) -> None:
    """S1: all entities of a shard have the same fencing token."""

    async def program(node: ClusteredActorSystem, _: Carts) -> None:
        diary = Diary()
        region: ActorRef[ShardEnvelope[Msg]] = node.spawn(Behaviors.sharded(diary.behavior, num_shards=7), "diary")
        info = await node.ask(region, get_info("a/b"))
        shard = shard_of("a/b", 7)
        assert (info.shard_type, info.entity_id, info.shard) == ("diary", "a/b", shard)
        assert info.fencing_token > (0, 0)
        assert info.cluster == node.cluster_state.cluster > 0
        other = next(each for each in map(str, range(100)) if shard_of(each, 7) == shard)
        assert (await node.ask(region, get_info(other))).fencing_token == info.fencing_token

    on_node(program)
