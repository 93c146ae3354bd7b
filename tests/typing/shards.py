"""Sharded types with `extract_entity_id`, the context of entities, and daemons."""

from dataclasses import dataclass
from typing import Any, assert_type

from casty_trio import ActorRef, Behavior, Behaviors, ClusteredActorSystem, Passivation, ShardEnvelope
from casty_trio._actors.behaviors.behavior import Daemons, Sharded
from casty_trio.cluster import DaemonsRef, EntityInfo
from tests.typing.messages import Add, Get, Message, counter


def entity(entity_id: str) -> Behavior[Message]:
    return counter()


def id_of(message: Message) -> str:
    return "a"


def text_id(message: str) -> str:
    return message


def message_of(message: str) -> Message:
    return Add(len(message))


def sharded(system: ClusteredActorSystem) -> None:
    plain = Behaviors.sharded(entity, passivation=Passivation(limit=10), stop_message=Add(1))
    assert_type(plain, Sharded[Message])
    assert_type(system.spawn(plain), ActorRef[ShardEnvelope[Message]])
    own = system.spawn(Behaviors.sharded(entity, extract_entity_id=id_of))
    assert_type(own, ActorRef[Message | ShardEnvelope[Message]])
    own.tell(ShardEnvelope("a", Add(1)))
    narrow: ActorRef[Message] = own
    narrow.tell(Add(1))
    converted = system.spawn(Behaviors.sharded(entity, extract_entity_id=text_id, extract_message=message_of))
    assert_type(converted, ActorRef[str | ShardEnvelope[Message]])
    own.tell("text")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    converted.tell(Add(1))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


@dataclass(frozen=True)
class Close:
    """The stop message of the entity."""


def closed(entity_id: str) -> Behavior[Message | Close]:
    return Behaviors.receive(lambda ctx, message: None)


async def with_stop_message(system: ClusteredActorSystem) -> None:
    own = system.spawn(Behaviors.sharded(closed, extract_entity_id=id_of, stop_message=Close()))
    assert_type(own, ActorRef[Message | ShardEnvelope[Message | Close]])
    total: int = await system.ask(own, lambda reply_to: Get(reply_to))
    own.tell(Add(total))
    own.tell(ShardEnvelope("a", Close()))
    own.tell(Close())  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


def entity_info(ctx: Any) -> None:
    info: EntityInfo = ctx.entity_info
    assert_type(info.fencing_token, tuple[int, int])


def worker(index: int, count: int) -> Behavior[Message]:
    return counter()


def daemons(system: ClusteredActorSystem) -> None:
    eight = Behaviors.daemons(worker, 8, keep_alive=1.0)
    assert_type(eight, Daemons[Message])
    workers = system.spawn(eight, "workers")
    assert_type(workers, DaemonsRef[Message])
    assert_type(workers.worker(3), ActorRef[Message])
    workers.tell(ShardEnvelope("~3", Add(1)))
    workers.worker(3).tell("text")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
