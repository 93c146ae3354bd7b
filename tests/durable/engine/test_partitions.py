"""Calls of entities while the network is split, on nodes with a store."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from itertools import combinations, count
from typing import Any

import pytest
import trio

from casty_trio import ActorRef, Behaviors, ClusterClient, ClusteredActorSystem, Entity
from casty_trio._cluster.membership.member_table import MemberChange
from casty_trio._stores.records import StateCommit
from casty_trio.errors import NotJoinedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster, cluster
from tests.helpers.internals import entity_home

THREE = ("n1", "n2", "n3")


class Stock(Entity[int], num_shards=6):
    async def take(self) -> int:
        self.state += 1
        return self.state


class Cart(Entity[int], num_shards=6):
    async def add(self, seconds: float = 0.0) -> int:
        await trio.sleep(seconds)
        self.state += 1
        return self.state

    async def buy(self, stock: str, seconds: float = 0.0, patience: float | None = None) -> int:
        taken = await self.ctx.entity(Stock, stock, call_timeout=patience).take()
        await trio.sleep(seconds)
        self.state += 1
        return taken


def serve(system: ClusteredActorSystem) -> None:
    system.serve(Cart)
    system.serve(Stock)


@asynccontextmanager
async def formed(sim: Simulation, store: MemoryStore, names: Sequence[str] = THREE) -> AsyncGenerator[Cluster]:
    """Nodes that have joined one after the other, so the first is the oldest."""
    async with cluster(sim, seed_nodes=None, store=store, on_start=serve) as nodes:
        for size, name in enumerate(names, 1):
            nodes.start(name)
            await nodes.wait_formed(*names[:size])
        for name in names:
            await nodes.systems[name].wait_for(len(names))
        yield nodes


def id_on(nodes: Cluster, name: str, kind: str = "Cart") -> str:
    system = nodes.systems[name]
    return next(each for each in map(str, count()) if entity_home(system, kind, each) == system.self_node)


async def mark(store: MemoryStore, system: ClusteredActorSystem) -> None:
    """Delete the row of a node, as the other side of a partition does. The node notices it within a second."""
    table = await store.members(NAME)
    change = MemberChange(table.version, table.cluster, table.secrets, removed=(system.self_node.uid,))
    assert await store.change_members(NAME, change)


# --- A change of the owner --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_loaded", [False, True], ids=["claim", "commit"])
@pytest.mark.parametrize("caller", ["n3", "n1", "client"])
def test_call_that_the_store_refuses_to_a_marked_owner_is_repeated(caller: str, is_loaded: bool) -> None:
    """D6."""

    async def scenario(sim: Simulation) -> None:
        async with (
            formed(sim, store := MemoryStore()) as nodes,
            ClusterClient([("n3", PORT)], NAME, env=sim.env("client")) as client,
        ):
            cart = nodes.systems.get(caller, client).entity(Cart, id_on(nodes, "n3"))
            if is_loaded:
                await cart.add()
            await mark(store, nodes.systems["n3"])
            assert await cart.add() == 1 + is_loaded

    simulate(scenario, 1, quiet=True)


def test_calls_of_a_lone_node_that_is_its_own_coordinator_are_repeated() -> None:
    """D6: it gets higher fencing tokens immediately, and the store refuses those, too."""

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, store := MemoryStore(), ["n1"]) as nodes:
            await mark(store, nodes.systems["n1"])
            assert await nodes.systems["n1"].entity(Cart, "ann").add() == 1

    simulate(scenario, 1, quiet=True)


def test_running_and_queued_calls_of_the_own_node_are_repeated_when_it_is_down() -> None:
    """D6."""
    results: list[int] = []

    async def add(cart: Cart) -> None:
        results.append(await cart.add(3.0))

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, store := MemoryStore()) as nodes, trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(add, nodes.systems["n3"].entity(Cart, id_on(nodes, "n3")))
            await trio.sleep(0.1)
            await mark(store, nodes.systems["n3"])

    simulate(scenario, 1, quiet=True)
    assert results == [1, 2, 3]


@pytest.mark.parametrize("seconds", [0.2, 3.0], ids=["refused", "cancelled"])
def test_repeated_call_of_the_own_node_does_not_double_its_nested_call(seconds: float) -> None:
    """D6, E2: its ``call_id`` stays the same."""

    async def mark_soon(store: MemoryStore, system: ClusteredActorSystem) -> None:
        await trio.sleep(0.1)
        await mark(store, system)

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, store := MemoryStore()) as nodes, trio.open_nursery() as nursery:
            system, stock = nodes.systems["n3"], id_on(nodes, "n1", "Stock")
            nursery.start_soon(mark_soon, store, system)
            assert await system.entity(Cart, id_on(nodes, "n3")).buy(stock, seconds) == 1
            assert await system.entity(Stock, stock).take() == 2

    simulate(scenario, 1, quiet=True)


@pytest.mark.parametrize("home", ["n1", "n3"])
def test_nested_call_that_meets_a_marked_owner_is_repeated(home: str) -> None:
    """D6."""

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, store := MemoryStore()) as nodes:
            cart, stock = nodes.systems[home].entity(Cart, id_on(nodes, home)), id_on(nodes, "n3", "Stock")
            await cart.buy(stock)
            await mark(store, nodes.systems["n3"])
            assert await cart.buy(stock) == 2

    simulate(scenario, 1, quiet=True)


def test_nested_call_that_times_out_while_its_owner_is_replaced_is_no_bug_of_the_calling_method() -> None:
    """D6: the outer call is repeated."""

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, MemoryStore()) as nodes:
            cart, stock = nodes.systems["n2"].entity(Cart, id_on(nodes, "n1")), id_on(nodes, "n3", "Stock")
            await cart.buy(stock)
            sim.host("n3").crash()
            assert await cart.buy(stock, patience=7.0) == 2

    simulate(scenario, 1, quiet=True)


def test_call_of_the_own_node_with_a_key_is_repeated_although_its_commit_is_in_doubt() -> None:
    """D6: the commit has taken effect, and then the node has lost the store."""

    class Store(MemoryStore):
        after_commit: Any = None

        async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
            accepted, action, self.after_commit = await super().commit(commits), self.after_commit, None
            if action is None:
                return accepted
            action()
            raise ConnectionError("the reply was lost")

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, store := Store()) as nodes:
            store.after_commit = sim.host("n3").lose_store
            assert await nodes.systems["n3"].entity(Cart, id_on(nodes, "n3"), idempotency_key="first").add() == 1

    simulate(scenario, 1, quiet=True)


# --- No side has a majority -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "sides",
    [[["n1"], ["n2"], ["n3"]], [["n2", "n4"], ["n1"], ["n3"]]],
    ids=["with the oldest member", "largest"],
)
def test_sides_that_reach_only_the_store_settle_on_one_that_serves_all_entities(sides: list[list[str]]) -> None:
    """C12."""
    names = sorted(name for side in sides for name in side)

    async def scenario(sim: Simulation) -> None:
        async with formed(sim, MemoryStore(), names) as nodes:
            carts = [nodes.systems[sides[0][0]].entity(Cart, id_on(nodes, name)) for name in names]
            assert {await cart.add() for cart in carts} == {1}
            for one, other in combinations(sides, 2):
                nodes.split(one, other)
            assert {await cart.add() for cart in carts} == {2}
            assert [name for name in names if nodes.systems[name].members] == sides[0]

    simulate(scenario, 1, quiet=True)


def test_client_whose_contact_has_lost_turns_to_the_side_that_serves() -> None:
    async def scenario(sim: Simulation) -> None:
        async with (
            formed(sim, MemoryStore()) as nodes,
            ClusterClient([("n3", PORT)], NAME, env=sim.env("client")) as client,
        ):
            carts = [client.entity(Cart, id_on(nodes, name)) for name in THREE]
            for one, other in combinations(THREE, 2):
                nodes.split([one], [other])
            await nodes.wait_formed("n1")
            assert [await cart.add() for cart in carts] == [1, 1, 1]

    simulate(scenario, 1, quiet=True)


# --- A node that cannot join ------------------------------------------------------------------------------------------


@asynccontextmanager
async def cut_off(sim: Simulation) -> AsyncGenerator[tuple[Cluster, ClusteredActorSystem]]:
    """A cluster of n1, and the node n2, which reaches only the store."""
    async with formed(sim, MemoryStore(), ["n1"]) as nodes:
        nodes.split(["n1"], ["n2"])
        nodes.start("n2")
        yield nodes, await nodes.wait_started("n2")


def test_node_that_cannot_join_reports_it_and_fails_calls_immediately(caplog: pytest.LogCaptureFixture) -> None:
    """C12."""

    async def scenario(sim: Simulation) -> None:
        async with cut_off(sim) as (_, system):
            singleton = system.spawn(Behaviors.singleton(Behaviors.receive(reply)), "echo")
            with trio.fail_after(0.01):
                with pytest.raises(NotJoinedError, match=r"n2 cannot join.*n1 at n1:2000"):
                    await system.entity(Cart, "ann").add()
                with pytest.raises(NotJoinedError):
                    await system.ask(singleton, lambda reply_to: reply_to)

    def reply(ctx: object, reply_to: ActorRef[str]) -> None:
        reply_to.tell("")

    simulate(scenario, 1, quiet=True)
    assert caplog.text.count("this node cannot join its cluster") == 1


def test_node_that_could_not_join_serves_calls_when_it_has_joined() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cut_off(sim) as (nodes, system):
            nodes.heal(["n1"], ["n2"])
            await nodes.wait_formed("n1", "n2")
            assert await system.entity(Cart, "ann").add() == 1

    simulate(scenario, 1, quiet=True)


def test_held_call_of_a_marked_node_fails_when_the_node_cannot_join_again() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, store := MemoryStore(), ["n1", "n2"]) as nodes:
            nodes.split(["n1"], ["n2"])
            await mark(store, nodes.systems["n2"])
            await trio.sleep(2)
            with trio.fail_after(15), pytest.raises(NotJoinedError):
                await nodes.systems["n2"].entity(Cart, "ann").add()

    simulate(scenario, 1, quiet=True)


def test_node_holds_calls_while_it_replaces_a_crashed_cluster() -> None:
    async def scenario(sim: Simulation) -> None:
        async with formed(sim, MemoryStore(), ["n1"]) as nodes:
            sim.host("n1").crash()
            nodes.start("n2", seed_nodes=[("n1", PORT)])  # with seeds, the block starts before the node has joined
            system = await nodes.wait_started("n2")
            assert not system.members
            assert await system.entity(Cart, "ann").add() == 1

    simulate(scenario, 1, quiet=True)
