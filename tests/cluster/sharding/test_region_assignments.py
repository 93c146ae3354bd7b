"""State machines of regions and coordinators: encoding of their messages, cancelled moves, and other configurations."""

from typing import Any

import msgspec
import pytest

from casty_trio._base.errors import ProtocolError
from casty_trio._cluster.sharding import messages
from casty_trio._cluster.sharding.coordinator import ShardCoordinator, StrategyFailed
from casty_trio._cluster.sharding.messages import (
    Assignment,
    AssignmentPhase,
    AssignmentsAck,
    FlushMarker,
    HandOffComplete,
    RegionReport,
    RegisterRegion,
    RejectRegion,
    RequestReport,
    SendToNode,
    ShardAssignments,
)
from casty_trio._cluster.sharding.region_assignments import (
    DrainShard,
    ForgetShard,
    MessageSource,
    RegionAssignments,
    RegionRejected,
    ResumeShard,
    RouteTo,
    SendRemaining,
    StartShard,
)
from casty_trio._wire.transport.messages import pack, unpack
from casty_trio.cluster import RendezvousHash, ShardHost
from tests.cluster.sharding.nodes import make_coordinator, make_member

TERM = (1, 1)
ALL = [make_member(1, "a"), make_member(2, "b")]


def sent(effects: list[Any], kind: type[Any]) -> list[Any]:
    return [effect.message for effect in effects if isinstance(effect, SendToNode) and isinstance(effect.message, kind)]


def make_region(uid: int = 2) -> RegionAssignments:
    """Return a region that has reported to term (1, 1)."""
    region = RegionAssignments(uid, 2)
    region.set_members(0.0, [1, 2, 3], 1)
    region.receive(0.0, 1, RequestReport(TERM, 2))
    return region


def assignments(number: int, *entries: Assignment, last_report: int = 1) -> ShardAssignments:
    return ShardAssignments(TERM, last_report, 0, number, entries, (1, 2, 3), True)


def active_coordinator(**more: Any) -> ShardCoordinator:
    """Return an active coordinator that has the reports of both members. Node 2 hosts shards."""
    coordinator = make_coordinator(strategy=more.get("strategy"))
    coordinator.set_members(0.0, ALL, unreachable=False)
    coordinator.receive(0.0, 1, RegionReport(TERM))
    coordinator.receive(0.0, 2, RegionReport(TERM, 1, 0, True, True))
    assert coordinator.active
    coordinator.tick(1.0)  # a new type has waited for node 1
    return coordinator


@pytest.mark.parametrize(
    "message",
    [
        RegisterRegion(TERM, 10, "r"),
        RequestReport(TERM, 10),
        RegionReport(TERM, 1, 2, True, True, ((3, (1, 1, 4)),), ((5, 6, (1, 1, 5)),), True),
        RejectRegion("why"),
        ShardAssignments(TERM, 1, 2, 3, (Assignment(1, 3, AssignmentPhase.MOVING, 4, 5),), (1, 2), True),
        AssignmentsAck(TERM, 3, (1,)),
    ],
)
def test_region_messages_can_be_encoded_and_decoded(message: messages.RegionMessage) -> None:
    assert unpack(messages.ShardTypeMessage, pack(messages.ShardTypeMessage("cart", message))) == messages.ShardTypeMessage(
        "cart", message
    )


def test_hand_off_messages_can_be_encoded_and_decoded() -> None:
    epoch = (1, 2, 3)
    marker, complete = messages.FlushMarker("cart", 1, epoch), messages.HandOffComplete("cart", 1, epoch, 4)
    assert unpack(messages.FlushMarker, pack(marker)) == marker
    assert unpack(messages.HandOffComplete, pack(complete)) == complete
    forwarded = messages.ForwardedMessage("cart", 1, epoch, 0, 0, None, "a", "Put", msgspec.Raw(pack([1])))
    assert bytes(unpack(messages.ForwardedMessage, pack(forwarded)).body) == pack([1])
    with pytest.raises(ProtocolError, match="ShardTypeMessage is malformed"):
        unpack(messages.ShardTypeMessage, b"\xc1")


def test_region_obeys_only_the_coordinator_of_the_highest_term() -> None:
    """S1: messages of older coordinators, and of other nodes with the same term, have no effect."""
    region = make_region()
    assert region.receive(1.0, 3, RequestReport((9, 1), 2)) == []
    assert sent(region.receive(1.0, 3, RequestReport((0, 3), 2)), RegionReport)[0].term == TERM
    assert region.receive(1.0, 3, assignments(5)) == []
    assert region.receive(1.0, 1, ShardAssignments((0, 1), 0, 0, 5)) == []
    assert region.receive(1.0, 1, AssignmentsAck(TERM, 1)) == []
    assert sent(region.receive(1.0, 1, RequestReport((2, 1), 3)), RegisterRegion)[0].num_shards == 2
    assert region.tick(0.0) == []
    assert (
        sent(
            region.receive(1.0, 1, ShardAssignments(TERM, 1, 7, 9, (Assignment(0, 9, AssignmentPhase.STARTING, 0, 2),))),
            AssignmentsAck,
        )[0].up_to
        == 0
    )


def test_region_reports_that_it_does_not_host_an_assigned_shard() -> None:
    """S3: the coordinator takes it for the owner of shards that it does not have."""
    region = make_region()
    effects = region.receive(
        1.0, 1, assignments(2, Assignment(0, 1, AssignmentPhase.HOSTED, 2), Assignment(1, 2, AssignmentPhase.RETURNING, 2))
    )
    assert sent(effects, RegionReport)[0].hosted == ()
    assert not any(isinstance(effect, RouteTo) and effect.uid for effect in effects)
    region.close(2.0)
    effects = region.receive(3.0, 1, assignments(3, Assignment(0, 3, AssignmentPhase.STARTING, 0, 2)))
    assert sent(effects, RegionReport)[0].ended
    assert region.has_no_hosts is False


def test_move_can_be_cancelled_at_each_stage() -> None:
    """S2: while the shard waits for flush markers, while it drains, and after the hand-off."""
    moving, cancelling, returning = (
        Assignment(0, 2, AssignmentPhase.MOVING, 2, 3),
        Assignment(0, 3, AssignmentPhase.CANCELLING, 2, 3),
        Assignment(0, 4, AssignmentPhase.RETURNING, 2),
    )
    region = make_region()
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.STARTING, 0, 2)))
    region.receive(1.0, 1, assignments(2, moving))
    region.receive(1.0, 1, assignments(3, cancelling))
    assert region.accepts(0)
    assert sent(region.receive(1.0, 1, assignments(4, returning)), AssignmentsAck)[0].hosting == (0,)

    region.receive(1.0, 1, assignments(5, Assignment(0, 5, AssignmentPhase.MOVING, 2, 3)))
    region.receive(1.0, 1, FlushMarker("", 0, (*TERM, 5)))
    assert DrainShard(0) in region.receive(1.0, 3, FlushMarker("", 0, (*TERM, 5)))
    effects = region.receive(1.0, 1, assignments(6, Assignment(0, 6, AssignmentPhase.RETURNING, 2)))
    assert ResumeShard(0) in effects
    assert sent(effects, AssignmentsAck)[0].hosting == (0,)
    assert region.on_drained(1.0, 0) == []
    assert dict(region.owned) == {0: (*TERM, 1)}, "the epoch stays, because the same entities continue"

    region.receive(1.0, 3, FlushMarker("", 0, (*TERM, 7)))  # the markers arrive before the assignment
    region.receive(1.0, 1, FlushMarker("", 0, (*TERM, 7)))
    assert DrainShard(0) in region.receive(1.0, 1, assignments(7, Assignment(0, 7, AssignmentPhase.MOVING, 2, 3)))
    assert SendRemaining(0, 3, (*TERM, 7)) in region.on_drained(1.0, 0)
    assert SendRemaining(0, 3, (*TERM, 7)) in region.tick(9.0)
    assert StartShard(0, (*TERM, 8), MessageSource.KEPT_HERE) in region.receive(
        9.0, 1, assignments(8, Assignment(0, 8, AssignmentPhase.RETURNING, 2))
    )
    assert dict(region.owned) == {0: (*TERM, 8)}

    for sender in (1, 3):
        region.receive(9.0, sender, FlushMarker("", 0, (*TERM, 9)))
    region.receive(9.0, 1, assignments(9, Assignment(0, 9, AssignmentPhase.MOVING, 2, 3)))
    region.on_drained(9.0, 0)
    assert ForgetShard(0, True) in region.receive(9.0, 1, assignments(10, Assignment(0, 10, AssignmentPhase.HOSTED, 3)))
    assert region.routes == [3, 0]


@pytest.mark.parametrize(("handed_off", "owner"), [(False, 2), (True, 3)])
def test_new_coordinator_ends_the_moves_of_the_last_one(handed_off: bool, owner: int) -> None:
    """S3: entities that have not stopped yet continue. New messages wait until the new coordinator names the owner."""
    region = make_region()
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.STARTING, 0, 2)))
    region.receive(1.0, 1, assignments(2, Assignment(0, 2, AssignmentPhase.MOVING, 2, 3)))
    for sender in (1, 3):
        region.receive(1.0, sender, FlushMarker("", 0, (*TERM, 2)))
    if handed_off:
        region.on_drained(1.0, 0)
    effects = region.receive(2.0, 3, RequestReport((2, 3), 2))
    [report] = sent(effects, RegionReport)
    if handed_off:
        assert (report.hosted, report.handed_off) == ((), ((0, 3, (*TERM, 1)),))
    else:
        assert (report.hosted, report.handed_off) == (((0, (*TERM, 1)),), ())
        assert ResumeShard(0) in effects
    assert region.routes == [0, 0]
    hosted = ShardAssignments((2, 3), 1, 0, 1, (Assignment(0, 1, AssignmentPhase.HOSTED, owner),), (2, 3))
    assert RouteTo(0, owner) in region.receive(3.0, 3, hosted)


def test_move_of_a_blocked_shard_is_cancelled() -> None:
    """S2: the owner repeats its request until the coordinator has cancelled the move."""
    region, coordinator = make_region(), active_coordinator()
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.STARTING, 0, 2)))
    assert region.postpone_move(1.0, 0) == region.postpone_move(1.0, 1) == [], "0 does not move, 1 is not here"
    for sender in (1, 3):
        region.receive(1.0, sender, FlushMarker("", 0, (*TERM, 2)))
    region.receive(1.0, 1, assignments(2, Assignment(0, 2, AssignmentPhase.MOVING, 2, 3)))
    assert sent(region.postpone_move(1.0, 0), AssignmentsAck) == [AssignmentsAck(TERM, 2, (), (0,))]
    assert sent(region.tick(9.0), AssignmentsAck) == [AssignmentsAck(TERM, 2, (), (0,))]
    assert ResumeShard(0) in region.receive(9.0, 1, assignments(3, Assignment(0, 3, AssignmentPhase.CANCELLING, 2, 3)))
    assert region.accepts(0)
    assert sent(region.tick(99.0), AssignmentsAck) == []

    coordinator.receive(1.0, 2, AssignmentsAck(TERM, 4, (0, 1)))
    coordinator.receive(1.0, 1, RegionReport(TERM, 1, 4, True, True))
    (assignment,) = [each for each in coordinator.assignments.values() if each.phase == AssignmentPhase.MOVING]
    coordinator.receive(2.0, 2, AssignmentsAck(TERM, assignment.number - 1, (), (assignment.shard,)))
    coordinator.receive(2.0, 1, AssignmentsAck(TERM, assignment.number, (), (assignment.shard,)))
    assert coordinator.assignments[assignment.shard] == assignment, "an earlier move, and another node"
    coordinator.receive(2.0, 2, AssignmentsAck(TERM, assignment.number, (), (assignment.shard,)))
    assert coordinator.assignments[assignment.shard] == Assignment(
        assignment.shard, assignment.number + 1, AssignmentPhase.CANCELLING, 2, 1
    )
    coordinator.receive(2.0, 1, AssignmentsAck(TERM, assignment.number + 1))
    assert coordinator.assignments[assignment.shard].phase == AssignmentPhase.RETURNING


def test_region_can_miss_the_end_of_an_earlier_move() -> None:
    """S2, S3: it receives only the latest assignment of a shard, here the move back to itself."""
    region = make_region()
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.STARTING, 0, 2)))
    region.receive(1.0, 1, FlushMarker("", 0, (*TERM, 2)))
    region.receive(1.0, 3, FlushMarker("", 0, (*TERM, 2)))
    region.receive(1.0, 1, assignments(2, Assignment(0, 2, AssignmentPhase.MOVING, 2, 3)))
    assert SendRemaining(0, 3, (*TERM, 2)) in region.on_drained(1.0, 0)
    assert ForgetShard(0, True) in region.receive(2.0, 1, assignments(4, Assignment(0, 4, AssignmentPhase.MOVING, 3, 2)))
    assert not region._owned
    assert StartShard(0, (*TERM, 4), MessageSource.RECEIVED) in region.receive(2.0, 3, HandOffComplete("", 0, (*TERM, 4), 0))
    assert region.accepts(0)


def test_flush_marker_of_an_older_move_is_ignored() -> None:
    """S2: markers may arrive before the assignment, and only those of the latest move count."""
    region = make_region()
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.STARTING, 0, 2)))
    region.receive(1.0, 3, FlushMarker("", 0, (*TERM, 7)))
    region.receive(1.0, 1, FlushMarker("", 0, (*TERM, 5)))
    assert DrainShard(0) not in region.receive(1.0, 1, assignments(7, Assignment(0, 7, AssignmentPhase.MOVING, 2, 3)))
    assert DrainShard(0) in region.receive(1.0, 1, FlushMarker("", 0, (*TERM, 7)))


def test_second_move_needs_new_flush_markers() -> None:
    """S2: also if the shard was already draining when the first move was cancelled."""
    region = make_region()
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.STARTING, 0, 2)))
    region.receive(1.0, 1, assignments(2, Assignment(0, 2, AssignmentPhase.MOVING, 2, 3)))
    for sender in (1, 3):
        region.receive(1.0, sender, FlushMarker("", 0, (*TERM, 2)))
    region.receive(1.0, 1, assignments(3, Assignment(0, 3, AssignmentPhase.CANCELLING, 2, 3)))
    region.receive(1.0, 1, assignments(4, Assignment(0, 4, AssignmentPhase.MOVING, 2, 3)))
    assert not any(isinstance(effect, SendRemaining) for effect in region.on_drained(2.0, 0))
    region.receive(2.0, 1, FlushMarker("", 0, (*TERM, 4)))
    assert DrainShard(0) in region.receive(2.0, 3, FlushMarker("", 0, (*TERM, 4)))
    assert SendRemaining(0, 3, (*TERM, 4)) in region.on_drained(3.0, 0)


def test_coordinator_rejects_another_configuration_while_the_type_is_used() -> None:
    """S5: regions with the right configuration, and their shards, are not affected."""
    coordinator = active_coordinator()
    assert not coordinator.is_abandoned
    assert "2 shards and no role" in sent(coordinator.receive(1.0, 1, RegisterRegion((0, 0), 3)), RejectRegion)[0].reason
    assert coordinator.receive(1.0, 9, RegisterRegion((0, 0), 2)) == []
    assert sent(coordinator.receive(1.0, 1, RegisterRegion((0, 0), 2)), RequestReport)[0].term == TERM
    coordinator.receive(1.0, 2, RegionReport(TERM, 2, 4, True, False, ended=True))
    assert coordinator.is_abandoned
    assert sent(coordinator.receive(1.0, 2, RegisterRegion((7, 3), 2)), RequestReport)[0].term == (8, 1)


def test_rejected_region_gets_no_shards() -> None:
    """S5: it reports to its coordinator that the type has ended, and to others that it has no region."""
    region = make_region()
    effects = region.receive(1.0, 3, RejectRegion("why"))
    assert effects[0] == RegionRejected("why")
    (report,) = sent(effects, RegionReport)
    assert (report.routes, report.ended, report.hosts) == (False, True, False)
    assert sent(region.receive(1.0, 3, RequestReport((9, 3), 5, "x")), RegionReport) == [RegionReport((9, 3))]
    assert sent(region.receive(1.0, 3, RequestReport((0, 3), 5)), RegionReport) == [RegionReport(TERM)]
    assert sent(region.tick(9.0), RegisterRegion) == []
    assert region.receive(1.0, 3, RejectRegion("again")) == []
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.STARTING, 0, 2)))
    assert not region._owned


def test_region_with_assignments_ignores_a_rejection() -> None:
    """S5: it replies that its configuration is in use."""
    region = make_region()
    region.receive(1.0, 1, assignments(0))
    assert region.receive(1.0, 3, RejectRegion("why")) == []
    assert sent(region.receive(1.0, 3, RequestReport((9, 3), 5)), RegisterRegion) == [RegisterRegion(TERM, 2, "", True)]


def incomplete_coordinator(role: str = "") -> ShardCoordinator:
    """Return a coordinator that only has the report of node 1."""
    coordinator = make_coordinator(role=role)
    coordinator.set_members(0.0, ALL, unreachable=False)
    coordinator.receive(0.0, 1, RegisterRegion((0, 0), 2, role))
    coordinator.receive(0.0, 1, RegionReport(TERM, 1, 0, True, True))
    return coordinator


def rejected_uids(effects: list[Any]) -> list[int]:
    return [effect.uid for effect in effects if isinstance(effect, SendToNode) and isinstance(effect.message, RejectRegion)]


@pytest.mark.parametrize("role", ["", "x", "a"])
def test_coordinator_yields_to_a_configuration_in_use(role: str) -> None:
    """S1, S5: with any role. It rejects its own regions, too, and never becomes active."""
    coordinator = incomplete_coordinator("b")
    effects = coordinator.receive(1.0, 2, RegisterRegion((4, 7), 3, role, in_use=True))
    assert coordinator.rejection is not None
    assert rejected_uids(effects) == [1]
    assert f"3 shards and {f'the role {role!r}' if role else 'no role'}" in sent(effects, RejectRegion)[0].reason
    coordinator.receive(1.0, 2, RegionReport(TERM))
    assert not coordinator.active
    assert rejected_uids(coordinator.receive(1.0, 2, RegisterRegion((0, 0), 2, "b"))) == [2]


def test_role_decides_between_two_new_configurations() -> None:
    """S1, S5: both coordinators decide alike. The winner waits until the other region has confirmed its rejection."""
    loser = incomplete_coordinator("x")
    assert rejected_uids(loser.receive(1.0, 2, RegisterRegion((0, 0), 2, "b"))) == [1]
    assert loser.rejection is not None
    winner = incomplete_coordinator("b")
    effects = winner.receive(1.0, 2, RegisterRegion((0, 0), 2, "x"))
    assert rejected_uids(effects) == [2]
    assert len(sent(effects, RequestReport)) == 1
    assert (winner.rejection, winner.active) == (None, False)
    winner.receive(2.0, 2, RegisterRegion((0, 0), 2, "x"))
    winner.receive(2.0, 2, RegionReport(TERM))
    assert winner.active


def test_configuration_in_use_wins_over_a_new_one() -> None:
    """S5: also after a crash of the coordinator. It is in use if a region hosts shards or has received assignments."""
    coordinator = make_coordinator(role="x")
    coordinator.set_members(0.0, ALL, unreachable=False)
    assert not coordinator.is_in_use
    coordinator.receive(0.0, 1, RegionReport(TERM, 1, 0, True, True, ((0, (0, 9, 4)),)))
    assert coordinator.is_in_use
    assert rejected_uids(coordinator.receive(0.0, 2, RegisterRegion((0, 0), 2))) == [2]
    proxies = make_coordinator(role="x")
    proxies.set_members(0.0, ALL, unreachable=False)
    proxies.receive(0.0, 1, RegisterRegion((0, 0), 2, "x", in_use=True))
    proxies.receive(0.0, 1, RegionReport(TERM, 1, 0, True))
    assert rejected_uids(proxies.receive(0.0, 2, RegisterRegion((0, 0), 2))) == [2]


def test_coordinator_waits_for_a_member_that_registers_another_configuration() -> None:
    """S1: the earlier report of this member, which had no region then, does not count any more."""
    coordinator = make_coordinator(role="x")
    coordinator.set_members(0.0, [*ALL, make_member(3, "c")], unreachable=False)
    coordinator.receive(0.0, 1, RegionReport(TERM, 1, 0, True, True))
    coordinator.receive(0.0, 2, RegionReport(TERM))
    coordinator.receive(0.0, 2, RegisterRegion((0, 0), 2, "z"))
    coordinator.set_members(0.0, ALL[:2], unreachable=False)
    assert not coordinator.active
    coordinator.set_members(0.0, ALL[:1], unreachable=False)
    assert coordinator.active


def test_abandoned_coordinator_asks_all_members_again_before_it_assigns_shards() -> None:
    """S1, S5: since their reports, they may have started to use another configuration."""
    coordinator = incomplete_coordinator("y")
    coordinator.receive(0.0, 2, RegionReport(TERM))
    coordinator.receive(1.0, 1, RegionReport(TERM, 2, ended=True))
    assert coordinator.is_abandoned
    coordinator.receive(2.0, 1, RegisterRegion((0, 0), 2, "y"))
    assert not coordinator.active
    assert rejected_uids(coordinator.receive(2.0, 2, RegisterRegion((0, 0), 3, "x", in_use=True))) == [1]


def test_region_that_registers_again_hosts_nothing() -> None:
    """S3: it has lost its term, so its earlier shards have stopped."""
    coordinator = active_coordinator()
    coordinator.receive(0.0, 1, RegionReport(TERM, 1, 0, routes=True))  # a proxy keeps the type in use
    coordinator.receive(1.0, 2, AssignmentsAck(TERM, 4, (0, 1)))
    assert {assignment.phase for assignment in coordinator.assignments.values()} == {AssignmentPhase.HOSTED}
    coordinator.receive(2.0, 2, RegisterRegion((0, 0), 2))
    assert {assignment.phase for assignment in coordinator.assignments.values()} == {AssignmentPhase.UNASSIGNED}
    coordinator.receive(2.0, 2, RegionReport(TERM, 1, 0, True, True))
    assert {assignment.phase for assignment in coordinator.assignments.values()} == {AssignmentPhase.STARTING}


class FailingStrategy(RendezvousHash):
    """Strategy that raises errors or names an unknown node."""

    def allocate(self, shard: int, hosts: Any) -> ShardHost:
        if shard:
            return ShardHost("nobody", 9)
        raise RuntimeError("never")

    def rebalance(self, hosts: Any, moving: int) -> Any:
        raise RuntimeError("never")


def test_failing_strategy_is_reported_and_replaced() -> None:
    """S3: every shard gets an owner all the same."""
    coordinator = active_coordinator(strategy=FailingStrategy())
    coordinator.receive(1.0, 2, AssignmentsAck(TERM, 4, (0, 1)))
    assert {assignment.owner for assignment in coordinator.assignments.values()} == {2}
    assert any(isinstance(effect, StrategyFailed) for effect in coordinator.tick(50.0))


def test_messages_for_a_removed_owner_go_before_new_ones() -> None:
    """S2, S3: the old messages return when this node learns of the removal. The new route opens only then."""
    region = make_region(3)
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.HOSTED, 2)))
    assert region.routes[0] == 2
    reassigned = ShardAssignments(TERM, 1, 1, 2, (Assignment(0, 2, AssignmentPhase.HOSTED, 1),), (1, 3), True)
    assert RouteTo(0, 1) not in region.receive(2.0, 1, reassigned)
    assert region.routes[0] == 0
    assert RouteTo(0, 1) in region.set_members(3.0, [1, 3], 1)

    region = make_region(3)
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.HOSTED, 2)))
    region.receive(2.0, 1, reassigned)
    # the region of node 2 has restarted, but the node was not removed
    assert RouteTo(0, 1) in region.receive(3.0, 1, ShardAssignments(TERM, 1, 2, 2, (), (1, 2, 3), True))

    region = make_region(3)
    region.set_members(1.0, [1, 2, 3, 4], 1)
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.HOSTED, 2)))
    region.receive(2.0, 1, ShardAssignments(TERM, 1, 1, 2, (Assignment(0, 2, AssignmentPhase.HOSTED, 4),), (1, 3, 4), True))
    region.set_members(3.0, [1, 2, 3], 1)  # the new owner is removed first
    assert not any(isinstance(effect, RouteTo) and effect.uid for effect in region.set_members(4.0, [1, 3], 1))
    assert region.routes[0] == 0


def test_messages_for_a_restarted_region_may_be_overtaken() -> None:
    """S2: the new route opens immediately, so the new owner may have handled later messages when they return."""
    region = make_region(3)
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.HOSTED, 2)))
    assert not region.may_be_overtaken(0, 2)
    reassigned = ShardAssignments(TERM, 1, 1, 2, (Assignment(0, 2, AssignmentPhase.HOSTED, 1),), (1, 2, 3), True)
    assert RouteTo(0, 1) in region.receive(2.0, 1, reassigned)
    assert region.may_be_overtaken(0, 2)
    assert not region.may_be_overtaken(0, 1)


def test_region_sends_nothing_to_an_owner_that_is_no_member_yet() -> None:
    """S2: messages that wait for the member would arrive after later ones."""
    region = make_region(3)
    reassigned = assignments(1, Assignment(0, 1, AssignmentPhase.HOSTED, 4))
    assert not any(isinstance(effect, RouteTo) and effect.uid for effect in region.receive(1.0, 1, reassigned))
    assert RouteTo(0, 4) in region.set_members(2.0, [1, 2, 3, 4], 1)


def test_stopped_type_gets_no_new_routes() -> None:
    """S1: not even a route that only waited for the removal of the last owner."""
    region = make_region(3)
    region.receive(
        1.0, 1, assignments(2, Assignment(0, 1, AssignmentPhase.HOSTED, 2), Assignment(1, 2, AssignmentPhase.STARTING, 0, 3))
    )
    region.receive(
        2.0, 1, ShardAssignments(TERM, 1, 2, 3, (Assignment(0, 3, AssignmentPhase.STARTING, 0, 3),), (1, 3), True)
    )
    region.receive(3.0, 1, ShardAssignments(TERM, 1, 3, 4, (Assignment(0, 4, AssignmentPhase.HOSTED, 3),), (1, 3), True))
    assert region.accepts(0)
    assert region.routes[0] == 0
    region.close(4.0)
    assert not any(isinstance(effect, RouteTo) and effect.uid for effect in region.set_members(5.0, [1, 3], 1))


def test_region_names_shards_that_stopped_with_its_type_to_a_new_coordinator() -> None:
    """S2: node 3 has kept the messages that it sent here with shard 0. They must not be handled again."""
    region = make_region()
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.MOVING, 3, 2)))
    region.receive(1.0, 3, HandOffComplete("", 0, (*TERM, 1), 0))
    region.close(2.0)
    region.reopen(3.0, hosts=True)
    (report,) = sent(region.receive(4.0, 3, RequestReport((2, 3), 2)), RegionReport)
    assert report.handed_off == ((0, 0, (*TERM, 1)),)


def test_region_ignores_assignments_from_before_its_type_was_spawned_again() -> None:
    """S1: the coordinator may have given the shard to another node since."""
    region, start = make_region(), assignments(1, Assignment(0, 1, AssignmentPhase.STARTING, 0, 2))
    region.receive(1.0, 1, start)
    region.close(2.0)
    region.reopen(3.0, hosts=True)
    region.receive(4.0, 1, start)
    assert not region.accepts(0)


def test_region_accepts_assignments_that_reply_to_an_earlier_report() -> None:
    """S1: on a slow connection, the coordinator requests the next report before they arrive."""
    region = make_region()
    region.receive(1.0, 1, RequestReport(TERM, 2))
    region.receive(2.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.STARTING, 0, 2), last_report=1))
    assert region.accepts(0)


def test_returning_shard_names_its_removed_target() -> None:
    """S2: the target may have handled the remaining messages, and the owner may not know yet that it was removed."""
    three_members = [*ALL, make_member(3, "c")]
    coordinator = make_coordinator(shards=1)
    coordinator.set_members(0.0, three_members, unreachable=False)
    for uid in (1, 2, 3):
        coordinator.receive(0.0, uid, RegionReport(TERM, 1, 0, True, True, ((0, (*TERM, 0)),) if uid == 2 else ()))
    coordinator.receive(1.0, 2, RegionReport(TERM, 2, 9, True, False, ((0, (*TERM, 0)),)))
    coordinator.receive(1.0, 3, RegionReport(TERM, 2, 9, True, True))
    coordinator.receive(1.0, 1, RegionReport(TERM, 2, 9, True, False))
    coordinator.tick(2.0)
    coordinator.receive(2.0, 2, AssignmentsAck(TERM, 9, ready=(0,)))
    assert (coordinator.assignments[0].phase, coordinator.assignments[0].owner, coordinator.assignments[0].target) == (
        AssignmentPhase.MOVING,
        2,
        3,
    )
    coordinator.set_members(3.0, ALL, unreachable=False)
    assert (coordinator.assignments[0].phase, coordinator.assignments[0].owner, coordinator.assignments[0].target) == (
        AssignmentPhase.RETURNING,
        2,
        3,
    )

    coordinator = make_coordinator(shards=1)
    coordinator.set_members(0.0, ALL, unreachable=False)
    coordinator.receive(0.0, 1, RegionReport(TERM, 1, 0, True))
    coordinator.receive(0.0, 2, RegionReport(TERM, 1, 0, True, True, (), ((0, 3, (*TERM, 0)),)))
    assert (coordinator.assignments[0].phase, coordinator.assignments[0].owner, coordinator.assignments[0].target) == (
        AssignmentPhase.RETURNING,
        2,
        3,
    )


def test_region_skips_the_assignment_of_a_shard_that_its_type_does_not_have() -> None:
    region = make_region()
    beyond, last = Assignment(2, 1, AssignmentPhase.STARTING, 0, 2), Assignment(1, 2, AssignmentPhase.STARTING, 0, 2)
    region.receive(1.0, 1, assignments(2, beyond, last))
    assert dict(region.owned) == {1: (*TERM, 2)}


def test_shard_that_drains_is_not_drained_again_for_a_later_move() -> None:
    """S2: it goes to the new target."""
    region = make_region()
    region.receive(1.0, 1, assignments(1, Assignment(0, 1, AssignmentPhase.STARTING, 0, 2)))
    effects: list[object] = []
    for number, target in ((2, 3), (3, 1)):
        effects += region.receive(1.0, 1, assignments(number, Assignment(0, number, AssignmentPhase.MOVING, 2, target)))
        for sender in (1, 3):
            effects += region.receive(1.0, sender, FlushMarker("", 0, (*TERM, number)))
    assert effects.count(DrainShard(0)) == 1
    assert SendRemaining(0, 1, (*TERM, 3)) in region.on_drained(1.0, 0)
