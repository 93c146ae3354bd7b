"""Membership views: merging is commutative, associative and idempotent, and never restores old information (C1)."""

import msgspec
import pytest
from hypothesis import given, strategies as st

from casty_trio._base.errors import ProtocolError
from casty_trio._base.interfaces.member import Member, MemberStatus
from casty_trio._cluster.membership import membership_view as module
from casty_trio._cluster.membership.membership_view import (
    MAX_MEMBERS,
    MAX_REMOVED,
    MembershipView,
    Observation,
    SeenView,
    converged,
    digest,
    fingerprint,
    is_consistent,
    leader,
    merge,
    unreachable_pairs,
    unreachable_uids,
)
from casty_trio._cluster.membership.messages import GossipView, pack, unpack

UIDS = st.integers(1, 6)
ALIVE = st.sampled_from([status for status in MemberStatus if status != MemberStatus.REMOVED])
PAIRS = st.tuples(UIDS, st.integers(0, 3))


def make_member(uid: int, status: MemberStatus = MemberStatus.UP, number: int = 0, counter: int = 0) -> Member:
    return Member(uid, "host", 1_000 + uid, f"node-{uid}", (), status, number, counter)


@st.composite
def views(draw: st.DrawFn) -> MembershipView:
    """Any view of six nodes."""
    removed = draw(st.dictionaries(UIDS, st.integers(1, 5), max_size=3))
    uids = sorted(set(draw(st.lists(UIDS, max_size=6))) - set(removed))
    members = tuple(make_member(uid, draw(ALIVE), draw(st.integers(0, 3)), draw(st.integers(0, 3))) for uid in uids)
    observations = tuple(
        Observation(uid, draw(st.integers(0, 3)), tuple(sorted(draw(st.lists(PAIRS, max_size=3)))))
        for uid in uids
        if draw(st.booleans())
    )
    seen = tuple(SeenView(uid, draw(st.integers(0, 3)), draw(st.integers(0, 3))) for uid in uids if draw(st.booleans()))
    return MembershipView(7, members, tuple(sorted(removed.items())), observations, seen, draw(st.integers(0, 2)))


@given(views(), views(), views())
def test_c1_merge_is_commutative_associative_and_idempotent(a: MembershipView, b: MembershipView, c: MembershipView) -> None:
    assert merge(a, b) == merge(b, a)
    assert merge(merge(a, b), c) == merge(a, merge(b, c))
    assert merge(a, a) is a


@given(views(), views())
def test_c1_merge_with_known_information_returns_the_same_view(a: MembershipView, b: MembershipView) -> None:
    result = merge(a, b)
    assert merge(result, b) is result
    assert merge(result, a) is result


@given(views(), views())
def test_c1_equal_views_have_equal_bytes_and_digests(a: MembershipView, b: MembershipView) -> None:
    one, other = merge(a, b), merge(b, a)
    assert msgspec.msgpack.encode(one) == msgspec.msgpack.encode(other)
    assert (digest(one), fingerprint(one)) == (digest(other), fingerprint(other))


@given(views(), views())
def test_c4_removed_member_never_returns(a: MembershipView, b: MembershipView) -> None:
    result = merge(a, b)
    removed = {uid for view in (a, b) for uid, _ in view.removed}
    assert removed.isdisjoint(member.uid for member in result.members)
    assert is_consistent(result)


@given(views(), views())
def test_merge_keeps_highest_status_and_counter_and_lowest_up_number(a: MembershipView, b: MembershipView) -> None:
    result = merge(a, b)
    for view in (a, b):
        for member in view.members:
            merged = result.member(member.uid)
            if merged is not None:
                assert merged.status >= member.status
                assert merged.counter >= member.counter
                assert not member.up_number or 0 < merged.up_number <= member.up_number


def test_views_of_two_clusters_never_merge() -> None:
    with pytest.raises(ValueError, match="never merge"):
        merge(MembershipView(1), MembershipView(2))


def test_older_view_does_not_bring_a_removed_member_back() -> None:
    """C4."""
    older = MembershipView(1, tuple(make_member(uid, number=uid) for uid in (1, 2)))
    newer = older.without([2])
    for merged in (merge(older, newer), merge(newer, older)):
        assert [member.uid for member in merged.members] == [1]


def test_different_descriptions_of_a_member_merge_to_the_same_result() -> None:
    """C1."""
    one, other = (
        MembershipView(1, (make_member(1),)),
        MembershipView(1, (msgspec.structs.replace(make_member(1), node_id="zebra"),)),
    )
    assert merge(one, other) == merge(other, one)


def test_only_the_latest_removals_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_REMOVED", 2)
    view = MembershipView(1, tuple(make_member(uid) for uid in range(1, 5)))
    for uid in (3, 1, 2):
        view = view.without([uid])
    assert view.removed == ((1, 2), (2, 3))
    assert [member.uid for member in view.members] == [4]


@given(views())
def test_removal_raises_the_generation(view: MembershipView) -> None:
    assert all(view.without([member.uid]).generation > view.generation for member in view.members)


def test_member_that_comes_up_raises_the_generation() -> None:
    view = MembershipView(1, (make_member(1, number=1), make_member(2, MemberStatus.JOINING)))
    assert view.with_member(make_member(2, number=2)).generation > view.generation


def test_removals_of_two_leaders_both_raise_the_generation() -> None:
    view = MembershipView(1, tuple(make_member(uid, number=uid) for uid in range(1, 5)))
    assert merge(view.without([3]), view.without([4])).generation == view.without([3, 4]).generation


def test_with_status_ignores_earlier_statuses_and_unknown_members() -> None:
    view = MembershipView(1, (make_member(1, MemberStatus.LEAVING),))
    assert view.with_status(1, MemberStatus.UP) is view
    assert view.with_status(9, MemberStatus.DOWN) is view


def test_repeated_observation_returns_the_same_view() -> None:
    view = MembershipView(1, (make_member(1), make_member(2))).with_observation(1, [(2, 0)]).with_seen(2, 5)
    assert view.with_observation(1, [(2, 0)]) is view
    assert view.with_seen(2, 5) is view
    assert view.with_observation(1, []).observation(1) == Observation(1, 2)
    assert view.with_seen(2, 6).seen == (SeenView(2, 2, 6),)


def test_refuted_observations_and_those_of_downed_members_do_not_count() -> None:
    view = MembershipView(1, (make_member(1), make_member(2), make_member(3, MemberStatus.DOWN)))
    view = view.with_observation(1, [(2, 0)]).with_observation(3, [(1, 0)])
    assert unreachable_pairs(view) == ((1, 2),)
    assert unreachable_uids(view) == (2,)
    refuted = view.with_member(make_member(2, counter=1))
    assert unreachable_uids(refuted) == ()


def test_leader_is_the_reachable_member_with_the_lowest_address() -> None:
    view = MembershipView(1, (make_member(1, MemberStatus.JOINING), make_member(2), make_member(3, MemberStatus.LEAVING)))
    assert leader(view, 3) == make_member(2)
    suspected = view.with_observation(3, [(2, 0)])
    assert leader(suspected, 3) == make_member(3, MemberStatus.LEAVING)
    assert leader(suspected, 2) == make_member(2), "a node always reaches itself"
    assert leader(MembershipView(1, (make_member(1, MemberStatus.JOINING),)), 1) is not None
    assert leader(MembershipView(1), 1) is None


def test_view_has_converged_when_all_have_seen_it_and_none_is_unreachable() -> None:
    view = MembershipView(1, (make_member(1), make_member(2, MemberStatus.LEAVING), make_member(3, MemberStatus.JOINING)))
    assert not converged(view)
    view = view.with_seen(1, digest(view)).with_seen(2, digest(view))
    assert converged(view)
    suspected = view.with_observation(1, [(3, 0)])
    assert not converged(suspected.with_seen(1, digest(suspected)).with_seen(2, digest(suspected)))
    downed = suspected.with_status(3, MemberStatus.DOWN)
    assert converged(downed.with_seen(1, digest(downed)).with_seen(2, digest(downed)))


@pytest.mark.parametrize(
    "view",
    [
        MembershipView(1, (make_member(2), make_member(1))),
        MembershipView(1, (make_member(1), make_member(1))),
        MembershipView(1, (), (), (Observation(1, 1),)),
        MembershipView(1, (), (), (), (SeenView(1, 1, 1),)),
        MembershipView(1, (make_member(1),), ((1, 1),)),
        MembershipView(1, (make_member(1, MemberStatus.REMOVED),)),
        MembershipView(0, (make_member(1),)),
        MembershipView(1, tuple(map(make_member, range(1, MAX_MEMBERS + 2)))),
        MembershipView(1, (), tuple((uid, 1) for uid in range(1, MAX_REMOVED + 2))),
        MembershipView(1, (make_member(0),)),
    ],
)
def test_malformed_view_is_refused(view: MembershipView) -> None:
    with pytest.raises(ProtocolError, match="malformed"):
        unpack(pack(GossipView(view)))
