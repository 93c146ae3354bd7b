"""The message type of `ClusterClient.entity_ref`: from an argument, from an annotation, or any type."""

from typing import Any, assert_type

from casty_trio import ActorRef, ClusterClient, ShardEnvelope
from tests.typing.messages import Add, Get, Message


def by_class(client: ClusterClient) -> None:
    adders = client.entity_ref("adder", num_shards=10, message_type=Add)
    assert_type(adders, ActorRef[ShardEnvelope[Add]])
    adders.tell(ShardEnvelope("a", Add(1)))

    adders.tell(ShardEnvelope("a", "text"))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    adders.tell(Add(1))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


def by_annotation(client: ClusterClient, replies: ActorRef[int]) -> None:
    counters: ActorRef[ShardEnvelope[Message]] = client.entity_ref("counter", num_shards=10)
    registered: ActorRef[ShardEnvelope[Message]] = client.entity_ref("counter", num_shards=10, message_type=Message)
    counters.tell(ShardEnvelope("a", Add(1)))
    registered.tell(ShardEnvelope("a", Get(replies)))

    counters.tell(ShardEnvelope("a", "text"))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    registered.tell(ShardEnvelope("a", 1))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    counters.tell(Add(1))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    without_shards: ActorRef[ShardEnvelope[Message]] = client.entity_ref("counter")
    without_shards.tell(ShardEnvelope("a", Add(1)))
    client.entity_ref()  # type: ignore[call-overload] # pyright: ignore[reportCallIssue]


async def one_entity(client: ClusterClient) -> None:
    assert_type(client.entity_ref("adder", "a", message_type=Add), ActorRef[Add])
    assert_type(await client.ask(client.entity_ref("counter", "a"), Get), int)
    counter: ActorRef[Message] = client.entity_ref("counter", "a", num_shards=10)
    assert_type(await client.ask(counter, Get), int)

    counter.tell(ShardEnvelope("a", Add(1)))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]


async def untyped(client: ClusterClient) -> None:
    """Without a message type, only the envelope is checked, and not its content."""
    counters = client.entity_ref("counter", num_shards=10)
    assert_type(counters, ActorRef[ShardEnvelope[Any]])
    counters.tell(ShardEnvelope("a", "anything"))
    total: int = await client.ask(counters, lambda r: ShardEnvelope("a", Get(reply_to=r)))
    for user in ("a", "b"):
        points: int = await client.ask(counters, lambda r, uid=user: ShardEnvelope(uid, Get(reply_to=r)))
        assert_type([total, points], list[int])

    counters.tell("anything")  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    wrong: str = await client.ask(counters, lambda r: ShardEnvelope("a", Get(reply_to=r)))  # type: ignore[arg-type] # pyright: ignore[reportArgumentType]
    print(wrong)


async def constructed() -> None:
    async with ClusterClient(contact_points=[("127.0.0.1", 25520)], system_name="shop") as client:
        assert_type(client, ClusterClient)

    ClusterClient(contact_points=["127.0.0.1:25520"], system_name="shop")  # type: ignore[list-item] # pyright: ignore[reportArgumentType]
