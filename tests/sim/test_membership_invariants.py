"""Invariants of the membership: each detects its violation, on nodes with given views and on simulated clusters."""

from typing import Any

import pytest
import trio

from casty_trio.testing import SimulatedEnv, Simulation, simulate
from casty_trio.testing._network import stall
from tests.helpers.fault_plans.faults import Isolate, Pause
from tests.helpers.fault_plans.observer import InvariantError
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import Bench, run_plan
from tests.sim.clustered import GossipRate, clustered, sides
from tests.sim.memberships import MembershipInvariant, ObservedView, Suspicions, system_of
from tests.testing.stories import A, B, C, Story, assert_violation, equal_views, run_story


def test_c1_status_that_falls_is_a_violation() -> None:
    def falling(node: str, view: ObservedView, uid: int) -> ObservedView:
        status = "leaving" if trio.current_time() < 5 else "up"
        return ObservedView(((view.members[0][0], status), *view.members[1:]), view.leader, 7)

    assert_violation("up, and has seen it leaving", story=equal_views(change=falling))

    def other_cluster(node: str, view: ObservedView, uid: int) -> ObservedView:
        return ObservedView(
            tuple((uid, status) for uid, status in view.members), view.leader, 7 if trio.current_time() < 5 else 8
        )

    run_story(story=equal_views(change=other_cluster))  # another cluster has its own statuses


def test_c2_second_cluster_without_faults_is_a_violation() -> None:
    def story(forming: float) -> Story:
        async def see(bench: Bench) -> None:
            def views() -> dict[str, ObservedView]:
                living = bench.observer.living()
                up = tuple(sorted((life.uid, "up") for life in living))
                later = trio.current_time() > 5
                return {life.node: ObservedView(up, living[0].uid, 8 if later and life.node == B else 7) for life in living}

            bench.observer.add(MembershipInvariant(views, settle=60.0, forming=forming))

        return see

    assert_violation("it is in cluster 8, and another one was founded without faults", story=story(10.0))
    run_story(story=story(4.0))


def test_c5_suspicion_that_is_not_refuted_is_a_violation() -> None:
    def unreachable_node(node: str, view: ObservedView, uid: int) -> ObservedView:
        return ObservedView(
            view.members, view.leader, 7, unreachable=(uid,) if node == B and trio.current_time() > 5 else ()
        )

    assert_violation(
        "node-2, 6.000000 s: it does not refute that it is unreachable", story=equal_views(change=unreachable_node)
    )


def test_c4_member_removed_by_only_one_node_is_a_violation() -> None:
    def removed(node: str, view: ObservedView, uid: int) -> ObservedView:
        has_removed = node == A and trio.current_time() > 5
        return ObservedView(view.members[:-1] if has_removed else view.members, view.leader, 7)

    assert_violation("which node-1 has removed, and they are connected", story=equal_views(change=removed))


@pytest.mark.parametrize(("pause", "after", "bad"), [(5.0, 1.9, True), (5.0, 2.1, False), (1.9, 1.0, False)])
def test_c5_suspicion_directly_after_a_pause_is_a_violation(pause: float, after: float, bad: bool) -> None:
    """Short pauses do not count."""

    async def story(bench: Bench) -> None:
        suspicions = bench.observer.add(Suspicions())
        await trio.sleep_until(10 + pause + after)
        suspicions.suspected(A, B)

    if bad:
        assert_violation("it suspects node-2, and was itself paused until 1.9 s ago", Pause(10, A, pause), story=story)
    else:
        run_story(Pause(10, A, pause), story=story)


def run_cluster(*steps: Any, story: Any, nodes: int = 3, **more: Any) -> None:
    """Run a plan on a simulated cluster, together with a story."""

    def setup(bench: Bench) -> Any:
        program = clustered(bench, **more)

        async def node(env: SimulatedEnv, name: str) -> None:
            if name != C:
                await program(env, name)
                return
            async with trio.open_nursery() as nursery:
                nursery.start_soon(story, bench)
                await program(env, name)
                nursery.cancel_scope.cancel()

        return node

    run_plan(setup, Plan(1, nodes=nodes, steps=steps, length=45.0, calm=30.0))


def down(name: str, at: float) -> Any:
    async def story(bench: Bench) -> None:
        await trio.sleep_until(at)
        life = bench.observer.life_of(C)
        assert life is not None
        system_of(life).down(name)
        await trio.sleep_forever()

    return story


@pytest.mark.long
def test_c5_downing_a_connected_member_is_a_violation() -> None:
    with pytest.raises(
        InvariantError, match=r"C5 no wrong downing: node-., 20.0.* s: it learns that node-1, uid .*, is down"
    ) as found:
        run_cluster(story=down(A, 20.0))
    assert found.value.invariant == "C5 no wrong downing"


@pytest.mark.long
def test_c5_member_that_was_isolated_may_be_downed() -> None:
    run_cluster(Isolate(15.0, A, 5.0), story=down(A, 22.0))


def test_c1_too_many_membership_messages_are_a_violation() -> None:
    async def limit_messages(bench: Bench) -> None:
        bench.observer.add(GossipRate(max_rate=0.1))
        await trio.sleep_forever()

    with pytest.raises(InvariantError, match=r"C1 gossip rate: .* it has sent .* membership messages"):
        run_cluster(story=limit_messages)


@pytest.mark.long
def test_c6_two_surviving_sides_are_a_violation() -> None:
    """Without downing, both sides continue."""

    async def nothing(bench: Bench) -> None:
        await trio.sleep_forever()

    run_cluster(Isolate(15.0, A, 25.0), story=nothing)
    with pytest.raises(InvariantError, match=r"C6 one side: .* and nothing has arrived for 16"):
        run_cluster(Isolate(15.0, A, 25.0), story=nothing, downing=None)


def test_sides_are_separated_in_both_directions() -> None:
    async def scenario(sim: Simulation) -> None:
        network, names = sim.network, (A, B, C)
        assert sides(network, names) == [[A, B, C]]
        end = network.disturb(lambda way: A in way, stall)
        assert sides(network, names) == [[A], [B, C]]
        network.disturb(lambda way: set(way) == {B, C}, stall)
        assert sides(network, names) == [[A], [B], [C]]
        end()
        network.disturb(lambda way: way == (B, A), stall)
        assert sorted(map(sorted, sides(network, names))) == [[A, B, C]]  # one direction joins them

    simulate(scenario, 1)
