"""Actors with a `kept` value on two simulated nodes: their tasks in a deploy, and a node that loses the store."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from casty_trio import Actor, ActorRef, Behaviors, ClusterClient, ClusteredActorSystem, kept, reentrant, resource
from casty_trio.settings import ShardingSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import SimulatedCluster, Simulation, simulate


class Room(Actor):
    lines = kept(list[str], save_every=60)

    async def post(self, text: str) -> list[str]:
        self.lines.append(text)
        return self.lines

    async def ask(self, text: str, seconds: float) -> None:
        self.ctx.start_soon(self._answer, text, seconds)

    async def remind(self, seconds: float) -> None:
        self.ctx.schedule_kept("reminder", seconds, self.post, "reminder")

    async def _answer(self, text: str, seconds: float) -> None:
        await trio.sleep(seconds)
        if text == "fail":
            raise KeyError(text)
        self.lines.append(text)

    @reentrant
    async def post_later(self, text: str, seconds: float) -> None:
        await trio.sleep(seconds)
        await self.ctx.proxy(Room).post(text)


@asynccontextmanager
async def cluster(sim: Simulation, behavior) -> AsyncIterator:
    """Yield a client of the node "old", and a function that starts the node "new"."""
    store = MemoryStore()

    async def program(env, name):
        async with ClusteredActorSystem("chat", name, env=env, store=store) as node:
            ref = node.spawn(behavior)
            if behavior is SINGLETON:
                node.client_receptionist().register_service(ref)
            await sim.host(name).wait_terminated()

    async with trio.open_nursery() as nodes:
        nodes.start_soon(sim.host("old").run, program)
        await trio.sleep(3)
        async with ClusterClient(system_name="chat", store=store, env=sim.env("gateway")) as client:
            yield client, lambda: nodes.start_soon(sim.host("new").run, program)
        nodes.cancel_scope.cancel()


SHARDED = Behaviors.sharded(Room, num_shards=1)
SINGLETON = Behaviors.singleton(Room)


@pytest.mark.parametrize("behavior", [SHARDED, SINGLETON], ids=["sharded", "singleton"])
def test_leave_waits_for_a_task_and_holds_only_calls_that_start_another(behavior):
    """S2."""

    async def scenario(sim):
        async with cluster(sim, behavior) as (client, join):
            room = client.proxy(Room) if behavior is SINGLETON else client.proxy(Room, "lobby")
            await room.post("first")
            join()
            await trio.sleep(5)
            await room.ask("answer", 8)
            await room.remind(3)
            sim.host("old").terminate()

            for _ in range(2):
                await trio.sleep(2.5)
                with trio.fail_after(1):
                    await room.post("quick")
            await room.ask("second answer", 12)
            await trio.sleep(13)
            return await room.post("last")

    assert simulate(scenario, seed=1).value == ["first", "quick", "reminder", "quick", "answer", "second answer", "last"]


def run_leave_of_singleton(act):
    """Run ``act`` with the room and a function that starts the leave of its node. Returns the lines at the end."""

    async def scenario(sim):
        async with cluster(sim, SINGLETON) as (client, join):
            room = client.proxy(Room)
            await room.post("first")
            join()
            await trio.sleep(5)
            await act(room, sim.host("old").terminate)
            await trio.sleep(5)
            return await room.post("last")

    return simulate(scenario, seed=1).value


def test_held_call_outlasts_the_failure_of_a_task_for_which_a_singleton_waits():
    async def act(room, leave):
        await room.ask("fail", 3)
        leave()
        await trio.sleep(1)
        await room.ask("answer", 1)

    assert run_leave_of_singleton(act) == ["first", "answer", "last"]


def test_singleton_that_has_waited_for_a_task_still_takes_its_own_calls():
    async def act(room, leave):
        await room.ask("answer", 1)
        async with trio.open_nursery() as calls:
            calls.start_soon(room.post_later, "own", 3)
            await trio.sleep(0.1)
            leave()

    assert run_leave_of_singleton(act) == ["first", "answer", "own", "last"]


def test_join_holds_no_call_for_an_older_task():
    """S2."""

    async def scenario(sim):
        async with cluster(sim, Behaviors.sharded(Room, num_shards=4)) as (client, join):
            rooms = [client.proxy(Room, str(number)) for number in range(12)]
            for room in rooms:
                await room.ask("answer", 100)
            join()
            for _ in range(5):
                await trio.sleep(2.5)
                with trio.fail_after(2):
                    for room in rooms:
                        await room.post("hello")

    simulate(scenario, seed=1)


def test_remembered_actor_keeps_its_changes_when_its_node_loses_the_store():
    """D17."""

    async def scenario(sim):
        async with cluster(sim, Behaviors.sharded(Room, num_shards=1, remember_entities=True)) as (client, join):
            room = client.proxy(Room, "lobby")
            await room.post("first")
            join()
            await trio.sleep(5)
            end_outage = sim.host("old").lose_store()
            await trio.sleep(45)
            end_outage()
            return await room.post("second")

    assert simulate(scenario, seed=1).value == ["first", "second"]


@pytest.mark.parametrize("is_before_join", [True, False], ids=["before the join", "during the stop"])
def test_join_moves_no_unsaved_value_while_its_node_lacks_the_store(is_before_join):
    """D17."""
    outages = []

    class Hall(Room):
        def __init__(self, lose_store) -> None:
            self._lose_store = lose_store

        @resource
        async def _door(self) -> AsyncIterator[None]:
            yield
            self._lose_store()

    async def scenario(sim):
        def lose_store():
            if not outages:
                outages.append(sim.host("node-1").lose_store())

        def start(node):
            on_stop = lose_store if node.node_id == "node-1" else lambda: None
            node.spawn(Behaviors.sharded(Behaviors.of(Hall, on_stop), num_shards=6))

        async with SimulatedCluster(sim, start, nodes=2, settings=ShardingSettings(leave_timeout=6)) as nodes:
            halls = [nodes.nodes["node-2"].proxy(Hall, str(number)) for number in range(12)]
            for hall in halls:
                await hall.post("first")
            if is_before_join:
                lose_store()
                await trio.sleep(2)
            async with trio.open_nursery() as joining:
                joining.start_soon(nodes.start, "node-3")
                await trio.sleep(12)
                outages[0]()
            return [await hall.post("second") for hall in halls]

    assert simulate(scenario, seed=1).value == [["first", "second"]] * 12


class Lot(Actor):
    best = kept(int)

    def __init__(self, work: str, seller: ActorRef[object]) -> None:
        self._work = work
        self._seller = seller

    async def on_start(self) -> None:
        if self._work == "timer":
            self.ctx.schedule("close", 600, self.bid)
        elif self._work == "child":
            self.ctx.spawn(Behaviors.ignore())
        elif self._work == "watch":
            self.ctx.watch(self._seller)

    async def bid(self) -> None:
        self.best += 1


@pytest.mark.parametrize("work", ["timer", "child", "watch", "none"])
def test_actor_starts_again_if_a_rebalance_has_stopped_its_own_work(work):
    """D17."""

    def start(node):
        node.spawn(Behaviors.sharded(Behaviors.of(Lot, work, node.spawn(Behaviors.ignore())), num_shards=2))

    async def scenario(sim):
        async with SimulatedCluster(sim, start, nodes=1) as nodes:
            for name in "abde":  # two for each shard
                await nodes.nodes["node-1"].proxy(Lot, name).bid()
            await nodes.start("node-2")
            await trio.sleep(1)
            return [node.report().type("Lot").running for node in nodes.nodes.values()]

    assert simulate(scenario, seed=1).value == [2, 0 if work == "none" else 2]


def test_client_finds_kept_values():
    async def scenario(sim):
        async with cluster(sim, SHARDED) as (client, _):
            await client.proxy(Room, "acme/lobby").post("hello")
            await client.proxy(Room, "acme/lobby").remind(0)
            await trio.sleep(1)
            return [each async for each in client.find(Room, prefix="acme/")]

    assert simulate(scenario, seed=1).value == [("acme/lobby", ["hello", "reminder"])]
