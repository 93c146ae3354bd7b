"""`Gossip` state machines: how clusters form, grow, shrink and agree, with a virtual clock and without Trio."""

import math
from typing import Literal

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._cluster.membership import membership_view
from casty_trio._cluster.membership.gossip import (
    Gossip,
    GossipEffect,
    JoinRejected,
    MembershipEnded,
    Sender,
    ViewChanged,
)
from casty_trio._cluster.membership.member_table import MemberRow, MemberTable
from casty_trio._cluster.membership.membership_view import MembershipView
from casty_trio._cluster.membership.messages import (
    FoundingClaim,
    FoundingClaimReply,
    GossipStatus,
    GossipView,
    Join,
    JoinRefused,
    SendToAddress,
    Survey,
    SurveyReply,
)
from casty_trio.settings import ClusterSettings
from tests.cluster.membership.gossip_model import GossipCluster, Node, address

SEED = st.integers(0, 2**32 - 1)
SEED_LISTS = st.sampled_from(["one", "two", "mesh", "half"])


def formed_cluster(seed: int, size: int, **keywords: float) -> GossipCluster:
    """Return a cluster that has formed."""
    cluster = GossipCluster(seed, **keywords)  # type: ignore[arg-type] # delay and loss have two types
    for number in range(1, size + 1):
        cluster.start(number, [1] if number > 1 else [])
    assert cluster.run(30, lambda: cluster.agreed(*range(1, size + 1)))
    return cluster


def test_node_without_seeds_forms_a_cluster_immediately() -> None:
    cluster = GossipCluster(1)
    node = cluster.start(1)
    assert cluster.run(0.0, lambda: cluster.agreed(1))
    assert node.view is not None
    assert node.view.members[0].up_number == 1


@given(
    SEED,
    st.integers(2, 6),
    st.sampled_from(["one", "two", "mesh", "half"]),
    st.sampled_from([0.0, 0.05, 0.37, 3.0]),
    st.data(),
)
def test_c2_nodes_with_the_same_seeds_form_one_cluster(
    seed: int, size: int, kind: str, stagger: float, data: st.DataObject
) -> None:
    cluster = GossipCluster(seed, delay=(0.001, 0.05))
    numbers = range(1, size + 1)
    seeds = {"one": [1], "two": [1, 2], "mesh": [*numbers], "half": [*numbers][: size // 2 + 1]}[kind]
    order = data.draw(st.permutations(list(numbers)))
    clusters: set[int] = set()

    def on_effect(node: Node, _: GossipEffect) -> None:
        if node.view is not None:
            clusters.add(node.view.cluster)

    cluster.on_effect = on_effect
    for position, number in enumerate(order):
        cluster.start_at(position * stagger, number, seeds)
    assert cluster.run(stagger * size + 20, lambda: cluster.agreed(*numbers))
    assert len(clusters) == 1, "no node was ever in another cluster"
    assert len(cluster.leaders()) == 1


@pytest.mark.long
@pytest.mark.parametrize("stagger", [0.05, 1.0])
@pytest.mark.parametrize("kind", [5, 3])
def test_c2_concurrent_claims_delay_formation_only_until_a_grant_expires(kind: int, stagger: float) -> None:
    """Nodes that reply only after a claim has started are asked as well, and may give the missing vote."""
    durations: list[float] = []
    for seed in range(100):
        cluster = GossipCluster(seed)
        for number in (2, 4, 1, 5, 3):
            cluster.start_at(cluster.rng.uniform(0, stagger), number, range(1, kind + 1))
        assert cluster.run(stagger + 3, lambda cluster=cluster: cluster.agreed(1, 2, 3, 4, 5))  # type: ignore[misc] # all of them
        durations.append(cluster.now)
    assert sorted(durations)[90] < stagger + 0.5, "nearly all clusters form without such a delay"


@pytest.mark.parametrize("seed", range(20))
def test_c2_nodes_form_one_cluster_although_messages_are_lost(seed: int) -> None:
    cluster = GossipCluster(seed, delay=(0.001, 0.2), loss=0.3)
    for number in (3, 1, 4, 2, 5):
        cluster.start_at(0.1 * number, number, [1, 2, 3])
    assert cluster.run(120, lambda: cluster.agreed(1, 2, 3, 4, 5))


def test_node_that_reaches_no_majority_of_seeds_forms_no_cluster() -> None:
    """C2"""
    cluster = GossipCluster(1)
    node = cluster.start(1, [1, 2, 3])
    cluster.run(60)
    assert node.view is None


def test_c2_node_that_joins_a_cluster_grants_nobody_the_right_to_found_another_one() -> None:
    seeds = [address(1), address(2), address(3)]
    node = Gossip(Member(3, *address(3), "node-3"), seeds, [], ClusterSettings(), GossipCluster(1).rng, 0.0)
    node.receive(0.0, Sender(1, address(1)), SurveyReply(cluster=5, size=1))
    reply = FoundingClaimReply(1, granted=False)
    assert node.receive(0.1, Sender(2, address(2)), FoundingClaim(1)) == [SendToAddress(address(2), 0, reply)]


def test_c2_founder_that_joins_a_larger_cluster_grants_nobody_the_right_to_found_another_one() -> None:
    node = Gossip(Member(3, *address(3), "node-3"), [], [], ClusterSettings(), GossipCluster(1).rng, 0.0)
    node.tick(0.0)
    assert node.is_only_member
    effects = node.receive(1.0, Sender(1, address(1)), SurveyReply(cluster=5, size=2))
    assert effects == [ViewChanged(None), SendToAddress(address(1), 0, Join(node.me))]
    reply = FoundingClaimReply(1, granted=False)
    assert node.receive(1.1, Sender(2, address(2)), FoundingClaim(1)) == [SendToAddress(address(2), 0, reply)]


def test_previous_members_count_for_a_majority_and_are_not_dialled() -> None:
    """C2, C9: their cluster may still exist, and their addresses may belong to strangers."""
    cluster = GossipCluster(1)
    nodes = [cluster.start(number, [1, 2], previous_members=[8, 9]) for number in (1, 2)]
    cluster.run(60)
    assert [node.view for node in nodes] == [None, None]
    assert nodes[0].gossip.addresses == (address(2),)


def test_unreachable_majority_of_the_lowest_address_does_not_delay_others() -> None:
    cluster = GossipCluster(2)
    cluster.cut([1], [3, 4, 5])
    for number in range(1, 6):
        cluster.start(number, [1, 2, 3, 4, 5])
    assert cluster.run(20, lambda: cluster.agreed(1, 2, 3, 4, 5)), "node 1 joins through the node that it reaches"


def test_c1_idle_cluster_keeps_its_version() -> None:
    cluster = formed_cluster(1, 5)
    cluster.run(10)
    versions = [node.gossip.version for node in cluster.nodes.values()]
    cluster.run(600)
    assert [node.gossip.version for node in cluster.nodes.values()] == versions


def test_up_numbers_are_unique_and_follow_the_order_of_joining() -> None:
    cluster = formed_cluster(3, 5)
    view = cluster.nodes[address(1)].view
    assert view is not None
    assert sorted(member.up_number for member in view.members) == [1, 2, 3, 4, 5]
    assert min(view.members, key=lambda member: member.age).address == address(1)


def test_c8_leaving_node_is_leaving_then_exiting_and_never_down() -> None:
    cluster = formed_cluster(4, 4)
    statuses: list[MemberStatus] = []
    leaving_node = cluster.nodes[address(2)]

    def on_effect(node: Node, _: GossipEffect) -> None:
        member = node.view.member(leaving_node.uid) if node.view is not None and node.address == address(4) else None
        if member is not None and member.status > max(statuses, default=MemberStatus.UP):
            statuses.append(member.status)

    cluster.on_effect = on_effect
    cluster.apply(2, lambda gossip, now: gossip.leave(now))
    assert cluster.run(5, lambda: leaving_node.ended is not None)
    assert leaving_node.ended is not None
    assert leaving_node.ended.left
    cluster.crash(2)
    assert cluster.run(5, lambda: cluster.agreed(1, 3, 4))
    assert statuses == [MemberStatus.LEAVING, MemberStatus.EXITING]


def test_last_node_leaves_immediately() -> None:
    cluster = formed_cluster(5, 1)
    cluster.apply(1, lambda gossip, now: gossip.leave(now))
    ended = cluster.nodes[address(1)].ended
    assert ended is not None
    assert ended.left


def test_all_nodes_can_leave_together() -> None:
    cluster = formed_cluster(6, 3)
    nodes = list(cluster.nodes.values())
    for number in (1, 2, 3):
        cluster.apply(number, lambda gossip, now: gossip.leave(now))
    assert cluster.run(5, lambda: all(node.ended is not None for node in nodes))
    assert all(node.ended is not None and node.ended.left for node in nodes)


def test_node_that_has_not_joined_leaves_immediately() -> None:
    cluster = GossipCluster(7)
    cluster.start(2, [1])
    cluster.apply(2, lambda gossip, now: gossip.leave(now))
    assert cluster.nodes[address(2)].ended == MembershipEnded(True, "it had not joined")


def test_suspected_node_refutes_a_wrong_suspicion() -> None:
    """C5"""
    cluster = formed_cluster(8, 3)
    suspected_uid = cluster.nodes[address(3)].uid
    cluster.apply(2, lambda gossip, now: gossip.suspect(now, suspected_uid))
    assert not cluster.agreed(1, 2, 3)
    assert cluster.run(5, lambda: cluster.agreed(1, 2, 3))
    view = cluster.nodes[address(1)].view
    assert view is not None
    member = view.member(suspected_uid)
    assert member is not None
    assert member.counter == 1


def test_joining_node_waits_while_a_member_is_unreachable() -> None:
    """A downed member no longer counts as unreachable, and is removed after the margin."""
    cluster = formed_cluster(9, 3)
    crashed_uid = cluster.nodes[address(3)].uid
    cluster.crash(3)
    cluster.apply(1, lambda gossip, now: gossip.suspect(now, crashed_uid))
    cluster.start(4, [1])
    cluster.run(6)
    assert cluster.nodes[address(4)].status() == MemberStatus.JOINING
    assert cluster.run(3, lambda: cluster.nodes[address(4)].status() == MemberStatus.WEAKLY_UP)
    cluster.apply(1, lambda gossip, now: gossip.down(now, [crashed_uid], "it is silent"))
    cluster.run(2.5)
    view = cluster.nodes[address(2)].view
    assert view is not None
    member = view.member(crashed_uid)
    assert member is not None
    assert member.status == MemberStatus.DOWN
    assert cluster.nodes[address(4)].status() == MemberStatus.UP
    assert cluster.run(3, lambda: cluster.agreed(1, 2, 4))


def test_c4_removed_node_ends_when_it_is_connected_again() -> None:
    cluster = formed_cluster(10, 3)
    removed_node = cluster.nodes[address(3)]
    cluster.cut([3], [1, 2])
    cluster.apply(1, lambda gossip, now: gossip.suspect(now, removed_node.uid))
    cluster.apply(1, lambda gossip, now: gossip.down(now, [removed_node.uid], "it is silent"))
    assert cluster.run(10, lambda: cluster.agreed(1, 2))
    cluster.heal()
    assert cluster.run(5, lambda: removed_node.ended is not None)
    assert removed_node.ended is not None
    assert not removed_node.ended.left


@pytest.mark.parametrize("seed", range(5))
def test_c4_restarted_node_replaces_its_previous_member(seed: int) -> None:
    cluster = formed_cluster(20 + seed, 3)
    old_uid = cluster.nodes[address(2)].uid
    cluster.crash(2)
    cluster.start(2, [1])
    assert cluster.run(5, lambda: cluster.agreed(1, 2, 3)), "its process has ended, so it is replaced immediately"
    view = cluster.nodes[address(1)].view
    assert view is not None
    assert view.was_removed(old_uid)
    assert cluster.nodes[address(2)].uid != old_uid


def test_restarted_first_node_returns_to_its_cluster() -> None:
    """C2: without seeds, it forms a cluster of its own. Still alone when it meets the other cluster, it joins that one."""
    cluster = formed_cluster(30, 3)
    old_uid = cluster.nodes[address(1)].uid
    cluster.crash(1)
    cluster.start(1, [])
    cluster.apply(2, lambda gossip, now: gossip.suspect(now, old_uid))
    assert cluster.run(20, lambda: cluster.agreed(1, 2, 3))


def test_single_node_that_hosts_shards_ends_instead_of_joining_directly() -> None:
    """S1: the other cluster may host the same entities, so the node ends, and joins as a new member."""
    cluster = formed_cluster(30, 3)
    old_uid = cluster.nodes[address(1)].uid
    cluster.crash(1)
    cluster.start(1, [])
    founder = cluster.nodes[address(1)]
    founder.gossip.hosting = True
    cluster.apply(2, lambda gossip, now: gossip.suspect(now, old_uid))
    assert cluster.run(20, lambda: founder.ended is not None)
    assert founder.ended is not None
    assert founder.ended.moves


@pytest.mark.parametrize("seed", range(5))
def test_two_clusters_that_meet_become_one(seed: int) -> None:
    cluster = GossipCluster(seed)
    for number, seeds in ((1, []), (2, [1]), (3, [1]), (4, []), (5, [4])):
        cluster.start(number, seeds)
    assert cluster.run(20, lambda: cluster.agreed(1, 2, 3) and cluster.agreed(4, 5))
    smaller_cluster = [cluster.nodes[address(number)] for number in (4, 5)]
    cluster.apply(1, lambda gossip, now: gossip.set_seeds(now, [address(4)]))
    assert cluster.run(20, lambda: all(node.ended is not None for node in smaller_cluster))
    for node in smaller_cluster:
        assert node.ended is not None
        assert not node.ended.left
        cluster.crash(node.address[1] - 1_000)
        cluster.start(node.address[1] - 1_000, [1])
    assert cluster.run(20, lambda: cluster.agreed(1, 2, 3, 4, 5))


def test_node_id_of_another_address_is_refused() -> None:
    cluster = formed_cluster(40, 2)
    cluster.start(3, [1], node_id="node-2")
    cluster.run(5)
    assert cluster.nodes[address(3)].view is None
    cluster.apply(2, lambda gossip, now: gossip.leave(now))
    assert cluster.run(20, lambda: cluster.nodes[address(3)].status() == MemberStatus.UP)


@pytest.mark.long
def test_fifty_nodes_agree() -> None:
    cluster = GossipCluster(50, delay=(0.001, 0.01))
    for number in range(1, 51):
        cluster.start(number, [1, 2, 3], settings=ClusterSettings())
    assert cluster.run(60, lambda: cluster.agreed(*range(1, 51)))


def record_sent(cluster: GossipCluster, kind: type) -> list[float]:
    """Return a list to which the time of each message of a type is added from now on."""
    times: list[float] = []

    def on_effect(_: Node, effect: GossipEffect) -> None:
        if isinstance(effect, SendToAddress) and isinstance(effect.message, kind):
            times.append(cluster.now)

    cluster.on_effect = on_effect
    return times


def test_gossip_is_more_frequent_after_a_change() -> None:
    """L14: ``gossip_interval_changing`` applies for some seconds, then ``gossip_interval``."""
    cluster = GossipCluster(60)
    settings = ClusterSettings(gossip_interval=2.0, gossip_interval_changing=0.5)
    cluster.start(1, settings=settings)
    cluster.start(2, [1], settings=settings)
    assert cluster.run(10, lambda: cluster.agreed(1, 2))
    cluster.run(20)
    sent = record_sent(cluster, GossipStatus)
    cluster.run(20)
    assert len(sent) in range(18, 23), "two nodes send every two seconds"
    sent.clear()
    uid = cluster.nodes[address(2)].uid
    cluster.apply(1, lambda gossip, now: gossip.suspect(now, uid))
    cluster.run(3)
    assert len(sent) > 8, "both send every half second"


def test_leader_waits_three_seconds_for_a_leaving_node() -> None:
    """L14: if the leaving node does not reply, it is then removed."""
    cluster = GossipCluster(61)
    for number in (1, 2, 3):
        cluster.start(number, [1] if number > 1 else [])
    assert cluster.run(10, lambda: cluster.agreed(1, 2, 3))
    cluster.apply(3, lambda gossip, now: gossip.leave(now))
    exiting = cluster.nodes[address(3)]
    assert cluster.run(5, lambda: _status(cluster, 1, exiting.uid) == MemberStatus.EXITING)
    cluster.crash(3)
    cluster.run(2)
    assert _status(cluster, 1, exiting.uid) == MemberStatus.EXITING
    assert cluster.run(3, lambda: cluster.agreed(1, 2))


Seconds = float | Literal["auto"]
MARGINS: list[tuple[Seconds, Seconds, float]] = [
    ("auto", 2.0, 2.0),
    (6.0, 2.0, 6.0),
    (0.0, "auto", 0.0),
    ("auto", "auto", 3.0),
]


@pytest.mark.parametrize(("margin", "stable", "seconds"), MARGINS)
def test_downed_member_is_removed_after_removal_margin(margin: Seconds, stable: Seconds, seconds: float) -> None:
    """L14: the margin is as long as ``stable_after`` by default."""
    cluster = GossipCluster(62)
    for number in (1, 2, 3):
        settings = ClusterSettings(removal_margin=margin, stable_after=stable)
        cluster.start(number, [1] if number > 1 else [], settings=settings)
    assert cluster.run(10, lambda: cluster.agreed(1, 2, 3))
    crashed_uid = cluster.nodes[address(3)].uid
    cluster.crash(3)
    start = cluster.now
    cluster.apply(1, lambda gossip, now: gossip.down(now, [crashed_uid], "it is silent"))
    assert cluster.run(10, lambda: cluster.agreed(1, 2))
    assert seconds <= cluster.now - start < seconds + 1.5


def test_seeds_outside_the_cluster_are_contacted_at_the_interval() -> None:
    """L14: `contact_interval`"""
    cluster = GossipCluster(63)
    cluster.start(1, settings=ClusterSettings(contact_interval=5.0))
    assert cluster.run(0.0, lambda: cluster.agreed(1))
    cluster.apply(1, lambda gossip, now: gossip.set_seeds(now, [address(9)]))
    sent = record_sent(cluster, Survey)
    cluster.run(60)
    assert len(sent) == 12


def test_node_stays_joining_for_some_seconds_before_it_is_weakly_up() -> None:
    cluster = GossipCluster(64)
    for number in (1, 2):
        cluster.start(number, [1] if number > 1 else [])
    assert cluster.run(10, lambda: cluster.agreed(1, 2))
    crashed_uid = cluster.nodes[address(2)].uid
    cluster.crash(2)
    cluster.apply(1, lambda gossip, now: gossip.suspect(now, crashed_uid))
    cluster.start(3, [1])
    cluster.run(6)
    assert cluster.nodes[address(3)].status() == MemberStatus.JOINING
    assert cluster.run(4, lambda: cluster.nodes[address(3)].status() == MemberStatus.WEAKLY_UP)


def _status(cluster: GossipCluster, number: int, uid: int) -> MemberStatus | None:
    view = cluster.nodes[address(number)].view
    member = view.member(uid) if view is not None else None
    return member.status if member is not None else None


# --- Inputs at the wrong time, or from the wrong sender ------------------------------------------------------------------

STRANGER = Sender(77, ("10.0.0.9", 9))


def test_inputs_before_joining_and_after_the_end_are_ignored() -> None:
    cluster = GossipCluster(70)
    gossip = cluster.start(1, [2, 3]).gossip
    ended = formed_cluster(71, 1).nodes[address(1)].gossip
    ended.leave(100.0)
    for each in (gossip, ended):
        assert each.suspect(200.0, 5) == each.trust(200.0, 5) == each.down(200.0, [5], "why") == []
    assert ended.leave(201.0) == ended.leave(201.0, wait=False) == ended.tick(201.0) == []
    assert ended.receive(201.0, STRANGER, Survey(0, 0)) == []
    assert ended.next_wakeup == math.inf


def test_only_other_members_that_are_not_down_can_be_suspected() -> None:
    cluster = formed_cluster(72, 2)
    gossip, other = cluster.nodes[address(1)].gossip, cluster.nodes[address(2)]
    assert gossip.suspect(cluster.now, gossip.me.uid) == gossip.suspect(cluster.now, 12345) == []
    assert gossip.trust(cluster.now, other.uid) == []
    gossip.down(cluster.now, [other.uid], "it is silent")
    assert gossip.suspect(cluster.now, other.uid) == []


def test_leaving_without_waiting_announces_the_exit_and_ends_immediately() -> None:
    cluster = formed_cluster(73, 2)
    gossip = cluster.nodes[address(2)].gossip
    messages = [effect.message for effect in gossip.leave(cluster.now, wait=False) if isinstance(effect, SendToAddress)]
    assert gossip.ended
    [gossip_view] = messages
    assert isinstance(gossip_view, GossipView)
    assert [member.status for member in gossip_view.view.members if member.uid == gossip.me.uid] == [MemberStatus.EXITING]
    assert GossipCluster(74).start(2, [1]).gossip.leave(0.0, wait=False) == [MembershipEnded(True, "it had not joined")]


def test_unknown_member_of_the_same_cluster_gets_the_status() -> None:
    """It may have removed this node."""
    cluster = formed_cluster(75, 2)
    gossip = cluster.nodes[address(1)].gossip
    assert gossip.view is not None
    survey = SurveyReply(gossip.view.cluster, 2)
    known = Sender(cluster.nodes[address(2)].uid, address(2))
    assert gossip.receive(cluster.now, known, survey) == []
    [first_message] = gossip.receive(cluster.now, Sender(88, address(2)), survey)
    assert isinstance(first_message, SendToAddress)
    assert isinstance(first_message.message, GossipStatus)


def test_full_cluster_refuses_another_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership_view, "MAX_MEMBERS", 2)
    cluster = formed_cluster(77, 2)
    cluster.start(3, [1])
    reasons: list[str] = []

    def on_effect(_: Node, effect: GossipEffect) -> None:
        if isinstance(effect, JoinRejected):
            reasons.append(effect.reason)

    cluster.on_effect = on_effect
    cluster.run(10)
    assert cluster.nodes[address(3)].view is None
    assert reasons
    assert "takes no more" in reasons[0]


def test_join_request_for_another_node_is_refused() -> None:
    gossip = formed_cluster(79, 1).nodes[address(1)].gossip
    [reply] = gossip.receive(50.0, STRANGER, Join(Member(5, *address(5), "node-5")))
    assert isinstance(reply, SendToAddress)
    assert isinstance(reply.message, JoinRefused)


def test_gossip_of_another_cluster_gets_a_survey_in_reply() -> None:
    gossip = formed_cluster(80, 1).nodes[address(1)].gossip
    assert gossip.view is not None
    for message in (GossipStatus(3, 1), GossipView(MembershipView(3))):
        [reply] = gossip.receive(50.0, STRANGER, message)
        assert isinstance(reply, SendToAddress)
        assert reply.message == Survey(gossip.view.cluster, 1)


def test_node_without_a_cluster_ignores_gossip_and_join_requests() -> None:
    gossip = GossipCluster(81).start(1, [2, 3]).gossip
    member = Member(5, *address(5), "node-5")
    for message in (
        GossipStatus(3, 1),
        GossipView(MembershipView(3)),
        Join(member),
    ):
        assert gossip.receive(1.0, STRANGER, message) == []


def test_member_ignores_late_replies_to_its_claim() -> None:
    gossip = formed_cluster(82, 1).nodes[address(1)].gossip
    assert gossip.view is not None
    assert gossip.receive(50.0, STRANGER, FoundingClaimReply(1, granted=True)) == []
    assert gossip.receive(50.0, STRANGER, JoinRefused("no")) == []
    [reply] = gossip.receive(50.0, STRANGER, FoundingClaim(1))
    assert isinstance(reply, SendToAddress)
    assert reply.message == SurveyReply(gossip.view.cluster, 1)


def test_join_request_of_a_removed_member_ends_its_membership() -> None:
    cluster = formed_cluster(83, 2)
    gossip, removed_node = cluster.nodes[address(1)].gossip, cluster.nodes[address(2)]
    gossip.down(cluster.now, [removed_node.uid], "it is silent")
    assert gossip.view is not None
    gossip.view = gossip.view.without([removed_node.uid])
    waiting = Gossip(removed_node.gossip.me, [address(1)], [], ClusterSettings(), cluster.rng, cluster.now)
    [reply] = gossip.receive(cluster.now, Sender(removed_node.uid, removed_node.address), Join(waiting.me))
    assert isinstance(reply, SendToAddress)
    [end] = waiting.receive(cluster.now, Sender(gossip.me.uid, gossip.me.address), reply.message)
    assert isinstance(end, MembershipEnded)
    assert not end.left


@pytest.mark.parametrize("own_side_is_larger", [True, False])
def test_c6_smaller_of_two_sides_that_removed_each_other_ends(own_side_is_larger: bool) -> None:
    """With a majority strategy this cannot happen, but with a custom strategy or manual downing."""
    cluster = formed_cluster(84, 3)
    one, two, three = (cluster.nodes[address(number)] for number in (1, 2, 3))
    gossip = one.gossip
    assert gossip.view is not None
    view = gossip.view
    own_view = view.without([two.uid] if own_side_is_larger else [two.uid, three.uid])
    other_view = view.without([one.uid, three.uid] if own_side_is_larger else [one.uid])
    gossip.view = own_view
    effects = gossip.receive(cluster.now, Sender(two.uid, two.address), GossipView(other_view))
    assert any(isinstance(effect, MembershipEnded) for effect in effects) is not own_side_is_larger
    assert any(isinstance(effect, SendToAddress) for effect in effects) is own_side_is_larger


@pytest.mark.parametrize("was_late", [True, False])
def test_c9_outdated_view_never_outweighs_the_members_that_have_replaced_it(was_late: bool) -> None:
    """All members in it were removed, so its size does not count."""
    cluster = formed_cluster(88, 3)
    outdated = cluster.nodes[address(1)].gossip
    assert outdated.view is not None
    outdated.outdated = was_late
    old_view, new = outdated.view, Member(9, *address(9), "node-9", status=MemberStatus.UP, up_number=4)
    new_view = old_view.with_member(new).without(member.uid for member in old_view.members)
    current = cluster.start(9, uid=9).gossip
    current.view = new_view
    current.receive(cluster.now, Sender(outdated.me.uid, address(1)), GossipView(old_view))
    outdated.receive(cluster.now, Sender(9, address(9)), GossipView(new_view))
    assert current.ended is None
    assert outdated.ended is not None
    assert outdated.ended.moves is not was_late


def test_c6_member_that_is_declared_down_is_told_immediately() -> None:
    """It may still reach others, and gets no gossip any more. So it would not notice before others take over its shards."""
    cluster = formed_cluster(86, 3)
    one, two = cluster.nodes[address(1)], cluster.nodes[address(2)]
    effects = one.gossip.down(cluster.now, [two.uid], "a test")
    [view] = [each.message for each in effects if isinstance(each, SendToAddress) and each.uid == two.uid]
    assert any(
        isinstance(each, MembershipEnded) for each in two.gossip.receive(cluster.now, Sender(one.uid, one.address), view)
    )


def test_leaving_node_of_a_cluster_that_yields_has_left() -> None:
    """The node must not raise an error or join again, because it has asked to leave."""
    gossip = formed_cluster(85, 3).nodes[address(3)].gossip
    assert gossip.view is not None
    gossip.leave(50.0)
    view = replace(gossip.view, yields_to=77)
    effects = gossip.receive(50.0, Sender(1, address(1)), GossipView(view))
    assert [effect.left for effect in effects if isinstance(effect, MembershipEnded)] == [True]


def test_c2_node_forms_no_cluster_before_its_seeds_are_known() -> None:
    me = Member(1, *address(1), "node-1")
    gossip = Gossip(me, None, [], ClusterSettings(), GossipCluster(86).rng, 0.0)
    assert gossip.tick(0.0) == gossip.tick(100.0) == []
    gossip.set_seeds(100.0, [address(1)])
    gossip.tick(101.0)
    assert gossip.view is not None
    assert gossip.view.members[0].status == MemberStatus.UP


def test_node_that_has_left_is_no_longer_contacted() -> None:
    cluster = formed_cluster(85, 3)
    cluster.apply(3, lambda gossip, now: gossip.leave(now))
    assert cluster.run(5, lambda: cluster.nodes[address(3)].ended is not None)
    cluster.crash(3)
    assert cluster.run(10, lambda: cluster.agreed(1, 2))
    assert cluster.nodes[address(1)].gossip.addresses == (address(2),)


@pytest.mark.parametrize("first_look_up", [0.0, 10.0])
def test_c2_quorum_waits_for_nodes_that_the_first_look_up_has_missed(first_look_up: float) -> None:
    """The others may be in a cluster. They contact this node within the wait."""
    me = Member(1, *address(1), "node-1")
    node = Gossip(me, None, [], ClusterSettings(), GossipCluster(87).rng, 0.0, required=3)
    node.set_seeds(first_look_up, [address(1), address(2), address(3)])

    def claims_at(now: float) -> bool:
        """Whether the node claims the right to found a cluster when the others have replied."""
        reply = SurveyReply(0, 0, able=False, counts=True)
        sent = [effect for each in (2, 3) for effect in node.receive(now, Sender(each, address(each)), reply)]
        return any(isinstance(effect, SendToAddress) and isinstance(effect.message, FoundingClaim) for effect in sent)

    assert [claims_at(first_look_up + seconds) for seconds in (0.1, 2.9, 3.0)] == [False, False, True]


def test_joins_that_wait_for_the_table_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership_view, "MAX_MEMBERS", 2)
    node = Gossip(Member(1, *address(1), "node-1"), [], [], ClusterSettings(), GossipCluster(1).rng, 0.0, has_store=True)
    table = MemberTable(1, 5, rows=(MemberRow(1, *address(1), "node-1", joined=1),))
    node.set_table(0.0, table, 0.0, ())
    for uid in (2, 3, 4):
        assert node.receive(1.0, Sender(uid, address(uid)), Join(Member(uid, *address(uid), f"node-{uid}"))) == []
    replies = [effect for effect in node.set_table(2.0, table, 2.0, (1,)) if isinstance(effect, SendToAddress)]
    assert [reply.address for reply in replies if isinstance(reply.message, JoinRefused)] == [address(2), address(3)]


def test_join_that_arrives_during_a_read_of_the_table_is_decided_by_the_next_read() -> None:
    node = Gossip(Member(1, *address(1), "node-1"), [], [], ClusterSettings(), GossipCluster(1).rng, 0.0, has_store=True)
    founder, joining = MemberRow(1, *address(1), "node-1", joined=1), MemberRow(2, *address(2), "node-2")
    table = MemberTable(1, 5, rows=(founder,))
    node.set_table(0.0, table, started=0.0, known=())
    node.receive(1.5, Sender(2, address(2)), Join(Member(2, *address(2), "node-2")))
    assert node.set_table(2.0, table, started=1.0, known=(1,)) == []
    node.set_table(3.0, MemberTable(2, 5, rows=(founder, joining)), started=2.0, known=(1,))
    assert node.view is not None
    assert node.view.member(2) is not None


def test_node_ends_when_a_larger_side_that_it_has_downed_has_downed_it_too() -> None:
    """Both sides count node 3 as their member."""
    members = tuple(Member(uid, *address(uid), f"node-{uid}", (), MemberStatus.UP, uid) for uid in (1, 2, 3, 4))
    whole = MembershipView(5, members)
    node = Gossip(Member(1, *address(1), "node-1"), [address(3)], [], ClusterSettings(), GossipCluster(1).rng, 0.0)
    ours = whole.with_status(2, MemberStatus.DOWN).with_status(4, MemberStatus.DOWN)
    node.receive(0.0, Sender(3, address(3)), GossipView(ours))
    effects = node.receive(1.0, Sender(2, address(2)), GossipView(whole.with_status(1, MemberStatus.DOWN)))
    [ended] = [effect for effect in effects if isinstance(effect, MembershipEnded)]
    assert not ended.left
    assert "the larger part of the cluster continues without it" in ended.why
