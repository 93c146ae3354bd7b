"""Membership checks: a node that was paused or cut off suspends its actors until enough members confirm its membership."""

import math

import pytest
import trio

from casty_trio import Settings
from casty_trio._cluster.membership.membership_check import MembershipCheck
from casty_trio._cluster.membership.split_brain_strategies import Decision, DowningStrategy, Situation
from casty_trio.errors import NodeDownedError
from casty_trio.settings import ClusterSettings, DetectorSettings, LinkSettings
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.membership.simulated_clusters import Cluster, cluster
from tests.helpers.internals import is_downed, member_of, runtime_of


class ManualDowning(DowningStrategy):
    """A strategy that downs no node."""

    def decide(self, situation: Situation) -> Decision:
        return Decision((), "an operator has to decide")


NO_REPLY = -math.inf


def check_of(*down: int) -> MembershipCheck:
    """Return a check that starts at 10.0, accepts replies to pings of the last four seconds, and may down these nodes."""
    check = MembershipCheck(10.0, 3.0, 4.0)
    check.pending = Decision(down, "they are silent") if down else None
    return check


async def assert_suspended_until_end(nodes: Cluster, name: str) -> None:
    """A removed node handles no more messages, although no node tells it that it was removed."""
    with trio.fail_after(30):
        while name not in nodes.errors:
            system = nodes.systems.get(name)
            assert system is None or is_downed(system) or member_of(system).is_unconfirmed()
            await trio.sleep(0.05)


def test_majority_has_to_reply_to_pings_sent_after_the_start() -> None:
    """C6, S1: this node is one of five that are up, so two others have to reply."""
    check = check_of()
    assert not check.confirmed(10.2, {2: 9.9, 3: 9.9, 4: 10.1, 5: NO_REPLY}), "some pings were sent before"
    assert check.confirmed(10.2, {2: 9.9, 3: 10.1, 4: 10.1, 5: NO_REPLY})


def test_reply_to_an_old_ping_confirms_nothing() -> None:
    """C6: it was delayed, and its sender may have removed this node since."""
    check = check_of()
    assert check.confirmed(14.0, {2: 10.0, 3: NO_REPLY})
    assert not check.confirmed(14.1, {2: 10.0, 3: NO_REPLY})


def test_check_ends_after_a_limited_time() -> None:
    """C6: by then, the cluster would have decided about all unreachable members."""
    assert check_of().until == 24.0


def test_replies_of_nodes_to_be_downed_do_not_count() -> None:
    """S1: they count for the size of the majority, because they may be on the other side of a partition."""
    check = check_of(6, 7, 9)
    assert not check.confirmed(10.0, {2: 10.0, 3: 10.0, 4: NO_REPLY, 5: NO_REPLY, 6: 10.0, 7: 10.0})
    assert check.confirmed(10.0, {2: 10.0, 3: 10.0, 4: 10.0, 5: NO_REPLY, 6: NO_REPLY, 7: NO_REPLY})


def test_majority_of_the_rest_is_enough_if_most_nodes_are_to_be_downed() -> None:
    """C6: for example with `KeepOldest`, or with one of two nodes."""
    check = check_of(3, 4, 5)
    assert not check.confirmed(10.0, {2: NO_REPLY, 3: NO_REPLY, 4: NO_REPLY, 5: NO_REPLY})
    assert check.confirmed(10.0, {2: 10.0, 3: NO_REPLY, 4: NO_REPLY, 5: NO_REPLY})
    assert check_of(2).confirmed(10.0, {2: NO_REPLY})


def test_isolated_node_is_suspended_before_the_others_can_remove_it() -> None:
    """C6, S1: whatever its health score is. Nodes that are connected to the majority continue after a moment."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2", "n3")
            nodes.split(["n1"], ["n2", "n3"])
            cut = trio.current_time()
            with trio.fail_after(8):
                while not member_of(nodes.systems["n1"]).is_unconfirmed():  # noqa: ASYNC110 - there is no event for this
                    await trio.sleep(0.05)
            assert trio.current_time() > cut + 4.0
            await trio.sleep(0.5)
            assert member_of(nodes.systems["n1"]).is_unconfirmed()
            assert len(nodes.systems["n2"].members) == 3
            assert not member_of(nodes.systems["n2"]).is_unconfirmed()
            assert not member_of(nodes.systems["n3"]).is_unconfirmed()
            await nodes.wait_ended("n1")

    simulate(scenario, 1)


@pytest.mark.parametrize("again", [3.0, 5.0, 7.0])
def test_second_pause_restarts_the_check(again: float) -> None:
    """C6, S1: the node was removed, and is cut off. The time of its pause does not show that other nodes are silent."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2", "n3")
            nodes.split(["n1"], ["n2", "n3"])
            host, paused = sim.host("n1"), 15.0
            for awake in (again, 0.0):
                host.pause()
                await trio.sleep(paused)
                host.resume()
                await trio.sleep(awake)
                paused = 11.8 - again  # the first check would end a moment later
            await assert_suspended_until_end(nodes, "n1")

    simulate(scenario, 1)


def test_check_does_not_count_new_members_that_have_not_replied() -> None:
    """C6, S1: n3 joins during the check of n1. When n1 is then cut off, it must not count on n3, which is with n2."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2")
            nodes.split(["n1"], ["n2"])
            sim.host("n1").pause()
            await trio.sleep(2)
            sim.host("n1").resume()
            nodes.start("n3")
            await trio.sleep(2)
            assert nodes.agreed("n1", "n2", "n3")
            nodes.split(["n2"], ["n3"])
            await trio.sleep(5)
            nodes.split(["n1"], ["n3"])
            nodes.heal(["n2"], ["n3"])
            n1 = nodes.systems["n1"]
            with trio.fail_after(30):
                while "n1" not in nodes.errors:
                    is_suspended = is_downed(n1) or member_of(n1).is_unconfirmed()
                    assert is_suspended or any(each.node_id == "n1" for each in nodes.systems["n3"].members)
                    await trio.sleep(0.05)
            await nodes.wait_formed("n2", "n3")

    simulate(scenario, 1)


@pytest.mark.parametrize("detector", [DetectorSettings(), DetectorSettings(pause=10.0)])
@pytest.mark.parametrize("stable_after", [0.2, 3.0])
def test_check_lasts_until_unreachable_members_can_be_downed(stable_after: float, detector: DetectorSettings) -> None:
    """C6, S1: with short and long `stable_after`, and with a slow failure detector."""
    settings = Settings(cluster=ClusterSettings(stable_after=stable_after), detector=detector)

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3", settings=settings) as nodes:
            await nodes.form("n1", "n2", "n3")
            nodes.split(["n1"], ["n2", "n3"])
            sim.host("n1").pause()
            await trio.sleep(40)
            sim.host("n1").resume()
            await assert_suspended_until_end(nodes, "n1")

    simulate(scenario, 1)


def test_node_resumes_when_the_majority_replies_again() -> None:
    """S3: without waiting for the end of the check."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2", "n3")
            nodes.split(["n1"], ["n2", "n3"])
            await trio.sleep(6.5)
            assert member_of(nodes.systems["n1"]).is_unconfirmed()
            nodes.heal(["n1"], ["n2", "n3"])
            await trio.sleep(1.5)
            assert not member_of(nodes.systems["n1"]).is_unconfirmed()
            await nodes.wait_formed("n1", "n2", "n3")

    simulate(scenario, 1)


def test_node_reached_through_another_one_is_not_suspended_for_ever() -> None:
    """S3: two nodes do not reach each other, but a third one reaches both, so none is suspected. Then C13 applies."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2", "n3", "n4")
            nodes.split(["n1"], ["n2", "n3"])
            unconfirmed_seconds = 0
            with trio.fail_after(60):
                while "n1" in nodes.systems:
                    unconfirmed_seconds += member_of(nodes.systems["n1"]).is_unconfirmed()
                    await trio.sleep(1)
            assert unconfirmed_seconds < 20
            await nodes.wait_formed("n2", "n3", "n4")

    simulate(scenario, 1)


def test_node_resumes_as_soon_as_the_other_of_two_has_restarted() -> None:
    """S3: one of two nodes was killed, and is back before a decision."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2") as nodes:
            await nodes.form("n1", "n2")
            nodes.sim.host("n2").crash()
            await trio.sleep(5.5)
            assert member_of(nodes.systems["n1"]).is_unconfirmed()
            nodes.start("n2")
            await trio.sleep(2)
            assert not member_of(nodes.systems["n1"]).is_unconfirmed()

    simulate(scenario, 1)


@pytest.mark.parametrize("pause", [0.0, 0.1])
def test_impatient_failure_detector_suspends_no_node(pause: float) -> None:
    """S3: replies may take longer than the detector expects."""
    settings = Settings(detector=DetectorSettings(heartbeat=0.2, pause=pause))

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3", settings=settings) as nodes:
            await nodes.form("n1", "n2", "n3")
            sim.network.set_conditions(Conditions(delay=(0.2, 0.2)))
            await trio.sleep(10)
            assert not any(member_of(system).is_unconfirmed() for system in nodes.systems.values())

    simulate(scenario, 1)


def test_node_resumes_if_the_strategy_downs_no_node() -> None:
    """C6: the node is suspended only for a while."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3", downing=ManualDowning()) as nodes:
            await nodes.form("n1", "n2", "n3", "n4")
            nodes.split(["n1", "n2"], ["n3", "n4"])
            await trio.sleep(30)
            assert not any(member_of(system).is_unconfirmed() for system in nodes.systems.values())
            assert all(len(system.members) == 4 for system in nodes.systems.values())

    simulate(scenario, 1)


def test_node_that_may_have_been_removed_admits_no_members() -> None:
    """C6, S1: all nodes that removed n1 were restarted during its pause, so none can tell it. They continue without it."""
    link = LinkSettings(keep_alive=1.0, dead_after=3.0)  # so the message that it was removed finds no connection

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2", "n3", settings=link) as nodes:
            await nodes.form("n1", "n2", "n3")
            sim.host("n1").pause()
            nodes.split(["n1"], ["n2", "n3"])
            await nodes.wait_formed("n2", "n3")
            for name in ("n2", "n3"):
                sim.host(name).terminate()
            await nodes.wait_ended("n2")
            await nodes.wait_ended("n3")
            await nodes.form("n2", "n3")
            uids = {name: runtime_of(nodes.systems[name]).uid for name in ("n2", "n3")}
            nodes.heal(["n1"], ["n2", "n3"])
            sim.host("n1").resume()
            await assert_suspended_until_end(nodes, "n1")
            assert isinstance(nodes.errors["n1"], NodeDownedError)
            assert {name: runtime_of(nodes.systems[name]).uid for name in ("n2", "n3")} == uids
            assert nodes.agreed("n2", "n3")

    simulate(scenario, 1)
