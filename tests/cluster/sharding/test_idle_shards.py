"""A node that joins gets the shards in which no actor runs, and a warning counts the actors that it resets (S4)."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import anyio
import pytest

from casty_trio import Actor, Behaviors, ClusteredActorSystem, Settings, kept
from casty_trio.settings import ShardingSettings
from casty_trio.stores import ClusterMemory
from casty_trio.testing import SimulatedCluster, Simulation, simulate
from tests.cluster.membership.test_on_both_loops import FAST, PATIENCE

pytestmark = pytest.mark.anyio

SETTINGS = Settings(cluster=FAST, sharding=ShardingSettings(rebalance_interval=0.05))
IDS = [f"~{shard}" for shard in range(6)]  # such an id names its shard


class Session(Actor):
    visits = 0

    async def visit(self) -> int:
        self.visits += 1
        return self.visits

    async def end(self) -> None:
        self.ctx.passivate()


class KeptSession(Session):
    visits = kept(int)


def create_node(seed: ClusteredActorSystem | None) -> ClusteredActorSystem:
    seeds = [] if seed is None else [seed.self_node.address]
    return ClusteredActorSystem("site", "127.0.0.1", 0, seed_nodes=seeds, settings=SETTINGS, store=ClusterMemory())


@asynccontextmanager
async def host(cls: type[Session], seed: ClusteredActorSystem | None = None) -> AsyncGenerator[ClusteredActorSystem]:
    with anyio.fail_after(PATIENCE):
        async with create_node(seed) as node:
            node.spawn(Behaviors.sharded(cls, num_shards=len(IDS)))
            await node.wait_for(1 if seed is None else 2)
            yield node


async def visit(node: ClusteredActorSystem, cls: type[Session], ids: list[str]) -> list[int]:
    return [await node.proxy(cls, each).visit() for each in ids]


def resets_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [line for line in caplog.messages if "a rebalance has moved" in line]


async def test_new_node_gets_the_shards_whose_actors_have_ended(caplog: pytest.LogCaptureFixture) -> None:
    """S4."""
    async with host(Session) as first:
        await visit(first, Session, IDS)
        for each in IDS[:3]:
            await first.proxy(Session, each).end()

        async with host(Session, first):
            await first.wait_for(2)
            assert await visit(first, Session, IDS[3:]) == [2, 2, 2]
    assert resets_in(caplog) == []


async def test_node_that_spawns_late_gets_shards_that_were_idle_only_at_its_join() -> None:
    async with host(Session) as first:
        for each in IDS:
            await first.proxy(Session, each).end()

        async with create_node(first) as second:
            await first.wait_for(2)
            await visit(first, Session, IDS)
            second.spawn(Behaviors.sharded(Session, num_shards=len(IDS)))
            await second.wait_for(2)
            assert sorted(await visit(second, Session, IDS)) == [1, 1, 1, 2, 2, 2]


async def test_one_warning_counts_the_actors_that_a_join_has_reset(caplog: pytest.LogCaptureFixture) -> None:
    """S4."""
    async with host(Session) as first:
        await visit(first, Session, IDS)
        async with host(Session, first):
            await first.wait_for(2)
            assert sorted(await visit(first, Session, IDS)) == [1, 1, 1, 2, 2, 2]

    [warning] = resets_in(caplog)
    assert "3 running actors of 'Session'" in warning
    assert "kept(...)" in warning


async def test_move_of_kept_actors_needs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    async with host(KeptSession) as first:
        await visit(first, KeptSession, IDS)
        async with host(KeptSession, first):
            await first.wait_for(2)
            assert await visit(first, KeptSession, IDS) == [2] * len(IDS)
    assert resets_in(caplog) == []


def test_shard_is_not_idle_while_the_last_save_of_its_actor_waits_for_the_store() -> None:
    """D17."""

    def start(node: ClusteredActorSystem) -> None:
        node.spawn(Behaviors.sharded(KeptSession, num_shards=len(IDS)))

    async def scenario(sim: Simulation) -> list[int]:
        async with SimulatedCluster(sim, start, nodes=2, settings=ShardingSettings(leave_timeout=6)) as cluster:
            node = cluster.nodes["node-2"]
            await visit(node, KeptSession, IDS)
            end_outage = sim.host("node-1").lose_store()
            for each in IDS:
                await node.proxy(KeptSession, each).end()
            await anyio.sleep(8)

            async with anyio.create_task_group() as tasks:
                tasks.start_soon(cluster.start, "node-3")
                await anyio.sleep(6)
                for each in IDS:  # a next owner would load the value before its last save has arrived
                    tasks.start_soon(node.proxy(KeptSession, each).visit)
                await anyio.sleep(1)
                end_outage()
            return await visit(node, KeptSession, IDS)

    assert simulate(scenario, seed=1).value == [3] * len(IDS)
