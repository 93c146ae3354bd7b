"""Clusters whose nodes find each other in their store, which also decides who is down."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from casty_trio import ActorRef, Behavior, Behaviors, ClusteredActorSystem, job
from casty_trio._cluster.membership.member_table import MemberChange, MemberRow, MemberTable
from casty_trio.cluster import KeepMajority
from casty_trio.errors import NodeDownedError
from casty_trio.events import DeadLetter
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster, cluster
from tests.durable.engine.accounts import account_entity, deposit
from tests.helpers.internals import entity_home, shard_homes
from tests.helpers.long_cases import long_after

THREE = ("n1", "n2", "n3")
FIVE = (*THREE, "n4", "n5")


def echo(entity_id: str) -> Behavior[ActorRef[str]]:
    return Behaviors.receive(lambda ctx, reply_to: reply_to.tell(entity_id))


def spawn_types(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(account_entity, num_shards=10), "account")
    system.spawn(Behaviors.sharded(echo, num_shards=10), "echo")


@asynccontextmanager
async def formed(sim: Simulation, store: MemoryStore, names: Sequence[str], **keywords: Any) -> AsyncGenerator[Cluster]:
    """Nodes without seeds that have joined one after the other, so the first is the oldest."""
    async with cluster(sim, seed_nodes=None, store=store, on_start=spawn_types, **keywords) as nodes:
        for count, name in enumerate(names, 1):
            nodes.start(name)
            await nodes.wait_formed(*names[:count])
        await nodes.systems[names[0]].wait_for(len(names))
        yield nodes


async def deposit_all(system: ClusteredActorSystem, timeout: float = 5.0) -> set[int]:
    """Add 1 to twenty accounts, and return their balances."""
    refs = [system.entity_ref("account", str(number)) for number in range(20)]
    return {await system.ask(ref, deposit(1), timeout=timeout) for ref in refs}


async def listed(store: MemoryStore) -> list[str]:
    return sorted(row.node_id for row in (await store.members(NAME)).rows)


def uids(nodes: Cluster, *names: str) -> list[int]:
    return [nodes.systems[name].self_node.uid for name in names]


def run(scenario: Callable[[Simulation, MemoryStore], Awaitable[None]], seed: int = 1) -> None:
    simulate(lambda sim: scenario(sim, MemoryStore()), seed, quiet=True)


# --- One store, one cluster -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(3))
def test_nodes_that_start_concurrently_form_one_cluster(seed: int) -> None:
    """C11."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with cluster(sim, seed_nodes=None, store=store) as nodes:
            assert await nodes.form(*FIVE) < 3
            assert await listed(store) == list(FIVE)

    run(scenario, seed)


def test_node_without_seeds_is_a_member_when_its_block_starts() -> None:
    sizes: list[int] = []

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with cluster(
            sim, seed_nodes=None, store=store, on_start=lambda each: sizes.append(len(each.members))
        ) as nodes:
            await nodes.form("n1")
            nodes.start("n2")
            await nodes.wait_started("n2")

    run(scenario)
    assert sizes == [1, 2]


def test_cluster_starts_again_after_all_nodes_have_crashed() -> None:
    """C11."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, THREE) as nodes:
            await deposit_all(nodes.systems["n1"])
            for name in THREE:
                sim.host(name).crash()
            assert 6 <= await nodes.form("n4", "n5") < 9
            assert await deposit_all(nodes.systems["n4"]) == {2}
            assert await listed(store) == ["n4", "n5"]

    run(scenario)


def test_next_node_does_not_wait_for_one_that_has_left() -> None:
    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, ["n1"]) as nodes:
            sim.host("n1").terminate()
            await nodes.wait_ended("n1")
            assert await nodes.form("n2") < 0.5

    run(scenario)


def test_node_that_runs_on_after_it_has_left_has_no_row() -> None:
    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, ["n1", "n2"]) as nodes:
            await nodes.systems["n2"].leave()
            await trio.sleep(1.5)
            assert await listed(store) == ["n1"]

    run(scenario)


def test_new_node_that_is_cut_off_harms_nobody_and_joins_later(caplog: pytest.LogCaptureFixture) -> None:
    """C11: it founds no second cluster, and it marks no member, not even one that has lost the store."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, ["n1", "n2"]) as nodes:
            before, reach_store = uids(nodes, "n1", "n2"), sim.host("n2").lose_store()
            nodes.split(["n3"], ["n1", "n2"])
            nodes.start("n3")
            await trio.sleep(60)
            assert not nodes.systems["n3"].members
            nodes.heal(["n3"], ["n1", "n2"])
            reach_store()
            await nodes.wait_formed(*THREE)
            assert uids(nodes, "n1", "n2") == before

    run(scenario)
    assert "waiting until a member in the store admits this node" in caplog.text


def test_new_node_joins_through_a_member_that_reaches_the_store() -> None:
    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, ["n1", "n2"]) as nodes:
            sim.host("n1").lose_store()
            await trio.sleep(5)
            nodes.start("n3")
            await nodes.wait_formed(*THREE, within=10)

    run(scenario)


def test_node_with_another_secret_founds_no_second_cluster() -> None:
    """C11: also if most seeds have the new secret."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with cluster(sim, *THREE, store=store) as nodes:
            await nodes.form("n1", secret=bytes(range(32)))
            nodes.start("n2", "n3", secret=bytes(range(1, 33)))
            await trio.sleep(60)
            assert [len(nodes.systems[name].members) for name in THREE] == [1, 0, 0]

    run(scenario)


def test_node_without_a_store_is_not_admitted(caplog: pytest.LogCaptureFixture) -> None:
    """C11."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", store=store)
            nodes.start("n2")
            await trio.sleep(20)
            assert nodes.agreed("n1")

    run(scenario)
    assert "refuses to admit this node: it is not in the store of the cluster" in caplog.text


@pytest.mark.parametrize("secret", [None, bytes(range(32))], ids=["same secret", "another secret"])
def test_node_whose_seed_has_another_store_founds_no_cluster(secret: bytes | None, caplog: pytest.LogCaptureFixture) -> None:
    """C11: its entities would start empty."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", store=store)
            nodes.start("n2", store=MemoryStore(), secret=secret)
            await trio.sleep(20)
            assert nodes.agreed("n1")
            assert not nodes.systems["n2"].members

    run(scenario)
    assert f"the seed n1:{PORT} runs and is not in" in caplog.text


@pytest.mark.parametrize("other", [MemoryStore, lambda: None], ids=["another store", "no store"])
def test_clusters_with_different_stores_never_merge(
    other: Callable[[], MemoryStore | None], caplog: pytest.LogCaptureFixture
) -> None:
    """C11."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with cluster(sim) as nodes:
            nodes.split(["n1", "n2"], ["n3"])
            await nodes.form("n1", "n2", store=store, seed_nodes=[("n3", PORT)])
            await nodes.form("n3", store=other(), seed_nodes=None)
            before = uids(nodes, *THREE)
            nodes.heal(["n1", "n2"], ["n3"])
            await trio.sleep(60)
            assert nodes.agreed("n1", "n2")
            assert nodes.agreed("n3")
            assert uids(nodes, *THREE) == before

    run(scenario)
    assert "so the two never merge: give all nodes the same store" in caplog.text


def test_node_on_a_copy_of_the_database_does_not_join_the_original() -> None:
    """C11: a dump contains the members and their secret."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, ["n1"]) as nodes:
            copy = MemoryStore()
            store._database.connection.backup(copy._database.connection)
            await nodes.form("test", store=copy)
            assert nodes.agreed("n1")
            assert await listed(store) == ["n1"]

    run(scenario)


def test_member_adds_a_node_that_has_joined_through_another_member() -> None:
    """C11: otherwise, both could continue alone when that member has crashed."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, ["n1"]) as nodes:
            table = await store.members(NAME)
            row = MemberRow(7, "n7", PORT, "n7", joined=table.version + 1)
            await store.change_members(NAME, MemberChange(table.version, table.cluster, table.secrets, row))
            await trio.sleep(1.5)
            assert [member.node_id for member in nodes.systems["n1"].members] == ["n1", "n7"]

    run(scenario)


def test_row_of_a_node_that_crashes_before_it_joins_is_deleted() -> None:
    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, ["n1"]) as nodes:
            nodes.split(["n1"], ["n2"])
            nodes.start("n2")
            await trio.sleep(1)
            sim.host("n2").crash()
            assert await listed(store) == ["n1", "n2"]
            await trio.sleep(9)
            assert await listed(store) == ["n1"]

    run(scenario)


# --- The store decides who is down ------------------------------------------------------------------------------------


@pytest.mark.parametrize("reset", [True, False], ids=["processes", "machines"])
@pytest.mark.parametrize("interval", long_after(1, [0, 2, 12]))
def test_last_of_five_nodes_replies_for_all_entities(interval: float, reset: bool) -> None:
    """C12."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, FIVE) as nodes:
            await deposit_all(nodes.systems["n5"])
            before = uids(nodes, "n5")
            for name in FIVE[:4]:
                await trio.sleep(interval)
                sim.host(name).crash(reset=reset)
            with trio.fail_after(15):
                assert await deposit_all(nodes.systems["n5"], timeout=15) == {2}
            assert uids(nodes, "n5") == before

    run(scenario)


@pytest.mark.parametrize(
    ("names", "staying"), [(THREE, ("n2", "n3")), (FIVE[:4], ("n1", "n4"))], ids=["majority", "half with the oldest"]
)
def test_majority_marks_members_that_it_cannot_reach_and_they_join_again(
    names: Sequence[str], staying: Sequence[str]
) -> None:
    """C12: the minority marks nobody, because the counters of the others move."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, names) as nodes:
            others, before = [name for name in names if name not in staying], uids(nodes, *staying)
            nodes.split(staying, others)
            await trio.sleep(30)
            assert nodes.agreed(*staying)
            assert not any(nodes.systems[name].members for name in others)
            nodes.heal(staying, others)
            await nodes.wait_formed(*names)
            assert uids(nodes, *staying) == before

    run(scenario)


def test_node_that_continues_after_a_long_pause_marks_nobody() -> None:
    """C12."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, ["n1", "n2"]) as nodes:
            before = uids(nodes, "n2")
            sim.host("n1").pause()
            await trio.sleep(60)
            assert await deposit_all(nodes.systems["n2"]) == {1}
            sim.host("n1").resume()
            await nodes.wait_formed("n1", "n2")
            assert await deposit_all(nodes.systems["n1"]) == {2}
            assert uids(nodes, "n2") == before

    run(scenario)


def test_tells_that_a_node_still_reads_when_it_is_down_are_dead_letters() -> None:
    """L4: the tells are on their way while their receiver is declared down."""
    letters: list[DeadLetter] = []

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, THREE, messages=[str]) as nodes:
            n1, n3 = nodes.systems["n1"], nodes.systems["n3"]
            n3.event_stream.subscribe(n3.spawn(Behaviors.receive(lambda ctx, letter: letters.append(letter))), DeadLetter)
            actor = n1.resolve(n3.spawn(Behaviors.ignore(), "actor").address)
            entity_id = next(each for each in "abcdefghij" if entity_home(n1, "echo", each) == n3.self_node)
            sim.network.set_conditions(Conditions(delay=(0.5, 0.5)), one_way=("n1", "n3"))
            actor.tell("for an actor")
            n1.entity_ref("echo", entity_id).tell("for an entity")
            nodes.systems["n2"].down("n3")
            await trio.sleep(2)

    run(scenario)
    assert [letter.message for letter in letters] == ["for an actor", "for an entity"]
    assert {letter.reason for letter in letters} == {"n3 joins again as a new member"}


def test_only_member_sends_no_replies_from_old_states_after_another_node_has_replaced_it() -> None:
    """C12."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, ["n1"]) as nodes:
            await deposit_all(nodes.systems["n1"])
            sim.host("n1").pause()
            await nodes.form("n2")
            await deposit_all(nodes.systems["n2"])
            sim.host("n1").resume()
            await nodes.wait_formed("n1", "n2")
            assert await deposit_all(nodes.systems["n1"]) == {3}

    run(scenario)


def test_outage_of_the_store_during_a_partition_does_not_count_against_the_other_side() -> None:
    """C12: the majority reaches the store three seconds later than the minority."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, THREE) as nodes:
            before, (first, *later) = uids(nodes, "n2", "n3"), [sim.host(name).lose_store() for name in THREE]
            nodes.split(["n1"], ["n2", "n3"])
            await trio.sleep(60)
            assert await listed(store) == list(THREE)
            first()
            await trio.sleep(3)
            for reach_store in later:
                reach_store()
            await nodes.wait_formed("n2", "n3")
            assert uids(nodes, "n2", "n3") == before

    run(scenario)


def test_entities_without_a_state_reply_while_all_nodes_have_lost_the_store() -> None:
    """D5."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, THREE) as nodes:
            system, homes = nodes.systems["n1"], shard_homes(nodes.systems["n1"], "account")
            for name in THREE:
                sim.host(name).lose_store()
            await trio.sleep(60)
            assert [await system.ask(system.entity_ref("echo", each), lambda ref: ref) for each in "abcdef"] == [*"abcdef"]
            assert shard_homes(system, "account") == homes

    run(scenario)


def test_node_that_reaches_neither_the_store_nor_all_members_suspends_its_entities() -> None:
    """C12: the others may have marked it. It does not exit, and continues when it knows more."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, THREE) as nodes:
            system, reach_store = nodes.systems["n1"], [sim.host(name).lose_store() for name in THREE]
            own = next(each for each in map(str, range(99)) if entity_home(system, "echo", each) == system.self_node)
            sim.host("n3").crash()
            await trio.sleep(60)
            with pytest.raises(TimeoutError):
                await system.ask(system.entity_ref("echo", own), lambda ref: ref)
            reach_store[0]()
            assert await system.ask(system.entity_ref("echo", own), lambda ref: ref) == own

    run(scenario)


def test_members_join_again_and_load_their_states_after_a_backup_was_restored() -> None:
    """C12: their counters have gone back."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, THREE) as nodes:
            await deposit_all(nodes.systems["n1"])
            backup, before = MemoryStore(), uids(nodes, *THREE)
            store._database.connection.backup(backup._database.connection)
            await deposit_all(nodes.systems["n1"])
            await trio.sleep(3)
            backup._database.connection.backup(store._database.connection)
            await trio.sleep(2)
            await nodes.wait_formed(*THREE, within=5)
            assert set(before).isdisjoint(uids(nodes, *THREE))
            assert await deposit_all(nodes.systems["n1"]) == {2}

    run(scenario)


def test_marked_node_ends_if_the_program_asks_for_that() -> None:
    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, THREE, on_downed="raise") as nodes:
            nodes.split(["n1"], ["n2", "n3"])
            assert isinstance(await nodes.wait_ended("n1"), NodeDownedError)

    run(scenario)


def test_member_that_an_operator_declares_down_is_marked() -> None:
    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, THREE, downing=None) as nodes:
            sim.host("n3").crash()
            await trio.sleep(60)
            assert await listed(store) == list(THREE)
            nodes.systems["n1"].down("n3")
            await trio.sleep(0.1)
            assert await listed(store) == ["n1", "n2"]

    run(scenario)


def test_strategy_of_the_program_decides_also_while_the_store_is_away() -> None:
    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, THREE, downing=KeepMajority()) as nodes:
            reach_store, *_ = [sim.host(name).lose_store() for name in THREE]
            sim.host("n3").crash()
            await nodes.wait_formed("n1", "n2")
            reach_store()
            await trio.sleep(2)
            assert await listed(store) == ["n1", "n2"]

    run(scenario)


def test_terms_do_not_depend_on_the_wall_clock() -> None:
    """D2."""
    tokens: list[tuple[int, int]] = []

    def entity(entity_id: str) -> Behavior[str]:
        return Behaviors.receive(lambda ctx, message: tokens.append(ctx.entity_info.fencing_token))

    async def scenario(sim: Simulation, store: MemoryStore, jump: float) -> None:
        sim.env("n1").wall_clock.jump(jump)
        async with formed(sim, store, ["n1"]) as nodes:
            nodes.systems["n1"].spawn(Behaviors.sharded(entity), "token")
            nodes.systems["n1"].entity_ref("token", "ann").tell("")
            await trio.sleep(1)

    run(lambda sim, store: scenario(sim, store, 0))
    run(lambda sim, store: scenario(sim, store, 1e6))
    assert tokens == [tokens[0]] * 2


# --- What the log says ------------------------------------------------------------------------------------------------


class ForbiddenTable(MemoryStore):
    async def members(self, system: str) -> MemberTable:
        raise PermissionError("no access to the members")


class SlowTable(MemoryStore):
    async def members(self, system: str) -> MemberTable:
        await trio.sleep(3)
        return await super().members(system)


@pytest.mark.parametrize(("kind", "reason"), [(ForbiddenTable, "no access to the members"), (SlowTable, "too slow")])
def test_node_logs_why_only_the_table_of_members_does_not_work(
    kind: type[MemoryStore], reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with cluster(sim, seed_nodes=None, store=kind()) as nodes:
            nodes.start("n1")
            await trio.sleep(30)

    run(scenario)
    assert [record.levelname for record in caplog.records if reason in record.getMessage()].count("WARNING") == 1


def test_outage_of_the_whole_store_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, ["n1"]):
            sim.host("n1").lose_store()
            await trio.sleep(30)

    run(scenario)
    assert caplog.text.count("does not reach the store") == 1


def test_members_that_have_lost_the_store_stop_when_a_new_node_replaces_them(caplog: pytest.LogCaptureFixture) -> None:
    """C12: otherwise, they would reply from old states. The log does not blame different stores."""

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with formed(sim, store, THREE) as nodes:
            await deposit_all(nodes.systems["n1"])
            repairs = [sim.host(name).lose_store() for name in THREE]
            await nodes.form("n4")
            assert await deposit_all(nodes.systems["n4"]) == {2}
            assert [nodes.systems[name].members for name in THREE] == [(), (), ()]
            for repair in repairs:
                repair()
            await nodes.wait_formed(*THREE, "n4")
            assert await deposit_all(nodes.systems["n1"]) == {3}

    run(scenario)
    assert "give all nodes the same store" not in caplog.text
    assert "n1 at n1:2000 (connected)" in caplog.text


@pytest.mark.parametrize("serves_job", [False, True])
def test_paused_node_names_the_pause_and_blames_only_jobs_that_it_serves(
    serves_job: bool, caplog: pytest.LogCaptureFixture
) -> None:
    @job
    def resize() -> None: ...

    async def scenario(sim: Simulation, store: MemoryStore) -> None:
        async with cluster(sim, seed_nodes=None, store=store) as nodes:
            await nodes.form("n1", "n2")
            if serves_job:
                nodes.systems["n1"].serve(resize)
            await trio.sleep(3)
            sim.host("n1").pause()
            await trio.sleep(25)
            sim.host("n1").resume()
            await trio.sleep(2)

    run(scenario)
    [late] = [line for line in caplog.messages if line.startswith("n1: this process was blocked")]
    [without_store] = [line for line in caplog.messages if line.startswith("n1: other members reach the store")]
    assert "paused" in late
    assert "paused" in without_store
    assert ("process=True" in late) == serves_job
