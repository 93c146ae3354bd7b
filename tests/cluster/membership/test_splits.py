"""Clusters in which both sides of a partition have continued: they become one again, and their stored state stays usable."""

import math
from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem
from casty_trio._cluster.membership.member_table import MemberChange
from casty_trio.cluster import DownAll, DowningStrategy, KeepLease, KeepMajority, KeepOldest, StaticQuorum
from casty_trio.errors import AskError, StaleOwnerError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import PORT, Cluster, cluster, run
from tests.helpers.long_cases import long_after
from tests.sim.splits import ExpiringLease, KeepBoth

NODES = ("n1", "n2", "n3", "n4", "n5")
SMALL, LARGE = ("n1", "n2"), ("n3", "n4", "n5")
IDS = ("ann", "bob", "cat", "dan")


class SlowToMark(MemoryStore):
    """A store in which both sides of a partition can commit: it marks members only after a minute, and one at a time."""

    _first_attempt = math.inf

    async def change_members(self, system: str, change: MemberChange) -> bool:
        if change.removed and change.row is None:
            self._first_attempt = min(self._first_attempt, trio.current_time())
            if len(change.removed) > 1 or trio.current_time() < self._first_attempt + 60:
                raise ConnectionError("the table of members is locked")
            self._first_attempt = math.inf
        return await super().change_members(system, change)


def counter(name: str | None = None, **keywords: Any) -> Behavior[ActorRef[int]]:
    def on_command(ctx: ActorContext[ActorRef[int]], count: int, reply_to: ActorRef[int]) -> int:
        reply_to.tell(count + 1)
        return count + 1

    return Behaviors.durable_state(initial_state=0, on_command=on_command, **keywords)


def spawn_counters(system: ClusteredActorSystem, **keywords: Any) -> None:
    system.spawn(Behaviors.sharded(counter, num_shards=10, **keywords), "counter")


async def count(system: ClusteredActorSystem) -> list[int]:
    return [await system.ask(system.entity_ref("counter", each), lambda reply_to: reply_to, timeout=20) for each in IDS]


async def split_until_both_continue(nodes: Cluster, one: Sequence[str], other: Sequence[str]) -> None:
    nodes.split(one, other)
    await nodes.wait_formed(*one)
    await nodes.wait_formed(*other)


@pytest.mark.parametrize("seeds", [NODES, ("n1",), ("n5",)], ids=["both sides", "smaller side", "larger side"])
@pytest.mark.parametrize("is_discovery", long_after(1, [False, True]), ids=["fixed", "discovered"])
def test_c9_smaller_of_two_sides_that_continued_joins_the_larger_one(seeds: tuple[str, ...], is_discovery: bool) -> None:
    """Whichever side the seeds name, and although `on_downed` is "raise"."""

    async def discover() -> list[tuple[str, int]]:
        return [(seed, PORT) for seed in seeds]

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *seeds, downing=KeepBoth(), **({"seed_nodes": discover} if is_discovery else {})) as nodes:
            await nodes.form(*NODES)
            uids = [nodes.systems[name].self_node.uid for name in LARGE]
            await split_until_both_continue(nodes, SMALL, LARGE)
            nodes.heal(SMALL, LARGE)
            await nodes.wait_formed(*NODES)
            assert [nodes.systems[name].self_node.uid for name in LARGE] == uids

    run(scenario)


def test_c9_three_equal_parts_become_one_cluster() -> None:
    """C9: each has removed the other two."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3", downing=KeepBoth()) as nodes:
            await nodes.form("n1", "n2", "n3")
            nodes.split(["n2"], ["n3"])
            nodes.split(["n1"], ["n2", "n3"])
            for name in ("n1", "n2", "n3"):
                await nodes.wait_formed(name)
            nodes.heal(["n1", "n2"], ["n2", "n3"])
            await nodes.wait_formed("n1", "n2", "n3", within=60)

    run(scenario)


def test_c9_node_that_joined_during_a_split_does_not_mix_the_two_sides() -> None:
    """No node of the other side has removed it, so they connect to it. A merge of the views would remove all others."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *NODES, downing=KeepBoth()) as nodes:
            await nodes.form("n1", *LARGE)
            nodes.split(["n2"], LARGE)
            await split_until_both_continue(nodes, ["n1"], LARGE)
            nodes.start("n2")
            await nodes.wait_formed(*SMALL)
            nodes.heal(["n2"], LARGE)
            await trio.sleep(20)
            nodes.heal(["n1"], LARGE)
            await nodes.wait_formed(*NODES, within=60)

    run(scenario)


def test_c9_nodes_that_an_operator_has_removed_behind_a_partition_join_again() -> None:
    """Without a strategy, they stay in their cluster, and too few members refuse them."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *NODES, downing=None, on_downed="rejoin") as nodes:
            await nodes.form(*NODES)
            nodes.split(SMALL, LARGE)
            await trio.sleep(60)
            for name in LARGE:
                nodes.systems["n1"].down(name)
            await nodes.wait_formed(*SMALL)
            nodes.heal(SMALL, LARGE)
            await nodes.wait_formed(*NODES)

    run(scenario)


@pytest.mark.parametrize(("remember", "splits"), [(False, 2), (True, 1)], ids=["twice", "remembered"])
def test_c9_entities_continue_from_the_changes_of_the_side_that_has_yielded(remember: bool, splits: int) -> None:
    """D2, D3: that side has a new coordinator, so it has claimed them with higher fencing tokens."""

    async def scenario(sim: Simulation) -> None:
        on_start = partial(spawn_counters, remember_entities=remember)
        async with cluster(sim, "n1", "n2", "n3", downing=KeepBoth(), store=SlowToMark(), on_start=on_start) as nodes:
            await nodes.form("n1", "n2", "n3")
            for number, (alone, others) in enumerate([("n3", ("n1", "n2")), ("n2", ("n1", "n3"))][:splits]):
                await split_until_both_continue(nodes, [alone], others)
                assert await count(nodes.systems[alone]) == [2 * number + 1] * len(IDS)
                nodes.heal([alone], others)
                await nodes.wait_formed("n1", "n2", "n3", within=90)
                assert await count(nodes.systems["n1"]) == [2 * number + 2] * len(IDS)

    run(scenario)


def test_c9_entities_continue_from_the_changes_of_a_side_that_was_marked_late() -> None:
    """C9: its nodes have crashed, so none of them joins and reports that it has continued."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3", downing=KeepBoth(), store=SlowToMark(), on_start=spawn_counters) as nodes:
            await nodes.form("n1", "n2", "n3")
            await split_until_both_continue(nodes, ["n3"], ["n1", "n2"])
            await count(nodes.systems["n1"])
            assert await count(nodes.systems["n3"]) == [2] * len(IDS)
            sim.host("n3").crash()
            await trio.sleep(60)
            assert await count(nodes.systems["n1"]) == [3] * len(IDS)

    run(scenario)


def test_c9_entity_that_only_the_yielding_side_has_remembered_starts_again() -> None:
    running: list[str] = []

    def entity(name: str) -> Behavior[str]:
        def setup(ctx: ActorContext[str]) -> Behavior[str]:
            running.append(name)
            return Behaviors.receive(lambda ctx, message: Behaviors.same())

        return Behaviors.setup(setup)

    def on_start(system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(entity, num_shards=1, remember_entities=True), "job")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3", downing=KeepBoth(), store=SlowToMark(), on_start=on_start) as nodes:
            await nodes.form("n1", "n2", "n3")
            await split_until_both_continue(nodes, ["n3"], ["n1", "n2"])
            await trio.sleep(5)
            nodes.systems["n3"].entity_ref("job", "ann").tell("start")
            await trio.sleep(5)
            nodes.heal(["n3"], ["n1", "n2"])
            await nodes.wait_formed("n1", "n2", "n3", within=90)
            await trio.sleep(5)
            assert running == ["ann", "ann"]

    run(scenario)


def test_c9_entities_reply_although_the_side_that_claimed_them_never_returns() -> None:
    """C9: so the other side cannot learn its terms from it."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3", downing=KeepBoth(), store=SlowToMark(), on_start=spawn_counters) as nodes:
            await nodes.form("n1", "n2", "n3")
            *older, youngest = (each.node_id for each in sorted(nodes.systems["n1"].members, key=lambda each: each.age))
            await split_until_both_continue(nodes, [youngest], older)  # only the youngest one starts a new term
            await count(nodes.systems[youngest])
            sim.host(youngest).crash()
            assert await count(nodes.systems[older[1]]) == [2] * len(IDS)

    run(scenario)


def test_c9_durable_singleton_continues_from_the_changes_of_the_side_that_has_yielded() -> None:
    refs: dict[str, ActorRef[ActorRef[int]]] = {}

    def on_start(system: ClusteredActorSystem) -> None:
        refs[system.self_node.node_id] = system.spawn(Behaviors.singleton(counter(entity_id="total")), "total")

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3", downing=KeepBoth(), store=SlowToMark(), on_start=on_start) as nodes:

            async def ask(name: str) -> int:
                return await nodes.systems[name].ask(refs[name], lambda reply_to: reply_to, timeout=20)

            await nodes.form("n1", "n2", "n3")
            assert await ask("n1") == 1
            *older, youngest = (each.node_id for each in sorted(nodes.systems["n1"].members, key=lambda each: each.age))
            await split_until_both_continue(nodes, [youngest], older)  # the oldest one keeps the singleton
            assert await ask(youngest) == 2
            nodes.heal([youngest], older)
            await nodes.wait_formed("n1", "n2", "n3", within=90)
            assert await ask(youngest) == 3

    run(scenario)


def test_entity_gets_a_higher_fencing_token_after_a_store_of_the_program_has_refused_it() -> None:
    highest = [(0, 0)]

    def fenced(name: str) -> Behavior[ActorRef[bool]]:
        def receive(ctx: ActorContext[ActorRef[bool]], reply_to: ActorRef[bool]) -> Behavior[ActorRef[bool]]:
            if ctx.entity_info.fencing_token < highest[0]:
                raise StaleOwnerError(f"{name} has a later owner")
            highest[0] = ctx.entity_info.fencing_token
            reply_to.tell(True)
            return Behaviors.same()

        return Behaviors.receive(receive)

    async def write(system: ClusteredActorSystem) -> bool:
        return await system.ask(system.entity_ref("fenced", "ann"), lambda reply_to: reply_to)

    async def scenario(sim: Simulation) -> None:
        def on_start(system: ClusteredActorSystem) -> None:
            system.spawn(Behaviors.sharded(fenced), "fenced")

        async with cluster(sim, "n1", "n2", "n3", downing=KeepBoth(), on_start=on_start) as nodes:
            await nodes.form("n1", "n2", "n3")
            await split_until_both_continue(nodes, ["n3"], ["n1", "n2"])
            await write(nodes.systems["n3"])
            sim.host("n3").crash()
            with pytest.raises(AskError, match="later owner"):
                await write(nodes.systems["n1"])
            await trio.sleep(1)
            assert await write(nodes.systems["n1"])

    run(scenario)


@pytest.mark.parametrize(
    "strategy",
    long_after(1, [KeepMajority(), KeepOldest(), StaticQuorum(3), DownAll(), KeepLease(ExpiringLease()), KeepBoth()]),
    ids=lambda strategy: type(strategy).__name__,
)
def test_c9_cluster_heals_after_two_nodes_were_paused_for_longer_than_a_lease(strategy: DowningStrategy) -> None:
    """They get their network back late, and the seeds name only them."""

    async def scenario(sim: Simulation) -> None:
        keywords = {"downing": strategy, "on_downed": "rejoin", "store": MemoryStore(), "on_start": spawn_counters}
        async with cluster(sim, *SMALL, **keywords) as nodes:
            await nodes.form(*NODES)
            await count(nodes.systems["n3"])
            nodes.split(SMALL, LARGE)
            for name in SMALL:
                sim.host(name).pause()
            await trio.sleep(60)
            for name in SMALL:
                sim.host(name).resume()
            await trio.sleep(40)
            nodes.heal(SMALL, LARGE)
            await nodes.wait_formed(*NODES, within=60)
            assert await count(nodes.systems["n1"]) == [2] * len(IDS)

    run(scenario)
