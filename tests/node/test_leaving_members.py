"""C8: the services, groups, paths and broadcasts of a leaving member, as other nodes and clients see them."""

from dataclasses import dataclass

import anyio
import pytest

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, ServiceKey
from casty_trio.testing import Conditions, Simulation, simulate
from tests.node.test_planned_stop_on_both_loops import PAYMENTS, node, sender_for, spawn_at


async def sleep(ctx: ActorContext[int], seconds: int) -> None:
    await anyio.sleep(seconds)


def delay_leaving(system: ClusteredActorSystem) -> None:
    """Give a service work for four seconds."""
    system.spawn(Behaviors.discoverable(Behaviors.receive(sleep), key=ServiceKey[int]("busy")), "busy").tell(4)


def service(*identity: object) -> Behavior[int]:
    return Behaviors.discoverable(Behaviors.receive(sleep), key=PAYMENTS)


def parent(ctx: ActorContext[int]) -> Behavior[int]:
    ctx.spawn(service(), "child")
    return Behaviors.receive(sleep)


@pytest.mark.parametrize("kind", ["singleton", "child of a singleton", "daemon", "entity"])
def test_a_service_that_moves_stays_listed_while_its_node_drains(kind: str) -> None:
    """C8: also on a node that has not spawned the type."""

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as a, node(sim, "b") as b:
            if kind == "entity":
                a.spawn(Behaviors.sharded(service, num_shards=2), "moving")
                a.entity_ref("moving", "ann").tell(0)
            elif kind == "daemon":
                a.spawn(Behaviors.daemons(service, 1), "moving")
            else:
                a.spawn(Behaviors.singleton(service() if kind == "singleton" else Behaviors.setup(parent)), "moving")
            a.spawn(service(), "withdrawn")
            b.spawn(service(), "staying")
            await anyio.sleep(5)
            async with (
                ClusterClient([("a", 1)], "shop", env=sim.env("x")) as x,
                ClusterClient([("b", 1)], "shop", env=sim.env("y")) as y,
                anyio.create_task_group() as tasks,
            ):
                assert len(y.lookup(PAYMENTS).instances) == 3
                delay_leaving(a)
                tasks.start_soon(a.leave)
                await anyio.sleep(2)
                for listing in (await a.lookup(PAYMENTS), await b.lookup(PAYMENTS), x.lookup(PAYMENTS), y.lookup(PAYMENTS)):
                    assert sorted(each.ref.path.split("/")[1] for each in listing.instances) == ["moving", "staying"]

    simulate(scenario, seed=1)


@pytest.mark.parametrize("place", ["service", "group member", "path"])
def test_a_joining_node_does_not_choose_withdrawn_actors(place: str) -> None:
    """C8."""
    handled: list[int] = []

    def record(ctx: ActorContext[int], number: int) -> None:
        handled.append(number)

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as a, node(sim, "b") as b, node(sim, "c") as c, anyio.create_task_group() as tasks:
            spawn_at(b, place, Behaviors.receive(record))
            await c.wait_for(3)
            for leaving in (a, c):
                spawn_at(leaving, place, Behaviors.receive(sleep))
                delay_leaving(leaving)
                tasks.start_soon(leaving.leave)
            await anyio.sleep(0.2)
            async with node(sim, "d") as joining:
                await joining.wait_for(4)
                for number in range(20):
                    await sender_for(place, joining)(number)
                await anyio.sleep(0.1)

    simulate(scenario, seed=1)
    assert handled == list(range(20))


@dataclass(frozen=True)
class Count:
    reply_to: ActorRef[int]


@pytest.mark.parametrize("leaver", ["a", "c"])
@pytest.mark.parametrize("stays", [False, True])
def test_asks_of_a_broadcast_succeed_while_a_member_leaves(leaver: str, stays: bool) -> None:
    """C8."""
    counts: set[int] = set()

    async def count(ctx: ActorContext[Count], message: Count) -> None:
        await anyio.sleep(0.2)
        message.reply_to.tell(1)

    async def run_node(sim: Simulation, name: str) -> None:
        async with node(sim, name) as system, anyio.create_task_group() as tasks:
            everyone = system.spawn(Behaviors.broadcasted(Behaviors.receive(count)), "counter")

            async def keep_asking() -> None:
                while True:
                    with anyio.fail_after(2):
                        counts.add(sum(await system.ask(everyone, Count)))

            await system.wait_for(3)
            for _ in range(4 if name == "b" else 0):
                tasks.start_soon(keep_asking)
            await anyio.sleep(1 if name == leaver else 9 if name == "b" else 10)
            if stays and name == leaver:
                await system.leave()
                await anyio.sleep(5)
            tasks.cancel_scope.cancel()

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.001, 0.05)))
        async with anyio.create_task_group() as tasks:
            for name in "abc":
                tasks.start_soon(run_node, sim, name)

    simulate(scenario, seed=1)
    assert counts == {2, 3}


def test_ask_of_a_broadcast_omits_a_member_that_leaves_before_its_reply() -> None:
    """C8."""

    def counter(seconds: float) -> Behavior[Count]:
        async def count(ctx: ActorContext[Count], message: Count) -> None:
            await anyio.sleep(seconds)
            message.reply_to.tell(1)

        return Behaviors.receive(count)

    async def run_leaver(sim: Simulation) -> None:
        async with node(sim, "b") as system:
            system.spawn(Behaviors.broadcasted(counter(500)), "counter")
            await system.wait_for(2)
            await anyio.sleep(3)

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system, anyio.create_task_group() as tasks:
            everyone = system.spawn(Behaviors.broadcasted(counter(0)), "counter")
            tasks.start_soon(run_leaver, sim)
            await system.wait_for(2)
            assert await system.ask(everyone, Count, timeout=60) == (1,)

    simulate(scenario, seed=1)
