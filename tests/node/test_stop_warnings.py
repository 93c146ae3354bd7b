"""A sharded type or a singleton that drops a tell in its stop logs one warning, whose advice fits the sender."""

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest
import trio

from casty_trio import Actor, ActorRef, Behaviors, ClusterClient, ClusteredActorSystem, reentrant, resource
from casty_trio.errors import AskError
from casty_trio.events import DeadLetter
from casty_trio.testing import Simulation, simulate
from tests.node.test_planned_stop_on_both_loops import node, warnings_in
from tests.node.test_unnoticed_drops import worker

each_kind = pytest.mark.parametrize("kind", ["sharded", "singleton"])


class Room(Actor):
    def __init__(self, saves: list[str]) -> None:
        self._saves = saves

    @resource
    async def _row(self) -> AsyncIterator[None]:
        yield
        await trio.sleep(3)
        self._saves.append(self.ctx.cluster.node_id)

    async def visit(self, seconds: float = 0.0) -> None:
        await trio.sleep(seconds)

    async def poll(self) -> None:
        await trio.sleep(0.3)
        self.ctx.tell(self.poll)

    @reentrant
    async def poll_concurrently(self) -> None:
        await trio.sleep(0.3)
        self.ctx.tell(self.poll_concurrently)

    async def poll_by_timer(self) -> None:
        await trio.sleep(0.3)
        self.ctx.schedule("poll", 0, self.poll_by_timer)


class SlowSaver(Actor):
    @resource
    async def _row(self) -> AsyncIterator[None]:
        yield
        await trio.sleep(15)

    async def visit(self) -> None: ...


class LateSaver(Actor):
    @resource
    async def _row(self) -> AsyncIterator[None]:
        yield
        self.ctx.tell(self.save)

    async def save(self) -> None: ...


def spawn(system: ClusteredActorSystem, kind: str) -> ActorRef[Any]:
    if kind == "sharded":
        return system.spawn(Behaviors.sharded(Behaviors.of(Room, [])))
    ref = system.spawn(Behaviors.singleton(Behaviors.of(Room, [])))
    system.client_receptionist().register_service(ref)
    return ref


def room(sender: ClusteredActorSystem | ClusterClient, kind: str) -> Room:
    return sender.proxy(Room, "a") if kind == "sharded" else sender.proxy(Room)


@each_kind
@pytest.mark.parametrize("delay", [1, 5], ids=["during the save", "after the leave"])
def test_tell_of_the_same_node_gets_the_advice_to_use_a_hook(
    kind: str, delay: int, caplog: pytest.LogCaptureFixture
) -> None:
    """L4."""

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system, trio.open_nursery() as tasks:
            spawn(system, kind)
            target = room(system, kind)
            await target.visit()
            tasks.start_soon(system.leave)
            await trio.sleep(delay)
            system.tell(target.visit)

    simulate(scenario, seed=1)
    [warning] = warnings_in(caplog)
    assert "'Room' drops" in warning
    assert "before-leave" in warning
    assert "another host" not in warning


@each_kind
def test_tell_of_a_client_gets_the_advice_to_keep_another_host(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system, trio.open_nursery() as tasks:
            ref = spawn(system, kind)
            async with ClusterClient([("a", 1)], "shop", env=sim.env("client")) as client:
                await room(client, kind).visit()
                tasks.start_soon(system.stop, ref)
                await trio.sleep(1)
                client.tell(room(client, kind).visit)

    simulate(scenario, seed=1)
    [warning] = warnings_in(caplog)
    assert "another host" in warning
    assert "before-leave" not in warning


@each_kind
def test_stop_of_the_only_host_warns_about_its_queued_tells(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system:
            ref = spawn(system, kind)
            await room(system, kind).visit()
            for _ in range(3):
                system.tell(room(system, kind).visit, 1.0)
            await system.stop(ref)

    simulate(scenario, seed=1)
    [warning] = warnings_in(caplog)
    assert "'Room' drops messages" in warning


@each_kind
@pytest.mark.parametrize(("method", "count"), [("poll", 1), ("poll_concurrently", 1), ("poll_by_timer", 0)])
def test_actor_that_tells_itself_is_warned_until_it_uses_a_timer(
    kind: str, method: str, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system:
            spawn(system, kind)
            await getattr(room(system, kind), method)()
            await trio.sleep(1)

    simulate(scenario, seed=1)
    assert ["use a timer" in each and "hook" not in each for each in warnings_in(caplog)] == [True] * count


def test_clean_up_that_tells_its_own_actor_is_advised_to_do_the_work_directly(caplog: pytest.LogCaptureFixture) -> None:
    """A timer would never fire there."""

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system:
            system.spawn(Behaviors.sharded(LateSaver))
            await system.proxy(LateSaver, "a").save()

    simulate(scenario, seed=1)
    [warning] = warnings_in(caplog)
    assert "In a clean-up, do the work directly" in warning


def test_message_that_waits_for_a_stopped_singleton_does_not_blame_the_setup(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system, trio.open_nursery() as tasks:
            spawn(system, "singleton")
            system.spawn(Behaviors.singleton(SlowSaver))
            await system.proxy(SlowSaver).visit()
            tasks.start_soon(system.leave)
            await trio.sleep(1)
            system.tell(room(system, "singleton").visit)

    simulate(scenario, seed=1)
    assert "on this node, and no other node has taken it over" in caplog.text
    assert "spawn" not in caplog.text


def test_message_that_waits_while_all_hosts_stop_does_not_blame_the_setup(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as first, node(sim, "b") as second, trio.open_nursery() as tasks:
            for system in (first, second):
                system.spawn(Behaviors.sharded(SlowSaver))
            await first.wait_for(2)
            savers = [first.proxy(SlowSaver, name) for name in "abcdef"]
            for saver in savers:
                await saver.visit()

            tasks.start_soon(first.leave)
            tasks.start_soon(second.leave)
            await trio.sleep(1)
            for saver in savers:
                first.tell(saver.visit)

    simulate(scenario, seed=1)
    assert "on this node, and no other node has taken it over" in caplog.text
    assert "spawn" not in caplog.text


def test_only_node_does_not_announce_moves(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system, node(sim, "b"):
            await system.wait_for(2)

    caplog.set_level("INFO")
    simulate(scenario, seed=1)
    first, last = (each for each in caplog.messages if "leaving the cluster:" in each)
    assert "move to other nodes" in first
    assert "shards and singletons stop" in last


def test_type_without_actors_warns_after_the_leave(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system:
            spawn(system, "sharded")
            await system.leave()
            system.tell(room(system, "sharded").visit)

    simulate(scenario, seed=1)
    [warning] = warnings_in(caplog)
    assert "'Room' drops messages" in warning


def test_dead_letters_of_a_leaving_node_name_the_reason() -> None:
    """L4: the singleton has stopped, and the node still waits for the save of a sharded actor."""

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system, system.events(DeadLetter) as letters, trio.open_nursery() as tasks:
            singleton = system.spawn(Behaviors.singleton(worker()), "one")
            spawn(system, "sharded")
            await room(system, "sharded").visit()
            tasks.start_soon(system.leave)
            await trio.sleep(1)
            singleton.tell(1)
            letter = await anext(letters)
            assert isinstance(letter, DeadLetter)
            assert letter.reason == "a is leaving the cluster"

    simulate(scenario, seed=1)


def test_call_does_not_make_the_only_host_forget_a_saving_actor() -> None:
    """S17: the block ends during the save. The node has to stay a member, so that no other node loads the actor."""
    saves: list[str] = []

    async def scenario(sim: Simulation) -> None:
        host = ClusteredActorSystem(
            "shop", "b", 1, "b", seed_nodes=[("a", 1)], roles=["host"], env=sim.env("b"), insecure=True
        )

        async def check_membership() -> None:
            while not saves:
                assert len(other.members) == 2
                await trio.sleep(0.1)

        async with node(sim, "a") as other, trio.open_nursery() as tasks, host:
            host.spawn(Behaviors.sharded(Behaviors.of(Room, saves), role="host"))
            await room(host, "sharded").visit()
            with trio.move_on_after(0.5):
                await host.leave()
            with suppress(AskError), trio.move_on_after(0.1):
                await room(host, "sharded").visit()
            tasks.start_soon(check_membership)

    simulate(scenario, seed=1)
    assert saves == ["b"]
