"""S15: the calls of a sharded or singleton `Actor` pass copies in each place. A test shares what a node shares."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import Context
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import Annotated, Any, NewType

import anyio
import pytest

from casty_trio import (
    Actor,
    ActorContext,
    ActorRef,
    ActorSystem,
    Behavior,
    Behaviors,
    Call,
    ClusteredActorSystem,
    Entity,
    OneForOneStrategy,
    Topic,
    reentrant,
)
from casty_trio.errors import ActorFailedError, ApplicationError, EncodeError, InvalidCallError, ReplyNotSentError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem

pytestmark = pytest.mark.anyio

each_kind = pytest.mark.parametrize("kind", ["sharded", "singleton"])
each_local_place = pytest.mark.parametrize("place", ["same node", "test system"])


class FullError(ApplicationError):
    def __init__(self, players: list[str]) -> None:
        self.players = players


class Room(Actor):
    def __init__(self) -> None:
        self._players: list[str] = []
        self._taken: list[object] = []
        self._has_all = anyio.Event()

    async def seat(self, players: list[str]) -> None:
        self._players = players

    async def players(self) -> list[str]:
        return self._players

    async def refuse(self) -> None:
        raise FullError(self._players)

    @reentrant
    async def follow(self) -> AsyncIterator[list[str]]:
        yield self._players

    @reentrant(buffer=4)
    async def follow_ahead(self) -> AsyncIterator[list[str]]:
        yield self._players

    async def own_ref(self) -> ActorRef[Call[Room]]:
        return self.ref

    async def mistyped(self) -> list[int]:
        wrong: list[Any] = [1.5]
        return wrong

    @reentrant
    async def shares_with_itself(self, is_sendable: bool) -> list[bool]:
        value = ["ann"] if is_sendable else object()
        self.ctx.tell(self.take, value)
        self.ctx.start_soon(self._tell_from_task, value)
        # The callback of a library may run without the context variables of the actor.
        Context().run(self.ctx.tell, self._take, value)
        child = await self.ctx.start(Child)
        await child.give(self.ctx.proxy(Room, self.ref), value)
        await self._has_all.wait()
        return [each is value for each in self._taken]

    async def _tell_from_task(self, value: object) -> None:
        self.ctx.tell(self.take, value)

    async def take(self, value: object) -> None:
        await self._take(value)

    async def _take(self, value: object) -> None:
        self._taken.append(value)
        if len(self._taken) == 4:
            self._has_all.set()


class Child(Actor):
    async def give(self, parent: Room, value: object) -> None:
        await parent.take(value)


def system_for(place: str) -> ClusteredActorSystem:
    """A test system, or a node without ``check_serialization``, as in production."""
    return TestSystem() if place == "test system" else ClusteredActorSystem("quiz")


def host_room(system: ClusteredActorSystem, kind: str, *, is_remote: bool = False) -> Room:
    room = Behaviors.supervise(Room, OneForOneStrategy())
    if kind == "singleton":
        system.spawn(Behaviors.singleton(room))
        return system.proxy(Room)
    system.spawn(Behaviors.sharded(room, proxy=is_remote))
    return system.proxy(Room, "lobby")


@asynccontextmanager
async def room_at(place: str, kind: str) -> AsyncIterator[tuple[ClusteredActorSystem, Room]]:
    """A caller and its proxy. The first call has to wait until the caller has found the node of the room."""
    async with system_for(place) as host:
        room = host_room(host, kind)
        if place != "another node":
            yield host, room
            return
        await room.players()
        async with ClusteredActorSystem("quiz", seed_nodes=[host.address]) as other:
            yield other, host_room(other, kind, is_remote=True)


async def lists_of_a_caller(system: ClusteredActorSystem, room: Room) -> AsyncIterator[tuple[str, list[str]]]:
    """Each list that the caller could share with the room."""
    players = ["ann"]
    system.tell(room.seat, players)
    yield "argument of a waiting tell", players
    players = ["ann"]
    await room.seat(players)
    yield "argument", players
    yield "result", await room.players()
    yield "result through self.ref", await system.proxy(Room, await room.own_ref()).players()
    for method in (room.follow, room.follow_ahead):
        async with system.stream(method) as items:
            [item] = [each async for each in items]
        yield "stream item", item
    with pytest.raises(FullError) as raised:
        await room.refuse()
    yield "error", raised.value.players


@each_kind
@pytest.mark.parametrize("place", ["same node", "another node", "test system"])
async def test_caller_shares_no_list_with_the_actor(place: str, kind: str) -> None:
    """S15."""
    async with room_at(place, kind) as (system, room):
        async for way, players in lists_of_a_caller(system, room):
            players.remove("ann")
            assert await room.players() == ["ann"], way


@each_kind
@each_local_place
async def test_calls_from_within_the_actor_pass_the_object_itself(place: str, kind: str) -> None:
    """S15: from a method, a task, a callback and a child. On a node, the object may be of any type."""
    async with room_at(place, kind) as (_, room):
        assert await room.shares_with_itself(is_sendable=place == "test system") == [True] * 4


@each_local_place
@pytest.mark.parametrize(("player", "error"), [(object(), EncodeError), (1, InvalidCallError)])
async def test_argument_that_cannot_be_copied_raises_at_the_caller(place: str, player: Any, error: type[Exception]) -> None:
    async with room_at(place, "sharded") as (_, room):
        with pytest.raises(error):
            await room.seat([player])
        assert await room.players() == []


@each_local_place
async def test_result_that_cannot_be_copied_fails_only_its_call(place: str) -> None:
    async with room_at(place, "sharded") as (_, room):
        await room.seat(["ann"])
        with pytest.raises(ReplyNotSentError):
            await room.mistyped()
        assert await room.players() == ["ann"]


@dataclass(frozen=True)
class Echo:
    players: list[str]
    reply_to: ActorRef[list[str]]


def echo(entity_id: str) -> Behavior[Echo]:
    def receive(ctx: ActorContext[Echo], message: Echo) -> None:
        if message.players:
            raise FullError(message.players)
        message.reply_to.tell(message.players)

    return Behaviors.receive(receive)


@each_local_place
async def test_behaviour_shares_its_messages_replies_and_errors(place: str) -> None:
    """S15: a test does not hide that."""
    async with system_for(place) as system:
        system.spawn(Behaviors.sharded(echo), "echoes")
        refs: list[ActorRef[Echo]] = [system.entity_ref("echoes", "a"), system.spawn(Behaviors.singleton(echo("")), "echo")]
        nobody: list[str] = []
        players = ["ann"]
        for ref in refs:
            assert await system.ask(ref, Echo, nobody) is nobody
            with pytest.raises(FullError) as raised:
                await system.ask(ref, Echo, players)
            assert raised.value.players is players


@each_local_place
async def test_topic_shares_its_messages(place: str) -> None:
    topic: Topic[list[str]] = Topic("players")
    async with system_for(place) as system, system.pubsub.follow(topic) as messages:
        players = ["ann"]
        system.pubsub.publish(topic, players)
        assert await anext(messages) is players


class Usher(Entity[int]):
    async def seat(self, room: ActorRef[Call[Room]], is_sendable: bool) -> int:
        players: list[Any] = ["ann" if is_sendable else object()]
        system = self.ctx.system
        system.tell(system.proxy(Room, room).seat, players)
        players.append("bob")
        self.state += 1
        return self.state


@each_kind
async def test_tell_of_an_entity_is_copied_at_the_call(kind: str) -> None:
    """S15: it is sent only after the commit."""
    async with ClusteredActorSystem("quiz", store=MemoryStore()) as node:
        room = host_room(node, kind)
        node.serve(Usher)
        await node.entity(Usher, "a").seat(room.ref, is_sendable=True)
        with anyio.fail_after(10):
            players = await room.players()
            while not players:
                players = await room.players()
        assert players == ["ann"]


async def test_entity_commits_nothing_if_its_tell_to_a_singleton_cannot_be_copied() -> None:
    async with ClusteredActorSystem("quiz", store=MemoryStore()) as node:
        room = host_room(node, "singleton")
        node.serve(Usher)
        usher = node.entity(Usher, "a")
        with pytest.raises(ActorFailedError, match="EncodeError"):
            await usher.seat(room.ref, is_sendable=False)
        assert await usher.seat(room.ref, is_sendable=True) == 1


class State(StrEnum):
    OPEN = "open"
    CLOSED = "closed"


class Site(str, Enum):  # noqa: UP042 - unlike a `StrEnum`, it is formatted with the name of its member
    BERLIN = "berlin"


DoorName = NewType("DoorName", str)


class Door(Actor):
    def __init__(self, key: str = "") -> None:
        self._key = key

    async def is_closed(self, state: State) -> bool:
        return state is State.CLOSED

    async def state(self) -> State:
        wrong: Any = "closed"
        return wrong  # type: ignore[no-any-return] # the mistake under test

    async def open_for(self, seconds: int) -> None: ...

    async def rename(self, name: DoorName | None) -> int:
        return id(name)

    async def keys(self) -> list[str]:
        return [self._key, f"door/{self.ctx.id}"]


def door(name: str) -> Behavior[Call[Door]]:
    return Behaviors.of(Door, f"door/{name}")


@each_local_place
async def test_scalar_is_converted_to_the_class_of_its_annotation(place: str) -> None:
    """S15."""
    async with system_for(place) as system:
        system.spawn(Behaviors.sharded(Door))
        text: Any = "closed"
        assert await system.proxy(Door, "front").is_closed(text)
        assert await system.proxy(Door, "front").state() is State.CLOSED


@each_local_place
async def test_bool_for_an_int_is_refused(place: str) -> None:
    """S15."""
    async with system_for(place) as system:
        system.spawn(Behaviors.sharded(Door))
        with pytest.raises(InvalidCallError):
            await system.proxy(Door, "front").open_for(True)


async def test_scalar_of_the_annotated_class_is_not_copied() -> None:
    async with system_for("same node") as system:
        system.spawn(Behaviors.sharded(Door))
        name = DoorName("the front door")
        assert await system.proxy(Door, "front").rename(name) == id(name)


async def test_actor_and_its_factory_read_the_id_as_a_plain_string() -> None:
    """S14."""
    async with system_for("same node") as system:
        system.spawn(Behaviors.sharded(door))
        assert await system.proxy(Door, Site.BERLIN).keys() == ["door/berlin"] * 2


class Ruler(Actor):
    async def add(self, lengths: list[Annotated[float, {"unit": "m"}]]) -> float:
        return sum(lengths)


async def test_local_actor_may_have_an_unhashable_annotation() -> None:
    async with ActorSystem() as system:
        assert await (await system.start(Ruler)).add([1.0, 2.0]) == 3
