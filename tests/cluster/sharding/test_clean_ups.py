"""The time for the clean-ups of actors that move, or whose node is removed (S17, S18)."""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import pytest
import trio

from casty_trio import ActorRef, ClusteredActorSystem
from casty_trio.cluster import ExplicitShards
from casty_trio.errors import NodeDownedError
from casty_trio.testing import Simulation, simulate
from tests.cluster.sharding.saving_actors import KINDS, Database, spawn
from tests.sim.shop import PORT, make_node

each_kind = pytest.mark.parametrize("kind", KINDS)
each_host = pytest.mark.parametrize("host", ["sharded", "singleton"])


@dataclass
class Cluster:
    """Node 1 only sends. Node 2 hosts the actor first, and saves to ``old``. Later hosts use ``new``."""

    sim: Simulation
    nursery: trio.Nursery
    kinds: str
    host: str
    old: Database
    options: dict[str, Any]
    new: Database = field(default_factory=lambda: Database(0))
    systems: dict[int, ClusteredActorSystem] = field(default_factory=dict)
    refs: dict[int, ActorRef[str]] = field(default_factory=dict)
    scopes: dict[int, trio.CancelScope] = field(default_factory=dict)
    ended_at: dict[int, float] = field(default_factory=dict)

    async def start(self, number: int) -> None:
        machine = self.sim.host(f"node-{number}")

        async def program(*_: object) -> None:
            node = make_node(self.sim, number, seed_nodes=[("node-1", PORT)], roles=["host"] * (number > 1))
            with suppress(NodeDownedError), trio.CancelScope() as self.scopes[number]:
                async with node as self.systems[number]:
                    database = self.old if number == 2 else self.new
                    self.refs[number] = spawn(node, database, self.kinds, self.host, role="host", **self.options)
                    await machine.wait_terminated()
            self.ended_at[number] = trio.current_time()

        self.nursery.start_soon(machine.run, program)
        await trio.sleep(3)

    async def visit(self, seconds: int) -> None:
        for _ in range(seconds):
            self.refs[1].tell("visit")
            await trio.sleep(1)

    @property
    def visits(self) -> int:
        return self.old.visits + self.new.visits


def run(
    steps: Callable[[Cluster], Awaitable[None]], kinds: str, seconds: float, host: str = "sharded", **options: Any
) -> None:
    """Run ``steps`` when the actor has started on node 2. Each of its saves takes ``seconds`` there."""

    async def scenario(sim: Simulation) -> None:
        async with trio.open_nursery() as nursery:
            cluster = Cluster(sim, nursery, kinds, host, Database(seconds), options)
            await cluster.start(1)
            await cluster.start(2)
            cluster.refs[1].tell("start")
            await trio.sleep(1)
            await steps(cluster)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)


@each_kind
@each_host
def test_leave_waits_for_a_slow_save(kind: str, host: str) -> None:
    """S17."""

    async def steps(cluster: Cluster) -> None:
        await cluster.start(3)
        cluster.sim.host("node-2").terminate()
        await cluster.visit(20)
        assert cluster.old.saved[0] <= cluster.new.loaded[0]
        assert cluster.visits == 20

    run(steps, kind, 18, host)


@each_kind
def test_rebalance_waits_for_a_slow_save_and_then_moves_the_shard(kind: str) -> None:
    """S17."""

    async def steps(cluster: Cluster) -> None:
        await cluster.start(3)
        await cluster.visit(20)
        assert len(cluster.old.saved) == len(cluster.old.loaded) == 1
        assert cluster.new.visits == 20

    run(steps, kind, 15.5, allocation=ExplicitShards({0: "node-3"}))


@each_host
def test_leave_ends_in_time_and_keeps_all_tells_if_each_clean_up_hangs(host: str) -> None:
    """S17."""

    async def steps(cluster: Cluster) -> None:
        await cluster.start(3)
        started = trio.current_time()
        cluster.sim.host("node-2").terminate()
        await cluster.visit(30)
        assert cluster.ended_at[2] < started + 25
        assert cluster.visits == 30

    run(steps, "message resource hook", math.inf, host)


def test_idle_actor_saves_after_its_neighbor_has_used_up_the_leave() -> None:
    async def steps(cluster: Cluster) -> None:
        await cluster.start(3)
        cluster.systems[2].entity_ref("saver", "bob").tell("hang")
        await trio.sleep(1)
        cluster.sim.host("node-2").terminate()
        await trio.sleep(30)
        assert cluster.old.saved

    run(steps, "hook", 2)


def test_tells_move_behind_a_clean_up_that_starts_at_the_end_of_the_leave() -> None:
    async def steps(cluster: Cluster) -> None:
        await cluster.start(3)
        cluster.refs[1].tell("hang")
        await cluster.visit(2)
        cluster.sim.host("node-2").terminate()
        await cluster.visit(30)
        assert len(cluster.old.saved) == 1
        assert cluster.visits == 32

    run(steps, "resource", 4)


@pytest.mark.parametrize("kind", ["resource", "hook"])
def test_replacement_of_the_only_host_loads_after_the_save_and_gets_all_tells(kind: str) -> None:
    """S17."""

    async def steps(cluster: Cluster) -> None:
        cluster.sim.host("node-2").terminate()
        await trio.sleep(1)
        cluster.nursery.start_soon(cluster.start, 3)
        await cluster.visit(22)
        assert cluster.old.saved[0] <= cluster.new.loaded[0]
        assert cluster.visits == 22

    run(steps, kind, 18)


@each_host
def test_successor_of_a_cancelled_node_loads_after_the_save(host: str) -> None:
    """S18."""

    async def steps(cluster: Cluster) -> None:
        await cluster.start(3)
        cluster.scopes[2].cancel()
        await cluster.visit(12)
        assert cluster.old.saved[0] <= cluster.new.loaded[0]

    run(steps, "resource", 4, host)


@each_host
@pytest.mark.parametrize("is_leaving", [False, True])
def test_all_clean_ups_end_soon_after_the_node_is_declared_down(host: str, is_leaving: bool) -> None:
    """S18."""

    async def steps(cluster: Cluster) -> None:
        await cluster.start(3)
        if is_leaving:
            cluster.sim.host("node-2").terminate()
            await trio.sleep(1)
        downed_at = trio.current_time()
        cluster.systems[1].down("node-2")
        await cluster.visit(8)
        assert max(cluster.old.ended) < downed_at + 1.6 < cluster.new.loaded[0]

    run(steps, "resource hook", 4.5, host)


def test_node_that_is_cut_off_ends_a_passivation_before_the_successor_loads() -> None:
    """S18."""

    async def steps(cluster: Cluster) -> None:
        await cluster.start(3)
        cluster.refs[2].tell("passivate")
        cluster.sim.network.disturb(lambda way: "node-2" in way, lambda usual: replace(usual, stalled=True))
        await cluster.visit(20)
        assert cluster.old.ended[0] < cluster.new.loaded[0]

    run(steps, "resource", 18)


@each_host
def test_node_that_was_replaced_during_a_pause_saves_nothing(host: str) -> None:
    """S18."""

    async def steps(cluster: Cluster) -> None:
        await cluster.start(3)
        cluster.sim.host("node-2").pause()
        await cluster.visit(15)
        assert cluster.new.loaded
        cluster.sim.host("node-2").resume()
        await trio.sleep(10)
        assert len(cluster.old.ended) == 2
        assert not cluster.old.saved

    run(steps, "resource hook", 0.02, host)


def test_short_pause_keeps_the_extra_time() -> None:
    async def steps(cluster: Cluster) -> None:
        await cluster.start(3)
        cluster.refs[2].tell("passivate")
        await trio.sleep(6)
        cluster.sim.host("node-2").pause()
        await trio.sleep(4)
        cluster.sim.host("node-2").resume()
        await trio.sleep(10)
        assert cluster.old.saved

    run(steps, "resource", 18)
