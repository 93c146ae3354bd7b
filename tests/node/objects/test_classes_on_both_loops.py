"""S14: an `Actor` class stands for its behaviour, and names its sharded type or singleton."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Generic, TypeVar

import anyio
import pytest

from casty_trio import (
    Actor,
    ActorSystem,
    Behavior,
    Behaviors,
    Call,
    ClusterClient,
    ClusteredActorSystem,
    Entity,
    OneForOneStrategy,
    ServiceKey,
    SyncClient,
    message,
)
from casty_trio.errors import ActorFailedError, CastyError, RequestRefusedError, UnknownActorError, UsageError
from casty_trio.testing import TestSystem
from tests.cluster.membership.test_on_both_loops import PATIENCE, running_cluster

pytestmark = pytest.mark.anyio

T = TypeVar("T")


class Tally(Actor):
    def __init__(self, total: int = 0) -> None:
        self._total = total

    async def add(self, amount: int) -> int:
        assert amount >= 0
        self._total += amount
        return self._total


class Room(Tally):
    def __init__(self, topic: str = "small talk") -> None:
        super().__init__()
        self._title = f"{self.ctx.id}: {topic}"

    async def title(self) -> str:
        return self._title


class Board(Tally):
    pass


class Box(Tally, Generic[T]):
    pass


@message("chat:Lounge")
class Renamed(Tally):
    pass


class Guest(Actor):
    async def visit(self) -> tuple[int, int]:
        return await visit(self.ctx)

    async def subscribe_wrongly(self) -> None:
        self.ctx.system.pubsub.subscribe("news", self.visit)  # type: ignore[arg-type] # a method is not a ref

    async def wait(self, has_started: anyio.Event, may_end: anyio.Event) -> None:
        has_started.set()
        await may_end.wait()


class Named(Actor):
    def __init__(self, name: str) -> None:
        self._name = name


class Cart(Entity[int]):
    pass


async def visit(caller: Any) -> tuple[int, int]:
    return await caller.proxy(Room, "a/b").add(1), await caller.proxy(Board).add(1)


def visit_from_a_thread(node: ClusteredActorSystem) -> tuple[int, int]:
    with SyncClient([node.address], node.name) as client:
        return client.proxy(Room, "a/b").call(Room.add, 1), client.proxy(Board).call(Board.add, 1)


@asynccontextmanager
async def node_and_client() -> AsyncIterator[tuple[ClusteredActorSystem, ClusterClient]]:
    async with ClusteredActorSystem("chat") as node:
        node.spawn(Behaviors.sharded(Room))
        node.spawn(Behaviors.singleton(Board))
        await visit(node)
        async with ClusterClient([node.address], "chat") as client:
            yield node, client


# --- A class in place of a behaviour ----------------------------------------------------------------------------------

WRAPPERS: dict[str, Callable[[Any, ActorSystem], Behavior[Any]]] = {
    "pool": lambda cls, _: Behaviors.pool(cls, 2),
    "discoverable": lambda cls, _: Behaviors.discoverable(cls, key=ServiceKey[Any]("tallies")),
    "supervise": lambda cls, _: Behaviors.supervise(cls, OneForOneStrategy()),
    "with_lifecycle": lambda cls, _: Behaviors.with_lifecycle(cls),
    "spy": lambda cls, system: Behaviors.spy(cls, system.dead_letters),
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize(("cls", "total"), [(Tally, 1), (Box[int], 1), (partial(Tally, 10), 11)])
async def test_wrapper_takes_a_class(wrapper: str, cls: object, total: int) -> None:
    async with ActorSystem() as system:
        assert await system.proxy(Tally, system.spawn(WRAPPERS[wrapper](cls, system))).add(1) == total


def room_about_itself(room_id: str) -> Behavior[Call[Room]]:
    return Behaviors.of(Room, room_id)


@pytest.mark.parametrize(
    ("given", "title"),
    [(Room, "lobby: small talk"), (Behaviors.of(Room, "chess"), "lobby: chess"), (room_about_itself, "lobby: lobby")],
)
async def test_constructor_reads_its_id_and_gets_only_the_given_arguments(
    given: Any, title: str, entity_system: TestSystem
) -> None:
    entity_system.spawn(Behaviors.sharded(given))
    assert await entity_system.proxy(Room, "lobby").title() == title


async def test_strategy_restarts_only_the_failed_id() -> None:
    async with ClusteredActorSystem("chat") as node:
        node.spawn(Behaviors.sharded(Behaviors.supervise(Room, OneForOneStrategy())))
        assert [await node.proxy(Room, each).add(1) for each in "ab"] == [1, 1]
        with pytest.raises(ActorFailedError):
            await node.proxy(Room, "a").add(-1)
        assert [await node.proxy(Room, each).add(1) for each in "ab"] == [1, 2]


# --- Names ------------------------------------------------------------------------------------------------------------


async def test_each_caller_reaches_the_same_actors_by_their_classes() -> None:
    """S14."""
    async with running_cluster() as [one, two]:
        for node in (one, two):
            node.spawn(Behaviors.sharded(Room))
            node.client_receptionist().register_service(node.spawn(Behaviors.singleton(Board)))
        async with ClusterClient([two.address], two.name) as client:
            totals = [await visit(caller) for caller in (one, two, client)]
            totals += [await guest.visit() for guest in (await two.start(Guest), await client.start(Guest))]
        totals.append(await anyio.to_thread.run_sync(visit_from_a_thread, one))
    assert totals == [(count, count) for count in range(1, 7)]


async def test_default_name_is_that_of_the_class(entity_system: TestSystem) -> None:
    assert entity_system.spawn(Behaviors.sharded(Room)).path == "/Room"
    assert entity_system.spawn(Behaviors.singleton(Behaviors.pool(Board, 2))).path == "/Board"
    assert await visit(entity_system) == (1, 1)


async def test_wire_name_keeps_the_type_of_a_renamed_class(entity_system: TestSystem) -> None:
    """S14."""
    assert entity_system.spawn(Behaviors.sharded(Renamed)).path == "/Lounge"
    assert await entity_system.proxy(Renamed, "a").add(1) == 1


async def test_explicit_name_makes_another_type(entity_system: TestSystem) -> None:
    entity_system.spawn(Behaviors.sharded(Room))
    entity_system.spawn(Behaviors.sharded(Room), "halls")
    await entity_system.proxy(Room, "a").add(5)
    assert await entity_system.proxy(Room, entity_system.entity_ref("halls", "a")).add(1) == 1


async def test_client_learns_how_to_expose_a_singleton(caplog: pytest.LogCaptureFixture) -> None:
    """S14: from the error of a call, and from the node's warning for a tell."""
    async with node_and_client() as (_, client):
        client.tell(client.proxy(Board).add, 1)
        with pytest.raises(UnknownActorError, match="register_service"):
            await client.proxy(Board).add(1)
    assert "a tell of a client is dropped: nothing is exposed at /Board" in caplog.text


# --- Wrong guesses ----------------------------------------------------------------------------------------------------

UNTYPED: Any = Behaviors
GUESSES: dict[str, tuple[Callable[[Any, Any], Any], str]] = {
    "serve an actor": (lambda node, _: node.serve(Room), "Behaviors.sharded(Room)"),
    "call an actor as an entity": (lambda _, client: client.entity(Room, "a"), "proxy(Room, id)"),
    "spawn an actor": (lambda node, _: node.spawn(Room), "system.start"),
    "spawn an entity": (lambda node, _: node.spawn(Cart), "serve(Cart)"),
    "shard an entity": (lambda *_: UNTYPED.sharded(Cart), "serve(Cart)"),
    "shard an object": (lambda *_: UNTYPED.sharded(Board()), "pass its class"),
    "register a class": (lambda node, _: node.client_receptionist().register_service(Board), "spawn returns"),
    "call an entity as an actor": (lambda _, client: client.proxy(Cart, "a"), "entity(Cart, id)"),
    "expect the id as an argument": (lambda *_: UNTYPED.sharded(Named), "self.ctx.id"),
    "omit the arguments": (lambda *_: UNTYPED.pool(Named, 2), "Behaviors.of(Named, ...)"),
    "run a class as daemons": (lambda *_: UNTYPED.daemons(Room, 2), "Behaviors.of"),
    "broadcast to a class": (lambda *_: UNTYPED.broadcasted(Room), "Behaviors.discoverable"),
    "shard a handler": (lambda *_: UNTYPED.sharded(Behaviors.receive(print)), "a function that returns the behaviour"),
    "omit the id on a node": (lambda node, _: node.proxy(Room), "pass its id"),
    "omit the id on a client": (lambda _, client: client.proxy(Room), "pass an id"),
    "give a singleton an id": (lambda node, _: node.proxy(Board, "a"), "a singleton needs proxy(cls)"),
    "pass the ref of the type": (lambda node, _: node.proxy(Room, node.actor_at("/Room")).add(1), "proxy(Room, id)"),
    "pass a missing ref": (lambda node, _: node.proxy(Board, node.actor_at("/missing")), "not None"),
    "pass a number as the id": (lambda _, client: client.proxy(Room, 7), "as a string"),
}


@pytest.mark.parametrize("name", GUESSES)
async def test_wrong_guess_names_the_right_call(name: str) -> None:
    guess, advice = GUESSES[name]
    async with node_and_client() as (node, client):
        with pytest.raises(CastyError) as caught:
            await guess(node, client)
    assert advice in str(caught.value)


async def test_local_system_says_that_an_id_needs_a_cluster() -> None:
    async with ActorSystem() as system:
        with pytest.raises(UsageError, match="use a ClusteredActorSystem"):
            system.proxy(Room, "lobby")


@pytest.mark.parametrize("system_class", [ActorSystem, ClusteredActorSystem])
async def test_subscribing_a_method_names_the_adapter(system_class: type[ActorSystem]) -> None:
    async with system_class("chat") as system:
        guest = await system.start(Guest)
        with pytest.raises(ActorFailedError) as caught:
            await guest.subscribe_wrongly()
    assert "self.ctx.adapter(" in str(caught.value.__cause__)


# --- Inspection -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "name"), [("Board", "/Board/instance"), ("Board/instance", "/Board/instance"), ("Room/a%2Fb", "Room/a/b")]
)
async def test_inspector_finds_an_actor_by_its_path(path: str, name: str) -> None:
    async with node_and_client() as (node, _):
        activity = (await node.inspector.entity("", path)).activity
    assert activity is not None
    assert (activity.name, activity.status) == (name, "idle")


async def test_inspector_refuses_a_path_without_an_actor() -> None:
    async with ClusteredActorSystem("chat") as node:
        with pytest.raises(RequestRefusedError, match="no member runs an actor at /nobody"):
            await node.inspector.entity("", "nobody")


@pytest.mark.parametrize("busy", [0, 1])
async def test_inspector_shows_the_busy_one_of_two_actors_with_one_path(busy: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("casty_trio._node.inspection.cluster_view.PART_TIMEOUT", PATIENCE)  # a late node would be left out
    has_started = anyio.Event()
    may_end = anyio.Event()
    async with running_cluster() as nodes:
        guests = [await node.start(Guest, name="guest") for node in nodes]
        nodes[busy].tell(guests[busy].wait, has_started, may_end)
        await has_started.wait()
        detail = await nodes[0].inspector.entity("", "guest")
        may_end.set()
    assert detail.node == nodes[busy].node_id
