"""A node that joins takes its share of the running actors whose state is stored, even if they are few (S4)."""

from collections import Counter
from functools import partial

import pytest
import trio

from casty_trio import Actor, Behaviors, Entity, kept
from casty_trio.stores import MemoryStore
from tests.cluster.membership.simulated_clusters import cluster, run

IDS = [f"id-{number}" for number in range(12)]  # far fewer than shards


class Plain(Actor):
    total = 0

    async def add(self) -> tuple[str, int]:
        self.total += 1
        return self.ctx.system.node_id, self.total


class Kept(Plain):
    total = kept(int)

    async def work(self) -> None:
        self.ctx.start_soon(trio.sleep, 600)


class Durable(Entity[int]):
    async def add(self) -> tuple[str, int]:
        self.state += 1
        return self.ctx.system.node_id, self.state


def host(cls, node):
    if cls is Durable:
        node.serve(cls)
    else:
        node.spawn(Behaviors.sharded(cls))


def nodes_with(sim, cls):
    return cluster(sim, seed_nodes=None, store=MemoryStore(), on_start=partial(host, cls))


async def join(nodes, name):
    nodes.errors.pop(name, None)
    nodes.start(name)
    node = await nodes.wait_started(name)
    await node.wait_for(len(nodes.systems))
    return node


async def call_all(node, cls, total, ids=IDS):
    """Call each actor, check that it has its state, and count the actors of each node."""
    proxy = node.entity if cls is Durable else node.proxy
    replies = [await proxy(cls, each).add() for each in ids]
    assert {each for _, each in replies} == {total}
    await trio.sleep(2)
    return Counter(name for name, _ in replies)


@pytest.mark.parametrize("cls", [Kept, Durable])
def test_new_node_takes_its_share_of_actors_with_a_stored_state(cls):
    async def scenario(sim):
        async with nodes_with(sim, cls) as nodes:
            first = await join(nodes, "n1")
            await call_all(first, cls, 1)
            await join(nodes, "n2")
            assert 5 <= (await call_all(first, cls, 2))["n2"] <= 7

    run(scenario)


def test_new_node_takes_no_plain_actor_while_unused_shards_can_move():
    async def scenario(sim):
        async with nodes_with(sim, Plain) as nodes:
            first = await join(nodes, "n1")
            await call_all(first, Plain, 1)
            await join(nodes, "n2")
            assert await call_all(first, Plain, 2) == {"n1": len(IDS)}

    run(scenario)


def test_rolling_deploy_leaves_no_node_idle():
    """S4."""

    async def scenario(sim):
        async with nodes_with(sim, Kept) as nodes:
            for name in ("n1", "n2", "n3"):
                node = await join(nodes, name)
            await call_all(node, Kept, 1)

            for step, name in enumerate(("n1", "n2", "n3"), start=1):
                sim.host(name).terminate()
                await nodes.wait_ended(name)
                await call_all(next(iter(nodes.systems.values())), Kept, 2 * step)
                places = await call_all(await join(nodes, name), Kept, 2 * step + 1)
            assert min(places[name] for name in nodes.systems) >= 3

    run(scenario)


def test_actors_that_have_just_moved_in_a_leave_count_for_the_share_of_the_next_node():
    async def scenario(sim):
        async with nodes_with(sim, Kept) as nodes:
            first = await join(nodes, "n1")
            await join(nodes, "n2")
            ids = [each for each in IDS if (await first.inspector.entity("Kept", each)).node == "n2"]
            assert len(ids) >= 4
            sim.host("n2").terminate()
            await nodes.wait_ended("n2")
            await call_all(first, Kept, 1, ids)

            await join(nodes, "n3")
            assert (await call_all(first, Kept, 2, ids))["n3"] >= len(ids) // 2

    run(scenario)


def test_joins_do_not_wait_for_busy_actors_while_unused_shards_can_move(caplog):
    async def scenario(sim):
        async with nodes_with(sim, Kept) as nodes:
            first = await join(nodes, "n1")
            for each in IDS:
                await first.proxy(Kept, each).work()
            await trio.sleep(2)

            for name in ("n2", "n3", "n4"):
                with trio.fail_after(8):
                    await join(nodes, name)
            assert await call_all(first, Kept, 1) == {"n1": len(IDS)}
            assert "stays here" not in caplog.text

    run(scenario)
