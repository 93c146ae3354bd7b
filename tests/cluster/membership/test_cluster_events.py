"""Cluster events: new subscribers receive the current state first, then every change."""

from typing import Any

import pytest
import trio

from casty_trio import Behaviors, ClusteredActorSystem
from casty_trio.errors import SettingsError, SystemClosedError, UsageError
from casty_trio.events import (
    ClusterEvent,
    ClusterState,
    DeadLetter,
    Event,
    LeaderChanged,
    LinkLost,
    MemberDowned,
    MemberEvent,
    MemberExited,
    MemberJoined,
    MemberLeft,
    MemberRemoved,
    MemberStatus,
    MemberUp,
    ReachableMember,
    UnreachableMember,
)
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import cluster, run
from tests.cluster.remote.nodes import sink
from tests.helpers.fault_plans.observer import EventRef
from tests.sim.shop import cart


@pytest.mark.parametrize("reporter", ["n1", "n2"], ids=["staying node", "leaving node"])
def test_messages_that_have_arrived_are_not_reported_when_a_node_leaves(reporter: str) -> None:
    """L4"""

    async def scenario(sim: Simulation) -> None:
        received, lost_links = list[Any](), list[Any]()
        async with cluster(sim, messages=[str]) as nodes:
            await nodes.form("n1", "n2")
            for system in nodes.systems.values():
                system.pubsub.subscribe("news", system.spawn(sink(received)))
            nodes.systems[reporter].event_stream.subscribe(EventRef(reporter, lost_links.append), LinkLost)
            await trio.sleep(5)
            for system in nodes.systems.values():
                system.pubsub.publish("news", "leaving soon")
            sim.host("n2").terminate()
            await nodes.wait_ended("n2")
            await trio.sleep(1)
        assert len(received) == 4
        assert [event.unconfirmed for event in lost_links] == [0]

    run(scenario)


def events_of(events: list[Any], node: str) -> list[str]:
    """Return the types of all events about one member."""
    return [type(event).__name__ for event in events if isinstance(event, MemberEvent) and event.member.node_id == node]


def test_subscriber_receives_current_members_first_and_then_every_change() -> None:
    async def scenario(sim: Simulation) -> None:
        events: list[Any] = []
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2")
            system = nodes.systems["n1"]
            system.event_stream.subscribe(system.spawn(sink(events), "subscriber"), MemberEvent)
            await trio.sleep(0.1)
            assert [(type(event), event.member.node_id) for event in events] == [(MemberUp, "n1"), (MemberUp, "n2")]
            nodes.start("n3")
            await nodes.wait_formed("n1", "n2", "n3")
            sim.host("n3").terminate()
            await nodes.wait_formed("n1", "n2")
            await trio.sleep(1)
            assert events_of(events, "n3") == ["MemberJoined", "MemberUp", "MemberLeft", "MemberExited", "MemberRemoved"]
            events.clear()
            await trio.sleep(60)
            assert events == []

    run(scenario)


def test_crashed_member_is_unreachable_then_downed_then_removed() -> None:
    async def scenario(sim: Simulation) -> None:
        events: list[Any] = []
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2", "n3")
            system = nodes.systems["n1"]
            system.event_stream.subscribe(system.spawn(sink(events), "subscriber"), MemberEvent)
            sim.host("n3").crash()
            await nodes.wait_formed("n1", "n2")
            await trio.sleep(1)
            assert events_of(events, "n3") == ["MemberUp", "UnreachableMember", "MemberDowned", "MemberRemoved"]
            removed = [event.member for event in events if isinstance(event, MemberRemoved)]
            assert [member.status for member in removed] == [MemberStatus.DOWN]

    run(scenario)


@pytest.mark.parametrize("seed", [3, 4, 8])
def test_node_that_starts_again_after_a_crash_is_down_before_it_is_removed(seed: int) -> None:
    async def scenario(sim: Simulation) -> None:
        events: list[Any] = []
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2", "n3", "n4")
            system = nodes.systems["n1"]
            previous = nodes.systems["n4"].self_node.uid
            system.event_stream.subscribe(system.spawn(sink(events), "subscriber"), MemberEvent)
            sim.host("n4").crash()
            await nodes.wait_ended("n4")
            nodes.start("n4")
            await nodes.wait_formed("n1", "n2", "n3", "n4")
            await trio.sleep(1)
            types = [type(event) for event in events if event.member.uid == previous]
            assert types == [MemberUp, MemberDowned, MemberRemoved]

    run(scenario, seed)


def test_member_is_reachable_again_after_a_short_partition() -> None:
    async def scenario(sim: Simulation) -> None:
        events: list[Any] = []
        async with cluster(sim, downing=None) as nodes:
            await nodes.form("n1", "n2", "n3")
            system = nodes.systems["n1"]
            system.event_stream.subscribe(system.spawn(sink(events), "subscriber"), UnreachableMember)
            system.event_stream.subscribe(system.actor_at("/subscriber") or system.dead_letters, ReachableMember)
            nodes.split(["n3"], ["n1", "n2"])
            await trio.sleep(10)
            nodes.heal(["n3"], ["n1", "n2"])
            await nodes.wait_formed("n1", "n2", "n3")
            await trio.sleep(1)
            assert events_of(events, "n3")[0] == "UnreachableMember"
            assert events_of(events, "n3")[-1] == "ReachableMember"

    run(scenario)


def test_subscriber_receives_each_new_leader() -> None:
    async def scenario(sim: Simulation) -> None:
        events: list[Any] = []
        async with cluster(sim, "n2") as nodes:
            await nodes.form("n2")
            system = nodes.systems["n2"]
            system.event_stream.subscribe(system.spawn(sink(events), "subscriber"), LeaderChanged)
            nodes.start("n1")
            await nodes.wait_formed("n1", "n2")
            assert [event.leader.node_id for event in events] == ["n2", "n1"]

    run(scenario)


def test_state_is_sent_only_after_changes_of_members() -> None:
    async def scenario(sim: Simulation) -> None:
        states: list[Any] = []
        async with cluster(sim) as nodes:
            await nodes.form("n1")
            system = nodes.systems["n1"]
            async with system.events(ClusterState) as events:
                states.append(await anext(events))
                system.spawn(Behaviors.sharded(cart, num_shards=2), "cart")
                with trio.move_on_after(600) as scope:
                    states.append(await anext(events))
                assert scope.cancelled_caught, "no member has changed"
            assert [state.members for state in states] == [system.members]
            assert states[0].with_role("backend") == ()

    run(scenario)


def test_subscriber_to_all_events_does_not_receive_the_current_state() -> None:
    """Only subscriptions to cluster events start with the current state."""

    async def scenario(sim: Simulation) -> None:

        async with cluster(sim) as nodes:
            await nodes.form("n1")
            system = nodes.systems["n1"]
            async with system.events(Event) as events:
                with trio.move_on_after(1) as scope:
                    await anext(events)
                assert scope.cancelled_caught
            async with system.events(ClusterEvent) as events:
                kinds = [type(await anext(events)) for _ in range(3)]
            assert kinds == [MemberUp, LeaderChanged, ClusterState]

    run(scenario)


def test_subscriber_to_several_classes_receives_the_current_state() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1")
            async with nodes.systems["n1"].events((ClusterState, DeadLetter, MemberUp)) as events:
                assert [type(await anext(events)) for _ in range(2)] == [MemberUp, ClusterState]

    run(scenario)


def test_function_for_seeds_is_called_again_until_it_succeeds() -> None:
    """C2: it may raise errors, and may return an invalid address or no seeds at first."""
    calls: list[int] = []

    async def seeds() -> list[tuple[str, int]]:
        calls.append(len(calls))
        if len(calls) % 3 == 1:
            raise OSError("the directory is unavailable")
        if len(calls) == 2:
            return [("n1", 0)]
        return [("n1", 2_000)] if len(calls) > 4 else []

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            nodes.start("n1", seed_nodes=[("n1", 2_000)])
            await nodes.wait_formed("n1")
            nodes.start("n2", seed_nodes=seeds)
            await nodes.wait_formed("n1", "n2", within=60)

    run(scenario)


def test_c2_no_cluster_is_formed_before_the_function_returns_seeds() -> None:
    """Otherwise each node that waits for its seeds would form a cluster of its own."""

    async def seeds() -> list[tuple[str, int]]:
        await trio.sleep(3)
        return [] if trio.current_time() < 6 else [("n1", 2_000), ("n2", 2_000), ("n3", 2_000)]

    async def scenario(sim: Simulation) -> None:
        clusters: set[int] = set()
        started_at: list[float] = []

        def on_start(system: ClusteredActorSystem) -> None:
            started_at.append(trio.current_time())
            clusters.add(system.cluster_state.cluster)

        async with cluster(sim, seed_nodes=seeds, required_quorum=1) as nodes:
            nodes.start("n1", "n2", "n3", on_start=on_start)
            await nodes.wait_formed("n1", "n2", "n3")
        assert min(started_at) > 6
        assert len(clusters) == 1

    run(scenario)


@pytest.mark.parametrize("on_downed", ["raise", "rejoin"])
def test_two_clusters_of_one_name_that_meet_become_one(on_downed: str) -> None:
    """C6: the nodes of the smaller cluster join the other one, regardless of ``on_downed``."""

    async def scenario(sim: Simulation) -> None:
        disconnected = Conditions(stalled=True)
        async with cluster(sim, on_downed=on_downed) as nodes:
            sim.network.set_conditions(disconnected, between=("n3", "n4"))
            nodes.start("n1", "n2", "n3", seed_nodes=[("n1", 2_000)])
            nodes.start("n4", seed_nodes=[])
            await nodes.wait_formed("n1", "n2", "n3")
            await nodes.wait_formed("n4")
            nodes.start("n5", seed_nodes=[("n4", 2_000)])
            await nodes.wait_formed("n4", "n5")
            before = {nodes.systems[name].cluster_state.cluster for name in ("n1", "n4")}
            assert len(before) == 2
            nodes.start("n6", seed_nodes=[("n1", 2_000), ("n4", 2_000)])
            await nodes.wait_formed("n1", "n2", "n3", "n4", "n5", "n6", within=60)
            assert {system.cluster_state.cluster for system in nodes.systems.values()} < before

    run(scenario)


def test_leader_without_a_connection_to_the_other_cluster_joins_it() -> None:
    """C6: the only seed and another node start again, and form a cluster in which only the seed knows the first one."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n2") as nodes:
            await nodes.form("n1", "n2", "n3", "n4", "n5")
            for name in ("n1", "n2"):
                sim.host(name).terminate()
                await nodes.wait_ended(name)
            await trio.sleep(3)
            nodes.start("n2", "n1")
            await nodes.wait_formed("n1", "n2", "n3", "n4", "n5", within=60)

    run(scenario)


def test_all_members_know_the_sorted_roles() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            nodes.start("n1")
            nodes.start("n2", roles=["web", "backend", "web"])
            await nodes.wait_formed("n1", "n2")
            state = nodes.systems["n1"].cluster_state
            assert [member.roles for member in state.members] == [(), ("backend", "web")]
            assert [member.node_id for member in state.with_role("web")] == ["n2"]

    run(scenario)


def test_down_refuses_an_unknown_node() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1")
            with pytest.raises(UsageError, match="n7 is not a member"):
                nodes.systems["n1"].down("n7")

    run(scenario)


async def test_statistics_need_a_running_node() -> None:
    with pytest.raises(SystemClosedError):
        await ClusteredActorSystem("shop", "127.0.0.1", 0, "n1").inspector.network()


@pytest.mark.parametrize(
    ("keywords", "what"),
    [
        ({"seed_nodes": "n1:2000"}, "seed_nodes"),
        ({"seed_nodes": ["n1:2000"]}, "seed_nodes"),
        ({"seed_nodes": [("n1", 0)]}, "port in seed_nodes"),
        ({"seed_nodes": [(1, 2_000)]}, "host in seed_nodes"),
        ({"roles": "web"}, "roles"),
        ({"roles": [1]}, "roles"),
        ({"roles": [""]}, "roles"),
        ({"roles": [str(number) for number in range(65)]}, "at most 64 names"),
        ({"required_quorum": 0}, "required_quorum"),
        ({"downing": "keep-majority"}, "downing"),
        ({"on_downed": "restart"}, "on_downed"),
    ],
)
def test_error_names_the_wrong_argument(keywords: dict[str, Any], what: str) -> None:
    with pytest.raises(SettingsError, match=what):
        ClusteredActorSystem("shop", "127.0.0.1", 0, "n1", **keywords)


def test_every_type_of_member_event_is_tested() -> None:
    """L14: the tests in this file receive all documented types. `MemberWeaklyUp` is tested elsewhere."""
    assert {cls.__name__ for cls in MemberEvent.__subclasses__()} == {
        each.__name__
        for each in (
            MemberDowned,
            MemberExited,
            MemberJoined,
            MemberLeft,
            MemberRemoved,
            MemberUp,
            ReachableMember,
            UnreachableMember,
        )
    } | {"MemberWeaklyUp"}
