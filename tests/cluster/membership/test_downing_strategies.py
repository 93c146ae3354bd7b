"""Downing strategies: the decision in each situation, agreement between sides (C6), and the time of a decision (C5)."""

import math
import random
from collections.abc import Collection, Iterable
from dataclasses import replace
from functools import partial

import pytest
from hypothesis import given, strategies as st

from casty_trio._base.interfaces.lease import Lease
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._cluster.membership.split_brain_strategies import (
    Decision,
    DownAll,
    Downing,
    DowningStrategy,
    KeepLease,
    KeepMajority,
    KeepOldest,
    Situation,
    StaticQuorum,
    stable_after,
)
from casty_trio.errors import SettingsError
from casty_trio.settings import ClusterSettings

JOINING, WEAKLY_UP, UP = MemberStatus.JOINING, MemberStatus.WEAKLY_UP, MemberStatus.UP
LEAVING, EXITING, DOWN = MemberStatus.LEAVING, MemberStatus.EXITING, MemberStatus.DOWN


def member(uid: int, status: MemberStatus = UP, *roles: str, up: int | None = None) -> Member:
    """Create a member. By default, uids, addresses and ages have the same order."""
    number = up if up is not None else uid if status >= UP else 0
    return Member(uid, "10.0.0.1", uid, f"node-{uid}", roles, status, number)


def members(*uids: int, **others: MemberStatus) -> tuple[Member, ...]:
    """Create members that are up, and others with a status, such as ``m4=LEAVING``."""
    return (*map(member, uids), *(member(int(name[1:]), status) for name, status in others.items()))


def split(all_members: Iterable[Member], other_side: Collection[int], self_uid: int | None = None) -> Situation:
    """A complete partition: no member on this side reaches one on the other side."""
    view = tuple(all_members)
    this_side = [each.uid for each in view if each.uid not in other_side and each.status < DOWN]
    pairs = sorted((one, other) for one in this_side for other in other_side)
    return Situation(self_uid or min(this_side, default=0), view, tuple(sorted(other_side)), tuple(pairs))


def observed(all_members: Iterable[Member], *pairs: tuple[int, int]) -> Situation:
    """A situation with any observations, as pairs of observer and subject."""
    return Situation(1, tuple(all_members), tuple(sorted({subject for _, subject in pairs})), tuple(sorted(pairs)))


async def acquire(name: str) -> bool:
    """A lease that must not be requested in this test."""
    raise AssertionError(name)


def lease_name(decision: Decision) -> str | None:
    """The name in which `KeepLease` requests the lease; None if it does not."""
    return decision.ask_lease.args[0] if isinstance(decision.ask_lease, partial) else None


FIVE = members(1, 2, 3, 4, 5)

TABLE: dict[str, tuple[DowningStrategy, Situation, tuple[int, ...]]] = {
    # majority, minority and equal halves
    "majority stays": (KeepMajority(), split(FIVE, {4, 5}), (4, 5)),
    "minority ends": (KeepMajority(), split(FIVE, {1, 2, 3}), (4, 5)),
    "half with the lowest address stays": (KeepMajority(), split(members(1, 2, 3, 4), {3, 4}), (3, 4)),
    "half without the lowest address ends": (KeepMajority(), split(members(1, 2, 3, 4), {1, 2}), (3, 4)),
    "higher of two is unreachable": (KeepMajority(), split(members(1, 2), {2}), (2,)),
    "lower of two is unreachable": (KeepMajority(), split(members(1, 2), {1}), (2,)),
    # joining members on this side do not count, and are downed with it
    "joining members do not make a majority": (
        KeepMajority(),
        split(members(1, 4, 5, m2=JOINING, m3=WEAKLY_UP), {4, 5}),
        (1, 2, 3),
    ),
    "joining members end with their side": (
        KeepMajority(),
        split(members(4, 5, 6, 8, m1=JOINING, m7=JOINING), {7, 8}),
        (7, 8),
    ),
    # joining members on the other side may be up by now, if a member there could admit them
    "joining member on the other side may be up": (KeepMajority(), split(members(2, 3, 4, m1=JOINING), {1, 4}), (2, 3)),
    "weakly up member on the other side may be up": (KeepMajority(), split(members(2, 3, 4, m1=WEAKLY_UP), {1, 4}), (2, 3)),
    "single joining member on the other side is not up": (KeepMajority(), split(members(2, m1=JOINING), {1}), (1,)),
    # leaving members may already be removed in the view of the other side
    "leaving member on this side does not count": (KeepMajority(), split(members(2, 4, m3=LEAVING, m1=UP), {1, 4}), (2, 3)),
    "leaving member on the other side counts": (KeepMajority(), split(members(2, 3, m1=LEAVING, m4=UP), {1, 4}), (2, 3)),
    "exiting member does not count": (KeepMajority(), split(members(2, 3, 4, m1=EXITING), {1, 4}), (4,)),
    "downed member on the other side may not know it": (
        KeepMajority(),
        split(members(1, 2, 3, 4, m5=DOWN), {3, 4, 5}),
        (1, 2),
    ),
    "downed member on this side ends by itself": (KeepMajority(), split(members(1, 2, 3, m4=DOWN), {3}), (3,)),
    "no member that counts is left": (KeepMajority(), split(members(m1=JOINING, m2=LEAVING), {2}), (1,)),
    # roles
    "majority of a role stays": (
        KeepMajority(role="backend"),
        split([member(1), member(2), member(3), member(4, UP, "backend")], {4}),
        (1, 2, 3),
    ),
    "no member has the role": (KeepMajority("backend"), split(FIVE, {5}), (1, 2, 3, 4)),
    # keep the oldest member
    "oldest member on this side": (KeepOldest(), split(FIVE, {3, 4, 5}), (3, 4, 5)),
    "oldest member on the other side": (KeepOldest(), split(FIVE, {1, 2}), (3, 4, 5)),
    "oldest member alone on this side": (KeepOldest(), split(FIVE, {2, 3, 4, 5}), (1,)),
    "oldest member alone on the other side": (KeepOldest(), split(FIVE, {1}), (1,)),
    "oldest member may stay alone on this side": (KeepOldest(down_if_alone=False), split(FIVE, {2, 3, 4, 5}), (2, 3, 4, 5)),
    "oldest member may stay alone on the other side": (KeepOldest(down_if_alone=False), split(FIVE, {1}), (2, 3, 4, 5)),
    "older of two": (KeepOldest(), split(members(1, 2), {2}), (2,)),
    "younger of two": (KeepOldest(), split(members(1, 2), {1}), (2,)),
    "oldest member without the lowest address": (
        KeepOldest(),
        split([member(1, up=3), member(2, up=2), member(3, up=1)], {3}),
        (3,),
    ),
    "oldest member of a role": (
        KeepOldest("backend"),
        split([member(1), member(2, UP, "backend"), member(3, UP, "backend"), member(4)], {1, 4}),
        (1, 4),
    ),
    "no oldest member, because none has the role": (KeepOldest("backend"), split(FIVE, {5}), (1, 2, 3, 4)),
    "oldest member on this side is leaving": (KeepOldest(), split(members(2, 3, 4, m1=LEAVING), {2, 3}), (1, 4)),
    "oldest member on the other side is down": (KeepOldest(), split(members(2, 3, 4, 5, m1=DOWN), {1, 5}), (2, 3, 4)),
    "oldest member with only a leaving one": (KeepOldest(), split(members(1, 3, 4, m2=LEAVING), {3, 4}), (1, 2)),
    # static quorum
    "quorum stays": (StaticQuorum(3), split(FIVE, {4, 5}), (4, 5)),
    "side without a quorum ends": (StaticQuorum(3), split(FIVE, {1, 2, 3}), (4, 5)),
    "both sides without a quorum end": (StaticQuorum(4), split(FIVE, {4, 5}), (1, 2, 3)),
    "both sides may have a quorum, so both end": (StaticQuorum(2), split(FIVE, {4, 5}), (1, 2, 3)),
    "other side cannot have a quorum": (StaticQuorum(2), split(FIVE, {5}), (5,)),
    "quorum of a role": (
        StaticQuorum(1, role="backend"),
        split([member(1), member(2), member(3, UP, "backend")], {1, 2}),
        (1, 2),
    ),
    # down all
    "all members are downed": (DownAll(), split(members(1, 2, 3, m4=JOINING, m5=EXITING, m6=DOWN), {3}), (1, 2, 3, 4)),
    # incomplete partitions: some members reach only a part of the others
    "two members do not reach each other": (KeepMajority(), observed(FIVE, (1, 2), (2, 1)), (1, 2)),
    "two of three members do not reach each other": (KeepMajority(), observed(members(1, 2, 3), (1, 2), (2, 1)), (1, 2)),
    "two of three members do not reach each other, with a quorum": (
        StaticQuorum(2),
        observed(members(1, 2, 3), (1, 2), (2, 1)),
        (1, 2),
    ),
    "two members do not reach each other, and no other is left": (
        KeepOldest(),
        observed(members(1, 2), (1, 2), (2, 1)),
        (1, 2),
    ),
    "three members in a circle": (KeepMajority(), observed(FIVE, (1, 2), (2, 3), (3, 1)), (1, 2, 3)),
    "two members do not reach each other, and one crashed": (
        KeepMajority(),
        observed(FIVE, (1, 2), (2, 1), (3, 5), (4, 5)),
        (1, 2, 5),
    ),
    "one of two members that do not reach each other observes a crash": (
        KeepMajority(),
        observed(FIVE, (1, 2), (2, 1), (1, 5), (3, 5)),
        (1, 2, 5),
    ),
    "two members do not reach each other in a minority": (
        KeepMajority(),
        observed(members(1, 2, 3, 4, 5, 6, 7), (1, 2), (2, 1), *((3, uid) for uid in (4, 5, 6, 7))),
        (1, 2, 3),
    ),
    "partly unreachable member is already down": (
        KeepMajority(),
        observed(members(1, 3, 4, m2=DOWN), (1, 2), (1, 4)),
        (4,),
    ),
    "last observation of an unreachable member is ignored": (
        KeepMajority(),
        observed(FIVE, (5, 1), (1, 5), (2, 5), (3, 5)),
        (5,),
    ),
    "unreachable member without observations": (KeepMajority(), replace(split(FIVE, {4}), observations=()), (4,)),
}


@pytest.mark.parametrize("name", TABLE)
def test_strategy_downs_the_expected_members(name: str) -> None:
    """C6: each row of `TABLE` has a strategy, a situation, and the members to be downed."""
    strategy, situation, down = TABLE[name]
    decision = strategy.decide(situation)
    assert decision.down == down, decision.why
    assert decision.why


def test_node_that_crashes_again_and_again_counts_once() -> None:
    """Otherwise, its previous starts would outvote the others as soon as another node is lost."""
    starts = [Member(uid, "10.0.0.1", 4, "node-4", (), DOWN, uid) for uid in (4, 14, 24)]
    decision = KeepMajority().decide(split((*members(1, 2, 3, 5), *starts), {4, 5, 14, 24}))
    assert decision.down == (5,)


def test_reason_of_a_decision_contains_the_counted_members() -> None:
    reasons = {name: strategy.decide(situation).why for name, (strategy, situation, _) in TABLE.items()}
    assert reasons["majority stays"] == "3 of 5 members reachable, keeping this side"
    assert (
        reasons["half without the lowest address ends"]
        == "2 of 4 members reachable, without the lowest address, stopping this side"
    )
    assert (
        reasons["oldest member alone on this side"]
        == "the oldest member, node-1 at 10.0.0.1:1, is on this side, but alone, stopping this side"
    )
    assert (
        reasons["oldest member alone on the other side"]
        == "the oldest member, node-1 at 10.0.0.1:1, is on the other side, but alone, keeping this side"
    )
    assert reasons["side without a quorum ends"] == "2 of 5 members reachable, the quorum is 3, stopping this side"


@pytest.mark.parametrize(
    ("other_side", "name", "delay"), [({4, 5}, "1", 0.0), ({1, 2}, "3", 0.0), ({1, 2, 3}, "4", 3.0), ({3, 4, 5}, "1", 3.0)]
)
def test_larger_side_requests_the_lease_first(other_side: set[int], name: str, delay: float) -> None:
    """C6: all nodes of a side use the same name. The side that gets the lease stays, and the other one ends."""
    decision = KeepLease(acquire).decide(split(FIVE, other_side))
    this_side = tuple(sorted({1, 2, 3, 4, 5} - other_side))
    assert decision == Decision(tuple(sorted(other_side)), decision.why, delay=delay, otherwise=this_side)
    assert lease_name(decision) == name


def test_half_with_the_lowest_address_requests_the_lease_first() -> None:
    """`KeepMajority` would keep the same half."""
    four, strategy = members(1, 2, 3, 4), KeepLease(acquire, minority_delay=5.0)
    assert [strategy.decide(split(four, other_side)).delay for other_side in ({3, 4}, {1, 2})] == [0.0, 5.0]
    assert KeepLease(acquire, role="backend").decide(split(four, {4})).delay == 3.0


@pytest.mark.parametrize("status", [EXITING, DOWN])
def test_two_sides_never_request_the_lease_in_the_same_name(status: MemberStatus) -> None:
    """C6: nobody monitors a member that is exiting or down, so both sides take it for one of theirs."""
    view = (member(1, status), *members(2, 3, 4, 5))
    names = [lease_name(KeepLease(acquire).decide(split(view, other_side))) for other_side in ({4, 5}, {2, 3})]
    assert names == ["2", "4"]


def test_members_that_reach_only_a_part_request_no_lease() -> None:
    """They are downed in any case. If this applies to all members, none requests the lease."""
    decision = KeepLease(acquire).decide(observed(members(1, 2, 3), (1, 2), (2, 1)))
    assert (decision.down, lease_name(decision), decision.otherwise) == ((1, 2), "3", (1, 2, 3))
    without_request = KeepLease(acquire).decide(observed(members(1, 2), (1, 2), (2, 1)))
    assert (without_request.down, without_request.ask_lease) == ((1, 2), None)


@pytest.mark.parametrize(
    ("make", "name"),
    [
        (lambda: KeepMajority(role=5), "KeepMajority.role"),  # type: ignore[arg-type]
        (lambda: KeepOldest(role=5), "KeepOldest.role"),  # type: ignore[arg-type]
        (lambda: KeepOldest(down_if_alone=1), "KeepOldest.down_if_alone"),  # type: ignore[arg-type]
        (lambda: StaticQuorum(0), "StaticQuorum.size"),
        (lambda: StaticQuorum(1, role=5), "StaticQuorum.role"),  # type: ignore[arg-type]
        (lambda: KeepLease(None), "KeepLease.acquire"),  # type: ignore[arg-type]
        (lambda: KeepLease(acquire, role=5), "KeepLease.role"),  # type: ignore[arg-type]
        (lambda: KeepLease(acquire, minority_delay=math.inf), "KeepLease.minority_delay"),
    ],
)
def test_invalid_arguments_are_refused(make: object, name: str) -> None:
    """L14: the error contains the name of the argument."""
    assert callable(make)
    with pytest.raises(SettingsError, match=name):
        make()


class ShortLease(Lease):
    ttl = 15.0

    async def acquire(self, holder: str) -> bool:
        return True

    async def release(self, holder: str) -> None: ...


def test_lease_that_expires_before_the_other_side_requests_it_is_refused() -> None:
    """C6: otherwise, both sides would get it."""
    assert KeepLease(ShortLease(), minority_delay=2.0)
    with pytest.raises(SettingsError, match=r"KeepLease expires after 15 s.* let it expire after 16 s or later"):
        KeepLease(ShortLease())


# --- Properties ------------------------------------------------------------------------------------

STATUSES = st.sampled_from([UP, UP, UP, UP, JOINING, WEAKLY_UP, LEAVING, EXITING, DOWN])
STRATEGIES: list[DowningStrategy] = [
    KeepMajority(),
    KeepMajority("backend"),
    KeepOldest(),
    KeepOldest("backend"),
    KeepOldest(down_if_alone=False),
    StaticQuorum(1),
    StaticQuorum(2),
    StaticQuorum(4),
]


@st.composite
def clusters(draw: st.DrawFn, least: int = 1) -> tuple[Member, ...]:
    """Any members, with independent orders of addresses, ages and uids. Some may be previous starts of others."""
    count = draw(st.integers(least, 9))
    addresses = draw(st.integers(max(1, count - 3), count))
    uids = draw(st.lists(st.integers(0, 2**63 - 1), min_size=count, max_size=count, unique=True))
    ports, ages = draw(st.permutations(range(count))), draw(st.permutations(range(1, count + 1)))
    found: list[Member] = []
    for uid, port, age in zip(uids, ports, ages, strict=True):
        place = port % addresses
        status = DOWN if any(each.port == place for each in found) else draw(STATUSES)
        roles = ("backend",) if draw(st.booleans()) else ()
        found.append(Member(uid, "10.0.0.1", place, f"node-{place}", roles, status, age if status >= UP else 0))
    return tuple(found)


def later_view(data: st.DataObject, view: tuple[Member, ...], side: Collection[int]) -> tuple[Member, ...]:
    """Return a view after changes that the other sides do not know yet: any that may happen before a partition is detected.

    The leader admits joining members and removes leaving ones, if this side has a leader. Other members start to leave, or
    are down, because this side has just decided about an earlier partition. Members on this side are not downed here, as
    they would be informed immediately.
    """
    draw = data.draw
    number = max((each.up_number for each in view), default=0)
    has_leader = any(each.uid in side and each.status in (UP, LEAVING, EXITING) for each in view)
    found: list[Member] = []
    for each in view:
        now = each
        if has_leader and each.status in (JOINING, WEAKLY_UP) and draw(st.booleans()):
            number += 1
            now = with_status(each, status=UP, up_number=number)
        elif has_leader and each.status is LEAVING and draw(st.booleans()):
            now = with_status(each, status=EXITING)
        elif has_leader and each.status is EXITING and draw(st.booleans()):
            continue
        elif each.status is UP and draw(st.integers(0, 5)) == 0:
            now = with_status(each, status=LEAVING if each.uid in side or draw(st.booleans()) else DOWN)
        found.append(now)
    return tuple(found)


def with_status(each: Member, status: MemberStatus, up_number: int | None = None) -> Member:
    number = each.up_number if up_number is None else up_number
    return Member(each.uid, each.host, each.port, each.node_id, each.roles, status, number)


def survivors(strategy: DowningStrategy, view: tuple[Member, ...], side: Collection[int]) -> set[int]:
    """Return the members of a side that are up after its decision."""
    other_side = {each.uid for each in view} - {*side}
    situation = split(view, other_side)
    up = {each.uid for each in view if each.uid in side and each.status in (UP, LEAVING)}
    return up - {*strategy.decide(situation).down}


@given(st.data())
def test_at_most_one_side_of_a_partition_stays(data: st.DataObject) -> None:
    """C6: with two or three sides, and although one side has made changes that the others do not know."""
    view = data.draw(clusters(least=2))
    uids = [each.uid for each in view]
    sides: dict[int, list[int]] = {}
    for uid in uids:
        sides.setdefault(data.draw(st.integers(0, 2)), []).append(uid)
    if len(sides) < 2:
        return
    changed_side = data.draw(st.sampled_from(sorted(sides)))
    changed_view = later_view(data, view, sides[changed_side])
    size = sum(each.status < DOWN for each in view) // 2 + 1
    for strategy in [*STRATEGIES, StaticQuorum(size)]:
        remaining = [
            survivors(strategy, changed_view if side == changed_side else view, uids) for side, uids in sides.items()
        ]
        assert sum(map(bool, remaining)) <= 1, (strategy, remaining)


@given(st.data())
def test_majority_stays_if_all_members_are_up(data: st.DataObject) -> None:
    """C6: the test above would also pass if no side ever stayed."""
    count = data.draw(st.integers(2, 12))
    other_side = data.draw(st.sets(st.integers(1, count), min_size=1, max_size=count - 1))
    view = members(*range(1, count + 1))
    this_side = {*range(1, count + 1)} - other_side
    remaining = [survivors(KeepMajority(), view, side) for side in (this_side, other_side)]
    assert sorted(map(len, remaining)) == [0, max(len(this_side), len(other_side))]
    assert sum(map(bool, (survivors(KeepOldest(), view, side) for side in (this_side, other_side)))) == 1
    quorum = StaticQuorum(count // 2 + 1)
    assert sum(map(bool, (survivors(quorum, view, side) for side in (this_side, other_side)))) == (
        len(this_side) != len(other_side)
    )


@st.composite
def situations(draw: st.DrawFn) -> Situation:
    """Any view with any observations."""
    view = draw(clusters())
    uids = [each.uid for each in view]
    pairs = draw(st.sets(st.tuples(st.sampled_from(uids), st.sampled_from(uids)), max_size=12))
    clean = sorted(pair for pair in pairs if pair[0] != pair[1])
    return Situation(uids[0], view, tuple(sorted({subject for _, subject in clean})), tuple(clean))


@pytest.mark.long
@given(situation=situations(), rng=st.randoms(use_true_random=False))
def test_nodes_with_the_same_view_make_the_same_decision(situation: Situation, rng: random.Random) -> None:
    """C6: regardless of the order of the members. Members that are exiting or down are not downed again."""
    uids = [each.uid for each in situation.members]
    downable = {each.uid for each in situation.members if each.status < EXITING}
    for strategy in [*STRATEGIES, DownAll(), KeepLease(acquire)]:
        decision = strategy.decide(situation)
        for uid in rng.sample(uids, min(2, len(uids))):
            view = tuple(rng.sample(situation.members, len(uids)))
            other = strategy.decide(replace(situation, self_uid=uid, members=view))
            assert (other, lease_name(other)) == (decision, lease_name(decision))
        assert {*decision.down, *decision.otherwise} <= downable
        assert list(decision.down) == sorted(decision.down)


@given(situation=situations())
def test_side_that_ends_does_not_down_the_other_side(situation: Situation) -> None:
    """C6: otherwise, its decision would end the remaining side after the partition."""
    for strategy in STRATEGIES:
        down = {*strategy.decide(situation).down}
        reachable = {each.uid for each in situation.members if each.status < EXITING} - {*situation.unreachable}
        if reachable & down:
            assert reachable <= down
            isolated = {uid for uid in situation.unreachable if all(subject != uid for _, subject in situation.observations)}
            assert not isolated & down


# --- Timing --------------------------------------------------------------------------------------


def observe_split(downing: Downing, *other_side: int, now: float = 0.0, view: tuple[Member, ...] = FIVE) -> Downing:
    """Report a partition to the state machine, and return it."""
    downing.observe(now, split(view, {*other_side}))
    return downing


@pytest.mark.parametrize(
    ("count", "seconds"),
    [(2, 3), (10, 3), (11, 5), (20, 5), (50, 8), (51, 12), (100, 12), (101, 20), (1000, 20), (1001, 30)],
)
def test_stable_time_grows_with_the_cluster(count: int, seconds: float) -> None:
    """C6: as in the table of the documentation."""
    assert stable_after(ClusterSettings(), count) == seconds
    downing = observe_split(Downing(KeepMajority(), ClusterSettings()), 1, view=members(*range(1, count + 1)))
    assert downing.next_wakeup == seconds


def test_node_decides_once_after_the_view_was_stable() -> None:
    """C6: it decides again only after another change."""
    downing = observe_split(Downing(KeepMajority(), ClusterSettings()), 4, 5)
    assert downing.tick(2.999) is None
    decision = downing.tick(3.0)
    assert decision is not None
    assert decision.down == (4, 5)
    assert downing.next_wakeup == math.inf
    assert downing.tick(100.0) is None
    observe_split(downing, 4, 5, now=101.0)
    assert downing.tick(200.0) is None
    observe_split(downing, 3, 4, 5, now=201.0)
    assert downing.next_wakeup == 204.0
    assert downing.tick(204.0) is not None


def test_change_of_the_view_restarts_the_stable_time() -> None:
    """C6: a change of the members, of the unreachable ones, or of incomplete connections. Repeated observations do not."""
    downing = observe_split(Downing(KeepMajority(), ClusterSettings()), 5)
    observe_split(downing, 4, 5, now=1.0)
    assert downing.next_wakeup == 4.0
    observe_split(downing, 4, 5, now=2.0)
    assert downing.next_wakeup == 4.0
    observe_split(downing, 4, 5, now=2.5, view=members(1, 2, 4, 5, m3=LEAVING))
    assert downing.next_wakeup == 5.5
    downing.observe(3.0, observed(FIVE, (1, 4), (1, 5), (2, 4), (2, 5), (5, 2)))
    assert downing.next_wakeup == 6.0


def test_side_that_will_end_waits_only_a_third_after_a_change() -> None:
    """C6: the sides may detect a partition at different speeds. This one has to end before the other one takes over."""
    downing = observe_split(Downing(KeepMajority(), ClusterSettings()), 3, view=members(1, 2, 3))
    observe_split(downing, 2, 3, now=2.9, view=members(1, 2, 3))
    assert downing.next_wakeup == pytest.approx(3.9)
    observe_split(downing, 3, now=3.0, view=members(1, 2, 3))
    assert downing.next_wakeup == 6.0, "now it would stay"
    observe_split(downing, 2, 3, now=3.5, view=members(1, 2, 3))
    decision = downing.tick(downing.next_wakeup)
    assert decision is not None
    assert decision.down == (1,)
    early = observe_split(Downing(KeepMajority(), ClusterSettings()), 2, 3, view=members(1, 2, 3))
    assert early.next_wakeup == 3.0


def test_reachable_joining_members_do_not_delay_a_decision() -> None:
    """C6: a crashed node is downed although other nodes keep joining."""
    downing = observe_split(Downing(KeepMajority(), ClusterSettings()), 5)
    for step in range(1, 6):
        observe_split(downing, 5, now=step / 2, view=(*FIVE, *(member(5 + uid, JOINING) for uid in range(1, step + 1))))
    assert downing.next_wakeup == 3.0


@pytest.mark.parametrize("view", [members(1, 2, m3=DOWN), members(1, 2, m3=EXITING)])
def test_exiting_and_downed_members_need_no_decision(view: tuple[Member, ...]) -> None:
    """They are removed anyway."""
    assert observe_split(Downing(KeepMajority(), ClusterSettings()), 3, view=view).next_wakeup == math.inf


def test_member_that_is_reachable_again_in_time_stays() -> None:
    """C6: there is nothing left to decide."""
    downing = observe_split(Downing(KeepMajority(), ClusterSettings()), 5)
    observe_split(downing, now=2.9)
    assert downing.next_wakeup == math.inf
    assert downing.tick(3.0) is None
    observe_split(downing, 5, now=10.0)
    assert downing.next_wakeup == 13.0


@pytest.mark.parametrize("status", [EXITING, DOWN, None])
def test_node_that_is_no_active_member_decides_nothing(status: MemberStatus | None) -> None:
    view = members(2, 3, 4) if status is None else members(2, 3, 4, m1=status)
    downing = Downing(KeepMajority(), ClusterSettings())
    downing.observe(0.0, replace(split(view, {4}), self_uid=1))
    assert downing.next_wakeup == math.inf


def test_no_member_is_downed_without_a_strategy() -> None:
    """For manual downing."""
    downing = observe_split(Downing(None, ClusterSettings()), 2, 3, 4, 5)
    assert downing.next_wakeup == math.inf
    assert downing.tick(1e9) is None


@pytest.mark.parametrize("strategy", [KeepMajority(), KeepLease(acquire)])
def test_side_that_may_lose_decides_although_its_view_keeps_changing(strategy: DowningStrategy) -> None:
    """C6: members of its own side crash meanwhile, and the other side takes over."""
    view = members(*range(1, 31))
    downing = Downing(strategy, ClusterSettings())
    for crashes in range(6):
        observe_split(downing, *range(11 - crashes, 31), now=2.5 * crashes, view=view)
    assert downing.next_wakeup == 14.0


def test_nodes_that_crash_one_after_another_do_not_end_the_others() -> None:
    """C6: each crash delays the decision. A node that is lost after it needs a decision of its own."""
    view = members(*range(1, 31))
    downing = Downing(KeepMajority(), ClusterSettings())
    for crashes in range(1, 11):
        observe_split(downing, *range(31 - crashes, 31), now=4.0 * crashes, view=view)
        assert downing.tick(downing.next_wakeup - 4.001) is None
    decision = downing.tick(48.0)
    assert decision is not None
    assert decision.down == tuple(range(21, 31))
    observe_split(downing, *range(20, 31), now=49.0, view=view)
    assert downing.next_wakeup == 57.0


def test_members_that_return_and_are_lost_again_delay_a_decision() -> None:
    """C5: the others always reach each other, and continue."""
    downing = Downing(KeepMajority(), ClusterSettings())
    for step in range(30):
        observe_split(downing, 4 + step % 2, now=step / 2)
    assert downing.next_wakeup == 17.5


def test_member_that_becomes_reachable_delays_a_decision_on_another_one() -> None:
    downing = observe_split(Downing(KeepMajority(), ClusterSettings()), 5)
    observe_split(downing, 4, 5, now=2.5)
    observe_split(downing, 5, now=4.5)
    assert downing.next_wakeup == 7.5
    decision = downing.tick(7.5)
    assert decision is not None
    assert decision.down == (5,)


def test_restart_wait_restarts_the_stable_time() -> None:
    """C5: the node was late itself, so it first handles the messages that have arrived."""
    downing = observe_split(Downing(KeepMajority(), ClusterSettings()), 4, 5)
    downing.restart_wait(60.0)
    assert downing.tick(60.0) is None
    assert downing.next_wakeup == 63.0
    observe_split(downing, now=60.5)
    assert downing.tick(63.0) is None


def test_late_node_that_does_not_restart_its_wait_decides_at_its_first_tick() -> None:
    """C6: its stable time is over."""
    assert observe_split(Downing(KeepMajority(), ClusterSettings()), 1, 2, 3).tick(60.0) is not None


def test_custom_strategy_may_down_no_member() -> None:
    class Wait(DowningStrategy):
        def decide(self, situation: Situation) -> Decision:
            return Decision((), f"{len(situation.unreachable)} unreachable: wait")

    assert observe_split(Downing(Wait(), ClusterSettings(stable_after=1.5)), 5).tick(1.5) == Decision(
        (), "1 unreachable: wait"
    )


@pytest.mark.parametrize(
    ("result", "reason"),
    [
        (ZeroDivisionError("mine"), "ZeroDivisionError: mine"),
        (None, "the result of decide() must be"),
        (Decision((5, "n4"), ""), "each item in the result of decide() must be the uid of a member, not 'n4'"),  # type: ignore[arg-type]
    ],
)
def test_node_whose_strategy_fails_goes_down(result: object, reason: str) -> None:
    """C6: it is in doubt. But members that are reachable again in time need no decision."""

    class Failing(DowningStrategy):
        def decide(self, situation: Situation) -> Decision:
            if isinstance(result, Exception):
                raise result
            return result  # type: ignore[return-value]

    downing = observe_split(Downing(Failing(), ClusterSettings()), 5)
    observe_split(downing, now=1.0)
    assert downing.tick(10.0) is None
    observe_split(downing, 5, now=20.0)
    decision = downing.tick(23.0)
    assert decision is not None
    assert decision.down == (1,)
    assert reason in decision.why
