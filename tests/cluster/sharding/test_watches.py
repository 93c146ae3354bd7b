"""``ctx.watch`` of entities, singletons, broadcasts and actors of clients (L6)."""

import math
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest
import trio

from casty_trio import (
    ActorRef,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    Passivation,
    ShardEnvelope,
    Terminated,
)
from casty_trio._cluster.remote.client_gateway import ABSENT_FOR
from casty_trio.errors import ActorFailedError, ActorStoppedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster, cluster
from tests.cluster.sharding.nodes import Runner
from tests.cluster.sharding.several_nodes import watcher
from tests.helpers.internals import broadcast_ref_of, node_of
from tests.sim.shop import (
    SHARDS,
    Carts,
    Ctx,
    Fail,
    GetAll,
    Ignore,
    Leave,
    Msg,
    Put,
    cart,
    carts_of,
    entity_request,
    make_node,
    run_node_and_client,
)


async def check_watch_ends(node: ClusteredActorSystem, ref: ActorRef[Any], end: Callable[[], object]) -> Terminated:
    """Check that a watch causes no signal while the actor runs, and one when it ends."""
    signals: list[Terminated] = []
    node.spawn(watcher(signals)).tell(ref)
    await trio.sleep(10)
    assert signals == []
    end()
    await trio.sleep(2)
    [signal] = signals
    assert signal.ref is ref
    return signal


def test_watch_ends_with_the_running_entity(on_node: Runner) -> None:
    """The first watch starts while the message that starts the entity waits for the owner of its shard."""

    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        entity = node.entity_ref("cart", "a")
        for _ in range(2):
            entity.tell(Put(1))
            assert (await check_watch_ends(node, entity, lambda: entity.tell(Leave()))).failure is None

    on_node(program)


def test_watch_waits_for_an_entity_that_is_about_to_start() -> None:
    """Also if other entities start before it."""
    signals: list[Terminated] = []

    def on_start(node: ClusteredActorSystem) -> None:
        node.spawn(Behaviors.sharded(cart, num_shards=SHARDS), "cart")
        if node.node_id == "n1":
            for number in range(10):
                entity: ActorRef[Any] = node.entity_ref("cart", str(number))
                entity.tell(Put(1))
                node.spawn(watcher(signals, entity))

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2", "n3", on_start=on_start)
            await trio.sleep(0.3)  # before shards move, which ends watches
            assert signals == []

    simulate(scenario, 1)


def test_watch_of_an_entity_that_does_not_run_ends_immediately(on_node: Runner) -> None:
    """It does not start the entity."""

    async def program(node: ClusteredActorSystem, carts: Carts) -> None:
        signals: list[Terminated] = []
        entity = node.entity_ref("cart", "a")
        node.spawn(watcher(signals)).tell(entity)
        await trio.sleep(1)
        assert signals == [Terminated(entity)]
        assert node.actor_at("/cart/a") is None

    on_node(program)


def test_watch_waits_until_a_remembered_entity_is_stored() -> None:
    async def scenario(sim: Simulation) -> None:
        async with make_node(sim, store=MemoryStore()) as node:
            node.spawn(Behaviors.sharded(cart, num_shards=2, remember_entities=True), "cart")
            await node.wait_for(1)
            await trio.sleep(1)
            entity = node.entity_ref("cart", "a")
            entity.tell(Put(1))
            await check_watch_ends(node, entity, lambda: entity.tell(Leave()))

    simulate(scenario, 1)


def test_watch_ends_when_the_entity_is_passivated() -> None:
    async def scenario(sim: Simulation) -> None:
        async with make_node(sim) as node:
            carts = node.spawn(Behaviors.sharded(cart, num_shards=2, passivation=Passivation(limit=1)), "cart")
            carts.tell(ShardEnvelope("a", Put(1)))
            await check_watch_ends(node, node.entity_ref("cart", "a"), lambda: carts.tell(ShardEnvelope("b", Put(1))))

    simulate(scenario, 1)


@asynccontextmanager
async def two_nodes(sim: Simulation) -> AsyncGenerator[Cluster]:
    """Run two nodes with carts, a singleton and a broadcast."""

    def on_start(node: ClusteredActorSystem) -> None:
        node.spawn(Behaviors.sharded(cart, num_shards=SHARDS), "cart")
        node.spawn(Behaviors.singleton(cart("boss")), "boss")
        node.spawn(Behaviors.broadcasted(cart("news")), "news")

    async with cluster(sim) as nodes:
        await nodes.form("n1", "n2", on_start=on_start)
        yield nodes


def test_watch_ends_with_an_entity_or_singleton_on_any_node() -> None:
    async def scenario(sim: Simulation) -> None:
        async with two_nodes(sim) as nodes:
            node = nodes.systems["n2"]
            boss: Any = node.actor_at("/boss")
            for ref in (boss, *(node.entity_ref("cart", f"{number}") for number in range(4))):
                ref.tell(Put(1))
                await check_watch_ends(node, ref, partial(ref.tell, Leave()))

    simulate(scenario, 1)


def test_watch_of_a_broadcast_ends_with_its_last_actor() -> None:
    """`stop` only stops the actor on its own node."""

    async def scenario(sim: Simulation) -> None:
        async with two_nodes(sim) as nodes:
            one, two = nodes.systems["n1"], nodes.systems["n2"]
            news = broadcast_ref_of(one, "news")
            signals: list[Terminated] = []
            one.spawn(watcher(signals)).tell(news)
            await trio.sleep(1)
            await two.stop(broadcast_ref_of(two, "news"))
            await two.stop(broadcast_ref_of(two, "news"))
            await trio.sleep(1)
            assert (signals, two.actor_at("/news")) == ([], None)
            await one.stop(news)
            await trio.sleep(1)
            assert signals == [Terminated(news)]

    simulate(scenario, 1)


# --- Actors of clients --------------------------------------------------------------------------------------------------


class Boards:
    """Entities that watch the refs that they receive.

    Attributes:
        signals: the signals that they have received, with the time.
        observers: the refs that they have received.
    """

    def __init__(self) -> None:
        self.signals: list[tuple[float, Terminated]] = []
        self.observers: list[ActorRef[Any]] = []

    def board(self, entity_id: str, count: int = 0) -> Behavior[Msg]:
        def receive(ctx: Ctx, message: Msg) -> Behavior[Msg]:
            match message:
                case GetAll(reply_to):
                    reply_to.tell((count,))
                case Ignore(observer):
                    self.observers.append(observer)
                    ctx.watch(observer)
                    return self.board(entity_id, count + 1)
                case _:
                    pass
            return Behaviors.same()

        def on_signal(ctx: Ctx, signal: Any) -> None:
            self.signals.append((trio.current_time(), signal))

        return Behaviors.receive(receive, on_signal)

    def spawn(self, node: ClusteredActorSystem) -> None:
        node.spawn(Behaviors.sharded(self.board, num_shards=SHARDS), "cart")


@pytest.mark.parametrize("how", ["stops", "fails", "leaves", "is killed"])
def test_watches_on_all_nodes_end_with_an_actor_of_a_client(how: str) -> None:
    async def scenario(sim: Simulation) -> None:
        boards = Boards()
        async with cluster(sim) as nodes, trio.open_nursery() as nursery:
            await nodes.form("n1", "n2", on_start=boards.spawn)
            await trio.sleep(10)  # until the shards are on both nodes
            leave, killed = trio.Event(), trio.CancelScope()
            signals_by_node: dict[str, list[Terminated]] = {"n1": [], "n2": []}

            async def run_client(*, task_status: trio.TaskStatus[None]) -> None:
                with killed:
                    async with ClusterClient([("n1", PORT)], NAME, env=sim.env("client")) as client:
                        observer: Any = client.spawn(cart("observer"), "observer")
                        for number in range(4):
                            carts_of(client).tell(ShardEnvelope(f"{number}", Ignore(observer)))
                        await trio.sleep(1)
                        for name, node in nodes.systems.items():  # one of them is not the client's gateway
                            node.spawn(watcher(signals_by_node[name])).tell(node.resolve(boards.observers[0].address))
                        task_status.started()
                        await trio.sleep(10)
                        assert (boards.signals, signals_by_node) == ([], {"n1": [], "n2": []})
                        if how in ("stops", "fails"):
                            observer.tell(Leave() if how == "stops" else Fail("kaputt"))
                            await trio.sleep_forever()
                        await leave.wait()

            await nursery.start(run_client)
            await trio.sleep(10)
            ended_at = trio.current_time()
            if how == "is killed":
                sim.network.take_off("client", refusing=True)
                for name in nodes.systems:
                    sim.network.cut("client", name)
                killed.cancel()
            leave.set()
            await trio.sleep(30)
            assert (len(boards.signals), [len(signals) for signals in signals_by_node.values()]) == (4, [1, 1])
            assert max(when for when, _ in boards.signals) < ended_at + (ABSENT_FOR + 1 if how == "is killed" else 1)
            assert ("kaputt" in str(boards.signals[0][1].failure)) == (how == "fails")
            assert not any(any(node_of(node).clients.clients.values()) for node in nodes.systems.values())
            killed.cancel()

    simulate(scenario, 1)


def test_client_that_reconnects_is_still_watched() -> None:
    async def scenario(sim: Simulation) -> None:
        boards = Boards()
        async with cluster(sim) as nodes:
            await nodes.form("n1", on_start=boards.spawn)
            async with ClusterClient([("n1", PORT)], NAME, env=sim.env("client")) as client:
                observer: Any = client.spawn(cart("observer"), "observer")
                carts_of(client).tell(ShardEnvelope("a", Ignore(observer)))
                await trio.sleep(5)
                sim.network.cut("client", "n1")
                await trio.sleep(20)
                assert (client.statistics().connections, boards.signals) == (2, [])
                observer.tell(Leave())
                await trio.sleep(1)
                assert len(boards.signals) == 1

    simulate(scenario, 1)


def test_watched_ask_of_a_client_actor_ends_with_it() -> None:
    async def scenario(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        refs: list[ActorRef[Any]] = []
        observer: Any = client.spawn(cart("observer"))
        node.client_receptionist().register_service(node.spawn(Behaviors.receive(lambda _, m: refs.append(m.reply_to)), "x"))
        client.send("/x", Ignore(observer))
        await trio.sleep(1)
        assert await node.ask(refs[0], GetAll, watch=True) == ()
        refs[0].tell(Leave())
        with trio.fail_after(5), pytest.raises(ActorStoppedError):
            await node.ask(refs[0], Ignore, timeout=math.inf, watch=True)

    run_node_and_client(scenario)


def test_entity_keeps_its_state_after_a_refused_watch(on_node: Runner) -> None:
    async def program(node: ClusteredActorSystem, _: Carts) -> None:
        boards = node.spawn(Behaviors.sharded(Boards().board, num_shards=2), "board")
        watched: Any = node.spawn(cart("x"))
        boards.tell(ShardEnvelope("a", Ignore(watched)))
        with pytest.raises(ActorFailedError, match="cannot watch"):
            await node.ask(boards, entity_request("a", Ignore))
        assert await node.ask(boards, entity_request("a", GetAll)) == (1,)

    on_node(program)
