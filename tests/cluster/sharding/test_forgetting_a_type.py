"""Nodes forget a sharded type that no member runs."""

import gc

import pytest
import trio

from casty_trio import Actor, Behaviors, kept
from casty_trio._cluster.sharding.coordinator import ShardCoordinator
from casty_trio._cluster.sharding.region import Region
from casty_trio.errors import UnknownActorError
from casty_trio.stores import MemoryStore
from tests.cluster.membership.simulated_clusters import cluster, run

MINUTE = 61


class Match(Actor):
    goals = kept(int)

    async def score(self) -> int:
        self.goals += 1
        return self.goals


def matches(**options):
    return Behaviors.sharded(Match, num_shards=4, **options)


def count_tables():
    gc.collect()
    return sum(type(each) in (Region, ShardCoordinator) for each in gc.get_objects())


async def play_and_stop(node):
    ref = node.spawn(matches())
    assert await node.proxy(Match, "final").score() == 1
    await node.stop(ref)


@pytest.mark.parametrize("names", [["n1"], ["n1", "n2"]])
def test_stopped_type_is_freed_within_a_minute(names):
    async def scenario(sim):
        async with cluster(sim, store=MemoryStore()) as nodes:
            await nodes.form(*names)
            before = count_tables()
            await play_and_stop(nodes.systems[names[-1]])
            assert count_tables() > before
            await trio.sleep(MINUTE)
            assert count_tables() <= before

    run(scenario)


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_old_proxy_is_refused_until_the_forgotten_type_is_spawned_again(name):
    async def scenario(sim):
        async with cluster(sim, store=MemoryStore()) as nodes:
            await nodes.form("n1", "n2")
            await play_and_stop(nodes.systems["n2"])
            final = nodes.systems[name].proxy(Match, "final", call_timeout=30)
            await trio.sleep(MINUTE)
            with pytest.raises(UnknownActorError):
                await final.score()

            nodes.systems["n2"].spawn(matches())
            assert await final.score() == 2

    run(scenario)


def test_type_that_runs_on_another_node_is_not_forgotten():
    async def scenario(sim):
        async with cluster(sim, store=MemoryStore()) as nodes:
            await nodes.form("n1", "n2", "n3")
            nodes.systems["n2"].spawn(matches())
            await trio.sleep(MINUTE)
            for goals, name in enumerate(nodes.systems, start=1):
                assert await nodes.systems[name].proxy(Match, "final", call_timeout=0.5).score() == goals

    run(scenario)


def test_shards_move_although_a_node_has_forgotten_a_type_that_its_coordinator_still_has():
    async def scenario(sim):
        async with cluster(sim, store=MemoryStore()) as nodes:
            await nodes.form("n1", "n2", "n3", "n4")
            first, second, third, forgetful = (nodes.systems[name] for name in ("n1", "n2", "n3", "n4"))
            first.spawn(matches(proxy=True))  # it keeps the coordinator, without a host
            await trio.sleep(MINUTE + 5)

            ref = second.spawn(matches())
            assert await first.proxy(Match, "final").score() == 1
            third.spawn(matches())
            with trio.fail_after(3):
                await second.stop(ref)
            assert await forgetful.proxy(Match, "final").score() == 2

    run(scenario)
