"""An `Actor` class in place of a behaviour, and an id in place of a ref."""

from typing import assert_type

from casty_trio import (
    Actor,
    ActorRef,
    Behaviors,
    Call,
    ClusterClient,
    ClusteredActorSystem,
    OneForOneStrategy,
    ServiceKey,
    ShardEnvelope,
    SyncClient,
)


class Room(Actor):
    async def say(self, text: str) -> int:
        return await self.ctx.proxy(Room, "other", start=False).say(text)


class Hall(Room):
    pass


class Named(Actor):
    def __init__(self, name: str) -> None:
        self._name = name


def hosts(node: ClusteredActorSystem) -> None:
    supervised = Behaviors.supervise(Room, OneForOneStrategy())
    assert_type(node.spawn(Behaviors.sharded(Room)), ActorRef[ShardEnvelope[Call[Room]]])
    assert_type(node.spawn(Behaviors.sharded(supervised)), ActorRef[ShardEnvelope[Call[Room]]])
    assert_type(node.spawn(Behaviors.sharded(Behaviors.of(Named, "ann"))), ActorRef[ShardEnvelope[Call[Named]]])
    assert_type(node.spawn(Behaviors.singleton(Behaviors.pool(Room, 4))), ActorRef[Call[Room]])
    node.spawn(Behaviors.discoverable(Hall, key=ServiceKey[Call[Room]]("rooms")))

    Behaviors.sharded(Named)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType, reportCallIssue] # it needs a name
    Behaviors.singleton(Named)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # it needs a name


async def calls(client: ClusterClient, blocking: SyncClient) -> None:
    assert_type(await client.proxy(Room, "lobby").say("hello"), int)
    assert_type(blocking.proxy(Room, "lobby").call(Room.say, "hello"), int)
    assert_type(client.proxy(Room), Room)
    assert_type(await client.proxy(Room, "lobby", start=False).say("hello"), int)
    assert_type(blocking.proxy(Room, "lobby", start=False).call(Room.say, "hello"), int)

    client.proxy(Room, 7)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # an id is a string
    await client.proxy(Room, "lobby").say(7)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType] # no string
