"""Circular asks across nodes: they fail with an error that names the actors (L5)."""

from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, message
from casty_trio._cluster.remote.circular_asks import CircularAskDetector
from casty_trio.errors import CircularAskError
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster, cluster, run
from tests.helpers.internals import entity_home


@dataclass(frozen=True)
class Visit:
    """Asks the next actor in ``path`` for its reply, after some seconds, and passes that on."""

    path: tuple[ActorRef[Any], ...]
    reply_to: ActorRef[str] | None = None
    seconds: float = 0.0


def visitor(entity_id: str = "") -> Behavior[Visit]:
    async def receive(ctx: ActorContext[Visit], message: Visit) -> None:
        reply = "end"
        if message.path:
            await trio.sleep(message.seconds)
            try:
                reply = await ctx.ask(message.path[0], lambda r: Visit(message.path[1:], r), timeout=1000.0)
            except CircularAskError as error:
                reply = str(error)
        if message.reply_to is not None:
            message.reply_to.tell(reply)

    return Behaviors.receive(receive)


@message("fan-out")
@dataclass(frozen=True)
class FanOut:
    """Asks all actors of the first level concurrently, and each asks the next level. The last level never replies."""

    levels: tuple[tuple[ActorRef[Any], ...], ...]
    reply_to: ActorRef[str]


def fan_out() -> Behavior[FanOut]:
    async def receive(ctx: ActorContext[FanOut], message: FanOut) -> None:
        async def ask(ref: ActorRef[Any]) -> None:
            _: str = await ctx.ask(ref, lambda r: FanOut(message.levels[1:], r), timeout=1000.0)

        async with trio.open_nursery() as nursery:
            for ref in message.levels[0] if message.levels else ():
                nursery.start_soon(ask, ref)
            nursery.start_soon(trio.sleep_forever)

    return Behaviors.receive(receive)


def on_start(system: ClusteredActorSystem) -> None:
    system.spawn(visitor(), "actor")
    system.spawn(Behaviors.sharded(visitor, num_shards=8), "entity")
    system.spawn(Behaviors.singleton(visitor()), "single")


def in_cluster(program: Callable[[Cluster], Awaitable[None]], size: int = 2) -> None:
    """Run a program with a cluster of nodes n1, n2, ..."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form(*(f"n{number}" for number in range(1, size + 1)), on_start=on_start)
            await trio.sleep(5)
            await program(nodes)

    run(scenario)


def actor_on(nodes: Cluster, node: str, path: str = "/actor") -> ActorRef[Any]:
    """The ref of an actor on a node."""
    ref = nodes.systems[node].actor_at(path)
    assert ref is not None
    return ref


def entity_on(system: ClusteredActorSystem, node: str, suffix: str = "") -> ActorRef[Any]:
    """A ref of an entity whose shard is on this node."""
    for number in range(1000):
        home = entity_home(system, "entity", f"{number}{suffix}")
        if home is not None and home.node_id == node:
            return system.entity_ref("entity", f"{number}{suffix}")
    raise AssertionError(f"{node} has no shard")


@pytest.mark.parametrize("size", [2, 3])
def test_error_of_a_circular_ask_names_the_actors(size: int) -> None:
    """L5: the ask fails immediately, whatever the timeouts are."""

    async def program(nodes: Cluster) -> None:
        names = [f"n{number}" for number in range(1, size + 1)]
        system = nodes.systems["n1"]
        refs = [system.resolve(actor_on(nodes, name).address) for name in names]
        with trio.fail_after(1):
            reply: str = await system.ask(refs[0], lambda r: Visit((*refs[1:], refs[0]), r), timeout=1000.0)
        assert "asks in a circle" in reply
        for name in names:
            assert f"/actor on {name}" in reply

    in_cluster(program, size)


def test_circular_ask_between_entities_of_two_nodes_fails() -> None:
    """L5: the ref of an entity does not name its node."""

    async def program(nodes: Cluster) -> None:
        system = nodes.systems["n1"]
        for number in range(50):  # starts all shards
            _: str = await system.ask(system.entity_ref("entity", str(number)), lambda r: Visit((), r))
        here, there = (entity_on(system, name) for name in ("n1", "n2"))
        for first, second in ((here, there), (there, here)):
            with trio.fail_after(1):
                reply: str = await system.ask(first, lambda r, path=(second, first): Visit(path, r), timeout=1000.0)
            assert f"{here.path} on n1" in reply
            assert f"{there.path} on n2" in reply

    in_cluster(program)


def test_circular_asks_fail_before_a_node_has_left() -> None:
    """L5, S2: also those whose message is held for a while, because the shard was to move."""

    async def program(nodes: Cluster) -> None:
        system, replies = nodes.systems["n1"], list[str]()

        async def ask(first: ActorRef[Any], second: ActorRef[Any], seconds: float) -> None:
            replies.append(await system.ask(first, lambda r: Visit((second,), r, seconds), timeout=1000.0))

        async with trio.open_nursery() as nursery:
            for tenths in range(30):
                here, there = (entity_on(system, name, f"-{tenths}") for name in ("n1", "n2"))
                nursery.start_soon(ask, here, there, 0.1 + tenths / 10)
                nursery.start_soon(ask, there, here, 0.0)
            await trio.sleep(0.1)
            nodes.sim.host("n2").terminate()
        assert Counter("asks in a circle" in reply for reply in replies) == {True: 30, False: 30}

    in_cluster(program)


def test_circular_ask_through_a_singleton_fails() -> None:
    """L5: also from a node that does not host the singleton."""

    async def program(nodes: Cluster) -> None:
        for system in nodes.systems.values():
            single, actor = actor_on(nodes, system.node_id, "/single"), actor_on(nodes, system.node_id)
            for first, second in ((single, actor), (actor, single)):
                with trio.fail_after(1):
                    reply: str = await system.ask(first, lambda r, path=(second, first): Visit(path, r), timeout=1000.0)
                assert "asks in a circle" in reply

    in_cluster(program)


def test_simultaneous_asks_between_two_actors_are_circular() -> None:
    """L5: neither actor can handle the ask of the other."""

    async def program(nodes: Cluster) -> None:
        one, other = nodes.systems["n1"], nodes.systems["n2"]
        here, there = actor_on(nodes, "n1"), actor_on(nodes, "n2")
        here.tell(Visit((one.resolve(there.address),)))
        there.tell(Visit((other.resolve(here.address),)))
        with trio.fail_after(1):
            for system, ref in ((one, here), (other, there)):
                reply: str = await system.ask(ref, lambda r: Visit((), r), timeout=1000.0)
                assert reply == "end"

    in_cluster(program)


async def reply_late(ctx: ActorContext[Visit], message: Visit) -> None:
    await trio.sleep(20)
    assert message.reply_to is not None
    message.reply_to.tell("slept")


def test_long_ask_of_an_entity_with_a_long_id_succeeds() -> None:
    """The search for a circle ends, because its message would exceed a frame."""

    async def program(nodes: Cluster) -> None:
        system, other = nodes.systems["n1"], nodes.systems["n2"]
        sleeper = system.resolve(other.spawn(Behaviors.receive(reply_late)).address)
        entity = entity_on(system, "n1", "a" * 70_000)
        reply: str = await system.ask(entity, lambda r: Visit((sleeper,), r), timeout=1000.0)
        assert reply == "slept"

    in_cluster(program)


def test_long_ask_without_a_circle_succeeds() -> None:
    """L5: also while other actors wait for the asker."""

    async def program(nodes: Cluster) -> None:
        one, other = nodes.systems["n1"], nodes.systems["n2"]
        sleeper = one.resolve(other.spawn(Behaviors.receive(reply_late)).address)
        there = one.resolve(actor_on(nodes, "n2").address)
        replies: list[str] = []

        async def ask() -> None:
            replies.append(await one.ask(actor_on(nodes, "n1"), lambda r: Visit((there, sleeper), r), timeout=1000.0))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            nursery.start_soon(ask)
        assert replies == ["slept", "slept"]

    in_cluster(program)


def test_node_does_not_end_when_a_path_is_too_long_for_the_search() -> None:
    """L5: an entity with a long id waits for an actor of another node."""

    async def program(nodes: Cluster) -> None:
        one, other = nodes.systems["n1"], nodes.systems["n2"]
        silent = one.resolve(other.spawn(Behaviors.ignore()).address)
        for first in "abcd":  # some of them are on n1
            one.entity_ref("entity", first + "x" * 70_000).tell(Visit((silent,)))
        await trio.sleep(5)
        assert not nodes.errors

    in_cluster(program)


@pytest.mark.parametrize("size", [1, 2])
def test_search_for_a_circle_visits_each_actor_once(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """L5: there are 1024 paths to each actor of the last level."""
    visits: Counter[Any] = Counter()

    def visit(node: Any, path: str) -> str:
        visits[id(node), path] += 1
        return f"{path} on {id(node)}"

    monkeypatch.setattr(CircularAskDetector, "_name", visit)  # each visit adds the name of the actor to the query

    async def program(nodes: Cluster) -> None:
        system = nodes.systems["n1"]
        levels = tuple(
            tuple(system.resolve(nodes.systems[f"n{1 + level % size}"].spawn(fan_out()).address) for _ in range(2))
            for level in range(11)
        )
        with trio.move_on_after(2):
            _: str = await system.ask(levels[0][0], lambda r: FanOut(levels[1:], r), timeout=1000.0)
        asks = 2 * sum(map(len, levels))
        assert 10 < max(visits.values()) <= asks

    in_cluster(program, size)


def test_circular_ask_between_actors_of_one_client_fails() -> None:
    """L5."""

    async def program(nodes: Cluster) -> None:
        async with ClusterClient([("n1", PORT)], NAME, client_host="client", env=nodes.sim.env("client")) as client:
            first, second = (client.spawn(visitor(), name) for name in ("first", "second"))
            reply: str = await client.ask(first, lambda r: Visit((second, first), r), timeout=1000.0)
            assert "/second -> /first -> /second" in reply

    in_cluster(program)
