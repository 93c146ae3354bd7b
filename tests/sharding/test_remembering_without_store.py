"""Remembered entities without a store: all nodes have their ids (S6)."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio

from casty_trio import ExplicitShards
from casty_trio.events import RememberingFull
from casty_trio.model.entity import ShardClaim, shard_of
from casty_trio.settings import EntitySettings, LinkSettings
from casty_trio.testing import Conditions, Simulation
from tests.cluster.simulated_clusters import PORT, run
from tests.internals import services_of
from tests.sharding.remembering_nodes import IDS, SHARDS, RememberingCluster, remembering_nodes, sharding_of
from tests.sharding.stores import FaultyStore
from tests.sharding.test_moves import collect_events

STOPPED = IDS[:5]
RUNNING = IDS[5:]
THREE = ("n1", "n2", "n3")
FIVE = (*THREE, "n4", "n5")


async def form_with_entities(nodes: RememberingCluster, *names: str) -> None:
    """Form a cluster, start all entities, and let some of them passivate or stop."""
    await nodes.form(*names)
    nodes.send("n2")
    await nodes.wait_living(IDS)
    nodes.send("n3", STOPPED[:3], passivate=True)
    nodes.send("n3", STOPPED[3:], stop=True)
    await nodes.wait_living(RUNNING)
    await trio.sleep(1)


def test_all_nodes_have_the_ids() -> None:
    """S6"""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim) as nodes:
            await form_with_entities(nodes, *FIVE)
            for name in FIVE:
                assert nodes.remembered_ids(name) == set(RUNNING)
                assert nodes.cluster.systems[name].sharding_statistics("cart").unremembered == 0

    run(scenario)


@pytest.mark.parametrize("victim", THREE)
def test_entities_start_again_after_a_crash(victim: str) -> None:
    """S6: without a message, also after a crash of the coordinator. Stopped entities do not start."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim) as nodes:
            await form_with_entities(nodes, *THREE)
            assert victim in nodes.living.values()
            nodes.crash(victim)
            await nodes.wait_living(RUNNING)
            await trio.sleep(5)
            assert set(nodes.living) == set(RUNNING)
            others = [name for name in THREE if name != victim]
            for name in others:
                assert nodes.remembered_ids(name) == set(RUNNING)

    run(scenario)


def test_ids_survive_a_crash_of_coordinator_and_owner() -> None:
    """S6: as long as most nodes remain."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim) as nodes:
            await form_with_entities(nodes, *FIVE)
            nodes.crash("n1", "n4")
            await nodes.wait_living(RUNNING)
            await trio.sleep(5)
            for name in ("n2", "n3", "n5"):
                assert nodes.remembered_ids(name) == set(RUNNING)

    run(scenario)


def test_ids_survive_crashes_one_by_one() -> None:
    """S6: the remaining nodes have all ids."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim) as nodes:
            await form_with_entities(nodes, *FIVE)
            for number, victim in enumerate(THREE):
                nodes.crash(victim)
                await nodes.wait_living(RUNNING)
                await trio.sleep(5)
                for name in FIVE[number + 1 :]:
                    assert nodes.remembered_ids(name) == set(RUNNING)

    run(scenario)


def test_ids_survive_a_rolling_restart() -> None:
    """S6 and C8: each node leaves, and joins again as another member."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim) as nodes:
            await form_with_entities(nodes, *THREE)
            for name in THREE:
                await nodes.leave(name)
                await nodes.wait_living(RUNNING, within=10.0)
                nodes.start(name)
                await nodes.cluster.wait_formed(*THREE)
            await trio.sleep(20)
            assert set(nodes.living) == set(RUNNING)
            assert len(set(nodes.living.values())) == 3
            for name in THREE:
                assert nodes.remembered_ids(name) == set(RUNNING)

    run(scenario)


def test_ids_survive_a_quick_rolling_restart() -> None:
    """S6: each node leaves as soon as the one before is up again."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim) as nodes:
            await form_with_entities(nodes, *THREE)
            for name in (*THREE, *THREE):
                await nodes.leave(name)
                nodes.start(name)
                await nodes.cluster.wait_formed(*THREE)
            await nodes.wait_living(RUNNING)

    run(scenario)


def test_ids_are_lost_when_all_nodes_stop() -> None:
    """S6: only a store keeps them then."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim) as nodes:
            await form_with_entities(nodes, "n1", "n2", "n3")
            for name in THREE:
                await nodes.leave(name)
            nodes.start(*THREE)
            await nodes.cluster.wait_formed(*THREE)
            await trio.sleep(20)
            assert nodes.living == {}

    run(scenario)


def test_majority_of_a_partition_keeps_all_ids() -> None:
    """S6 and S1: it also runs the entities that the minority has stopped meanwhile."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim) as nodes:
            await form_with_entities(nodes, *FIVE)
            nodes.cluster.split(("n1", "n2"), ("n3", "n4", "n5"))
            nodes.send("n1", RUNNING[:10], passivate=True)
            minority = {name: nodes.diaries.pop(name) for name in ("n1", "n2")}
            await trio.sleep(30)
            expected = {*RUNNING, *(f"new-{number}" for number in range(10))}
            nodes.send("n4", sorted(expected - set(RUNNING)))
            await nodes.wait_living(expected)
            assert all(not diary.living for diary in minority.values())
            nodes.cluster.heal(("n1", "n2"), ("n3", "n4", "n5"))
            nodes.diaries.update(minority)
            await nodes.cluster.wait_formed(*FIVE)
            await trio.sleep(20)
            assert set(nodes.living) == expected
            for name in FIVE[2:]:
                assert nodes.remembered_ids(name) == expected

    run(scenario)


def test_entities_above_the_limit_are_not_remembered() -> None:
    """S6: they run all the same. Each node counts them, and reports it once."""

    async def scenario(sim: Simulation) -> None:
        events_by_node: list[list[RememberingFull]] = []
        async with remembering_nodes(sim, EntitySettings(remembered_most=10)) as nodes:
            await nodes.form(*THREE)
            events_by_node += [collect_events(system, RememberingFull) for system in nodes.cluster.systems.values()]
            nodes.send("n2")
            await nodes.wait_living(IDS)
            counts = [system.sharding_statistics("cart") for system in nodes.cluster.systems.values()]
            assert [each.unremembered for each in counts] == [max(0, each.entities - 10) for each in counts]
            remembered = nodes.remembered_ids("n1")
            assert len(remembered) == len(IDS) - sum(each.unremembered for each in counts) < len(IDS)
            assert any(events_by_node)
            assert all(len(events) <= 1 for events in events_by_node)
            assert {(event.shard_type, event.most) for events in events_by_node for event in events} == {("cart", 10)}
            nodes.crash("n3")
            await trio.sleep(40)
            assert remembered <= set(nodes.living) < set(IDS)

    run(scenario)


def test_limit_is_reported_also_after_an_id_that_is_too_long(caplog: pytest.LogCaptureFixture) -> None:
    """S6: the log names this id."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim, EntitySettings(remembered_most=10)) as nodes:
            await nodes.form("n1")
            events = collect_events(nodes.cluster.systems["n1"], RememberingFull)
            nodes.send("n1", ["x" * 1_001])
            await trio.sleep(1)
            assert "the entity 'xxx" in caplog.text
            assert events == []
            nodes.send("n1")
            await trio.sleep(1)
            assert len(events) == 1
            assert "more than 10 entities to remember" in caplog.text

    run(scenario)


def test_unreachable_nodes_delay_only_the_first_new_entity() -> None:
    """S6: for ``keeper_timeout`` seconds at most, and only if they are half of all nodes or more."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim, EntitySettings(keeper_timeout=1.0)) as nodes:
            await form_with_entities(nodes, *FIVE)
            owned = [each for each, where in nodes.living.items() if where == "n4"]
            region = sharding_of(nodes.cluster.systems["n4"])._regions["cart"]
            shard = region.router.shard_of(owned[0])
            new_ids = [each for each in map(str, range(1_000, 2_000)) if region.router.shard_of(each) == shard][:5]
            nodes.cluster.split(("n3", "n5"), ("n1", "n2", "n4"))
            nodes.send("n4", new_ids[:1])
            await nodes.wait_living([*RUNNING, *new_ids[:1]], within=0.5)
            nodes.cluster.split(("n2",), ("n4",))
            sent_at = trio.current_time()
            nodes.send("n4", new_ids[1:2])
            await nodes.wait_living([*RUNNING, *new_ids[:2]])
            assert 0.9 <= trio.current_time() - sent_at <= 1.3
            nodes.send("n4", new_ids[2:])
            await nodes.wait_living([*RUNNING, *new_ids], within=0.5)

    run(scenario)


def test_failed_entity_restarts_on_another_node() -> None:
    """S6: it is remembered while it waits for its restart."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim, EntitySettings(restart_least=50.0, restart_most=60.0)) as nodes:
            await form_with_entities(nodes, *THREE)
            entity = next(each for each, where in nodes.living.items() if where == "n3")
            nodes.send("n1", [entity], fail=True)
            await trio.sleep(0.5)
            assert entity not in nodes.living
            nodes.crash("n3")
            await nodes.wait_living(RUNNING, within=40.0)

    run(scenario)


def test_single_node_remembers_the_entities_of_a_stopped_type() -> None:
    """S6: they start when the type is spawned again."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim) as nodes:
            await nodes.form("n1")
            nodes.send("n1")
            await nodes.wait_living(IDS)
            system = nodes.cluster.systems["n1"]
            await system.stop(nodes.regions["n1"])
            assert nodes.living == {}
            nodes.spawn(system)
            await nodes.wait_living(IDS)
            assert nodes.remembered_ids("n1") == set(IDS)

    run(scenario)


def test_entities_of_a_role_start_again() -> None:
    """S6: the members without the role have the ids, too."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim, role="web", num_shards=SHARDS) as nodes:
            roles: dict[str, Any] = {"roles": ("web",)}
            nodes.start("n1")
            await nodes.cluster.wait_formed("n1")
            nodes.start("n2", **roles)
            await nodes.cluster.wait_formed("n1", "n2")
            nodes.start("n3", **roles)
            await nodes.cluster.wait_formed(*THREE)
            await trio.sleep(15)
            nodes.send("n1")
            await nodes.wait_living(IDS)
            assert all(nodes.remembered_ids(name) == set(IDS) for name in THREE)
            nodes.crash("n2")
            await nodes.wait_living(IDS)

    run(scenario)


def test_new_owner_starts_without_unreachable_nodes(caplog: pytest.LogCaptureFixture) -> None:
    """S6: after ten times ``keeper_timeout`` seconds, with the ids that it has."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim, EntitySettings(keeper_timeout=0.2)) as nodes:
            await form_with_entities(nodes, *FIVE)
            nodes.cluster.split(("n2", "n3", "n4"), ("n5",))
            claimed_at, cluster = trio.current_time(), services_of(nodes.cluster.systems["n5"]).cluster.state.cluster
            found = [await nodes.store("n5").claim(ShardClaim(shard, cluster, (10**12, 1))) for shard in range(2)]
            assert {each for ids in found for each in ids} == {each for each in RUNNING if shard_of(each, SHARDS) < 2}
            assert trio.current_time() == pytest.approx(claimed_at + 2 * 10 * 0.2)
            assert "may start without some remembered entities" in caplog.text

    run(scenario)


def test_ids_are_lost_when_the_number_of_shards_changes() -> None:
    """S6: only a store keeps them then."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim) as nodes:
            await nodes.form("n1")
            nodes.send("n1")
            await nodes.wait_living(IDS)
            system = nodes.cluster.systems["n1"]
            await system.stop(nodes.regions["n1"])
            nodes._sharded["num_shards"] = 3
            nodes.spawn(system)
            await trio.sleep(10)
            assert nodes.living == {}
            nodes.send("n1", IDS[:4])
            await nodes.wait_living(IDS[:4])
            assert nodes.remembered_ids("n1") == set(IDS[:4])

    run(scenario)


@pytest.mark.parametrize("max_message", [32_768, 8_192])
def test_large_lists_of_ids_are_sent_in_several_messages(max_message: int) -> None:
    """S6"""
    ids = [f"{number}".rjust(900, "x") for number in range(200)]

    async def scenario(sim: Simulation) -> None:
        link = LinkSettings(max_frame=4_096, max_message=max_message, queue=1_000_000)
        async with remembering_nodes(sim, EntitySettings(keeper_timeout=1.0), link) as nodes:
            await nodes.form("n1", "n2")
            nodes.send("n1", ids)
            await nodes.wait_living(ids)
            await trio.sleep(2)
            assert nodes.remembered_ids("n1") == nodes.remembered_ids("n2") == set(ids)

    run(scenario)


def test_entities_do_not_start_if_another_node_is_a_later_owner(caplog: pytest.LogCaptureFixture) -> None:
    """S1: the token of this owner is outdated."""

    async def scenario(sim: Simulation) -> None:
        async with remembering_nodes(sim, allocation=ExplicitShards(dict.fromkeys(range(SHARDS), "n1"))) as nodes:
            await nodes.form("n1", "n2")
            store, cluster = nodes.store("n2"), services_of(nodes.cluster.systems["n2"]).cluster.state.cluster
            for claim in [ShardClaim(shard, cluster, (10**12, 1)) for shard in range(SHARDS)]:
                await store.claim(claim)
                await store.update(claim, ["x"], [])
            nodes.send("n1")
            await trio.sleep(10)
            assert nodes.living == {}
            assert "belongs to a later owner" in caplog.text

    run(scenario)


def test_fencing_tokens_rise_after_all_nodes_have_stopped_the_type() -> None:
    """S1: all members remember its last term, also those that never had the type."""

    async def scenario(sim: Simulation) -> None:
        tokens: list[tuple[int, int]] = []
        async with remembering_nodes(sim) as nodes:
            nodes.cluster.start("n1")
            await nodes.cluster.wait_formed("n1")
            nodes.cluster.start("n2")
            await nodes.cluster.wait_formed("n1", "n2")
            nodes.start("n3")
            await nodes.cluster.wait_formed(*THREE)
            nodes.send("n3")
            await nodes.wait_living(IDS)
            tokens.append(sharding_of(nodes.cluster.systems["n3"])._regions["cart"].router.assignments.fencing_token(0))
            await nodes.leave("n3")
            nodes.cluster.sim.host("n1").terminate()
            await nodes.cluster.wait_ended("n1")
            nodes.start("n4", seed_nodes=[("n2", PORT)])
            await nodes.cluster.wait_formed("n2", "n4")
            await nodes.wait_living(IDS)
            tokens.append(sharding_of(nodes.cluster.systems["n4"])._regions["cart"].router.assignments.fencing_token(0))
        assert tokens[0] < tokens[1]

    run(scenario)


@pytest.mark.parametrize("kind", ["store", "nodes"])
def test_entity_is_remembered_again_after_its_shard_returns(kind: str) -> None:
    """S6: it was forgotten on another node, so its former owner must store it again before it starts."""

    async def scenario(sim: Simulation) -> None:
        store = FaultyStore()
        allocation = ExplicitShards(dict.fromkeys(range(SHARDS), "n2"))
        async with remembering_nodes(sim, allocation=allocation, store=store if kind == "store" else None) as nodes:
            await nodes.form("n1")
            nodes.send("n1")
            await nodes.wait_living(IDS)
            nodes.start("n2")
            await nodes.cluster.wait_formed("n1", "n2")
            await trio.sleep(15)
            assert set(nodes.living.items()) == {(each, "n2") for each in IDS}
            nodes.send("n2", IDS[:1], stop=True)
            await nodes.wait_living(IDS[1:])
            await trio.sleep(1)
            await nodes.leave("n2")
            await nodes.wait_living(IDS[1:])
            nodes.send("n1", IDS[:1])
            await nodes.wait_living(IDS)
            await trio.sleep(1)
            remembered = nodes.remembered_ids("n1") if kind == "nodes" else store.remembered_ids()
            assert remembered == set(IDS)

    run(scenario)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_ids_survive_random_crashes_and_restarts(seed: int) -> None:
    """S6: of up to two nodes at a time, while entities start and stop."""

    async def scenario(sim: Simulation) -> None:
        rng = random.Random(seed)
        async with remembering_nodes(sim, num_shards=rng.choice([1, 8, 50])) as nodes:
            await nodes.form(*FIVE)
            expected, next_id = set[str](), 0
            for _ in range(4):
                started = {f"{next_id + number}" for number in range(rng.randrange(30))}
                stopped = {each for each in sorted(expected) if rng.random() < 0.3}
                next_id += len(started)
                sender = rng.choice(sorted(nodes.regions))
                nodes.send(sender, sorted(started))
                nodes.send(sender, sorted(stopped), **rng.choice([{"stop": True}, {"passivate": True}]))
                expected = (expected | started) - stopped
                await nodes.wait_living(expected)
                await trio.sleep(1)
                victims = rng.sample(FIVE, rng.randrange(1, 3))
                if rng.random() < 0.6:
                    nodes.crash(*victims)
                else:
                    for name in victims:
                        await nodes.leave(name)
                await nodes.cluster.wait_formed(*(name for name in FIVE if name not in victims))
                await nodes.wait_living(expected)
                for name in victims:
                    nodes.start(name, seed_nodes=[(each, PORT) for each in FIVE])
                await nodes.cluster.wait_formed(*FIVE)
                await trio.sleep(rng.choice([0.0, 3.0, 20.0]))
                await nodes.wait_living(expected)

    run(scenario, seed)


def test_new_owner_waits_for_slow_nodes() -> None:
    """S6: until it has all ids."""
    ids = [f"{number}".rjust(100, "x") for number in range(2_000)]

    async def scenario(sim: Simulation) -> None:
        allocation = ExplicitShards({0: "n4"})
        async with remembering_nodes(sim, EntitySettings(keeper_timeout=0.9), num_shards=1, allocation=allocation) as nodes:
            await nodes.form(*THREE)
            nodes.send("n1", ids)
            await nodes.wait_living(ids)
            sim.network.set_conditions(Conditions(delay=(0.2, 0.2)))
            nodes.start("n4")
            await nodes.cluster.wait_formed(*THREE, "n4")
            await trio.sleep(30)
            assert set(nodes.living.items()) == {(each, "n4") for each in ids}

    run(scenario)


def test_new_owner_does_not_begin_before_other_nodes_answer() -> None:
    """S6: otherwise, it would forget all entities whose ids it does not have."""

    async def scenario(sim: Simulation) -> None:
        allocation = ExplicitShards({0: "n4"})
        async with remembering_nodes(sim, EntitySettings(keeper_timeout=0.5), num_shards=1, allocation=allocation) as nodes:
            await nodes.form(*THREE)
            nodes.send("n1")
            await nodes.wait_living(IDS)
            sim.network.set_conditions(Conditions(delay=(0.1, 0.1)))
            nodes.start("n4")
            await nodes.cluster.wait_formed(*THREE, "n4")
            store = nodes.store("n4")
            while not store._claims._waiting:  # noqa: ASYNC110 - the allocation is not immediate
                await trio.sleep(0.01)
            nodes.cluster.split(("n4",), THREE)
            await trio.sleep(2)
            nodes.cluster.heal(("n4",), THREE)
            await nodes.wait_living(IDS)

    run(scenario)
