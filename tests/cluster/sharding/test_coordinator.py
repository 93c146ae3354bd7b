"""`ShardCoordinator`: its decisions after each message and each change of the members."""

from collections.abc import Mapping, Sequence
from typing import Any

import pytest

from casty_trio._base.errors import ProtocolError
from casty_trio._cluster.sharding.coordinator import MoveEnded, MoveStarted, ShardCoordinator
from casty_trio._cluster.sharding.messages import (
    Assignment,
    AssignmentPhase,
    AssignmentsAck,
    RegionReport,
    RegisterRegion,
    RequestReport,
    SendToNode,
    ShardAssignments,
    ShardTypeMessage,
)
from casty_trio._wire.transport.messages import pack, unpack
from casty_trio.cluster import LeastShards, ShardHost
from casty_trio.events import MemberStatus
from tests.cluster.sharding.nodes import make_coordinator, make_member

TERM = (1, 1)
MEMBERS = [make_member(1, "a", MemberStatus.JOINING), make_member(2, "b"), make_member(3, "c")]
EPOCH = (0, 9, 4)


def messages_of(effects: list[Any], kind: type[Any]) -> dict[int, Any]:
    """The messages of a class, by the node they are sent to."""
    return {
        effect.uid: effect.message
        for effect in effects
        if isinstance(effect, SendToNode) and isinstance(effect.message, kind)
    }


def phases(coordinator: ShardCoordinator) -> dict[int, tuple[int, int, int]]:
    """Phase, owner and target of each shard."""
    return {
        entry.shard: (entry.phase, entry.owner, entry.target)
        for entry in sorted(coordinator.assignments.values(), key=_shard)
    }


def _shard(entry: Assignment) -> int:
    return entry.shard


def active_coordinator(two: RegionReport, three: RegionReport, shards: int = 2) -> ShardCoordinator:
    """A coordinator that has the reports of all members. Node 1 has no region."""
    coordinator = make_coordinator(shards=shards)
    coordinator.set_members(0.0, MEMBERS, unreachable=False)
    for uid, report in ((1, RegionReport(TERM)), (2, two), (3, three)):
        coordinator.receive(0.0, uid, report)
    assert coordinator.active
    return coordinator


def idle_report(serial: int = 1, up_to: int = 0, *, hosts: bool = True) -> RegionReport:
    """The report of a region without shards."""
    return RegionReport(TERM, serial, up_to, True, hosts)


def report_ready(coordinator: ShardCoordinator, now: float, shard: int) -> None:
    """The owner of a shard reports that its entities are at rest."""
    assignment = coordinator.assignments[shard]
    coordinator.receive(now, assignment.owner, AssignmentsAck(TERM, assignment.number, ready=(shard,)))


def coordinator_with_move(*, ready: bool = True) -> ShardCoordinator:
    """A coordinator that moves shard 1 from node 3 to node 2, which hosts shard 0."""
    coordinator = active_coordinator(
        RegionReport(TERM, 1, 0, True, True, ((0, EPOCH),)), RegionReport(TERM, 1, 0, True, False, ((1, EPOCH),))
    )
    effects = coordinator.tick(1.0)
    assert MoveStarted(1, 3, 2) in effects
    if ready:
        report_ready(coordinator, 1.0, 1)
    phase = AssignmentPhase.MOVING if ready else AssignmentPhase.PREPARING
    assert phases(coordinator) == {0: (AssignmentPhase.HOSTED, 2, 0), 1: (phase, 3, 2)}
    return coordinator


def test_coordinator_assigns_nothing_before_all_members_have_reported() -> None:
    """S1, S3: a silent member may host any shard, until it is removed."""
    coordinator = make_coordinator()
    assert set(messages_of(coordinator.set_members(0.0, MEMBERS, unreachable=False), RequestReport)) == {1, 2, 3}
    coordinator.receive(0.0, 1, RegionReport(TERM))
    effects = coordinator.receive(0.0, 2, RegionReport(TERM, 1, 0, True, True, ((0, EPOCH),)))
    assert not coordinator.active
    assert not messages_of(effects, ShardAssignments)
    assert set(messages_of(coordinator.tick(1.0), RequestReport)) == {3}
    effects = coordinator.set_members(2.0, MEMBERS[:2], unreachable=False)
    assert coordinator.active
    assert phases(coordinator) == {0: (AssignmentPhase.HOSTED, 2, 0), 1: (AssignmentPhase.STARTING, 0, 2)}
    assert set(messages_of(effects, ShardAssignments)) == {2}


def test_coordinator_forgets_removed_members() -> None:
    coordinator = active_coordinator(idle_report(), idle_report())
    for uid in range(4, 100):
        coordinator.set_members(1.0, [*MEMBERS, make_member(uid, "d")], unreachable=False)
        coordinator.receive(1.0, uid, idle_report())
    coordinator.set_members(2.0, MEMBERS, unreachable=False)
    assert not [name for name, known in vars(coordinator).items() if isinstance(known, dict | set) and 50 in known]


def test_later_epoch_wins_when_two_nodes_host_a_shard() -> None:
    """S1."""
    early, late = ((0, (1, 9, 4)),), ((0, (1, 9, 5)),)
    coordinator = active_coordinator(RegionReport(TERM, 1, 0, True, True, late), RegionReport(TERM, 1, 0, True, True, early))
    assert phases(coordinator)[0] == (AssignmentPhase.HOSTED, 2, 0)


def test_shard_starts_elsewhere_when_its_target_is_removed() -> None:
    """S3."""
    coordinator = active_coordinator(idle_report(), idle_report())
    assert phases(coordinator) == {0: (AssignmentPhase.STARTING, 0, 2), 1: (AssignmentPhase.STARTING, 0, 3)}
    effects = coordinator.set_members(1.0, MEMBERS[:2], unreachable=False)
    assert phases(coordinator)[1] == (AssignmentPhase.STARTING, 0, 2)
    assert [entry.shard for entry in messages_of(effects, ShardAssignments)[2].assignments] == [0, 1]


def test_shards_of_a_removed_owner_start_elsewhere() -> None:
    """S3: a shard on its way to another node may have arrived there, so that node is asked first."""
    coordinator = coordinator_with_move()
    coordinator.set_members(2.0, MEMBERS[:2], unreachable=False)
    assert phases(coordinator)[1] == (AssignmentPhase.CANCELLING, 0, 2)
    effects = coordinator.receive(2.0, 2, AssignmentsAck(TERM, 9))
    assert MoveEnded(1, 0, 2, 1.0) in effects
    assert phases(coordinator)[1] == (AssignmentPhase.STARTING, 0, 2)
    coordinator = active_coordinator(RegionReport(TERM, 1, 0, True, True, ((0, EPOCH),)), idle_report())
    coordinator.set_members(2.0, [MEMBERS[0], MEMBERS[2]], unreachable=False)
    assert phases(coordinator)[0] == (AssignmentPhase.STARTING, 0, 3)


def test_shard_returns_to_its_owner_when_the_target_is_removed() -> None:
    """S3: the owner learns that the target may have started the shard."""
    coordinator = coordinator_with_move()
    coordinator.set_members(2.0, [MEMBERS[0], MEMBERS[2]], unreachable=False)
    assert phases(coordinator)[1] == (AssignmentPhase.RETURNING, 3, 2)
    coordinator.receive(2.0, 3, AssignmentsAck(TERM, 9, (1,)))
    assert phases(coordinator)[1] == (AssignmentPhase.HOSTED, 3, 0)


def test_move_that_takes_too_long_is_cancelled_at_the_target_first() -> None:
    """S1: the target may have started the shard. Its owner resumes it only if the target has not."""
    coordinator = active_coordinator(idle_report(), RegionReport(TERM, 1, 0, True, True, ((0, EPOCH), (1, EPOCH))))
    assert MoveStarted(1, 3, 2) in coordinator.tick(1.0)
    report_ready(coordinator, 1.0, 1)
    coordinator.tick(27.0)
    assert phases(coordinator)[1] == (AssignmentPhase.CANCELLING, 3, 2)
    number = coordinator.assignments[1].number
    coordinator.receive(27.0, 3, AssignmentsAck(TERM, number, (1,)))
    assert phases(coordinator)[1] == (AssignmentPhase.CANCELLING, 3, 2), "the owner is not asked"
    coordinator.receive(27.0, 2, RegionReport(TERM, 2, number, True, True, ((0, EPOCH),)))
    assert phases(coordinator)[1] == (AssignmentPhase.RETURNING, 3, 0)


def test_move_from_a_leaving_node_is_not_cancelled() -> None:
    """S1: the entities of the node may need any time to end."""
    coordinator = coordinator_with_move()
    coordinator.tick(27.0)
    assert phases(coordinator)[1] == (AssignmentPhase.MOVING, 3, 2)


def test_shard_starts_elsewhere_when_its_owner_is_removed_during_the_preparation() -> None:
    """S3: the target cannot have it yet."""
    coordinator = coordinator_with_move(ready=False)
    coordinator.set_members(2.0, MEMBERS[:2], unreachable=False)
    assert phases(coordinator)[1] == (AssignmentPhase.STARTING, 0, 2)


def test_prepared_shard_gets_another_target_when_its_target_was_removed() -> None:
    """S2: its entities need not come to rest again."""
    coordinator = coordinator_with_move(ready=False)
    coordinator.set_members(2.0, [MEMBERS[0], MEMBERS[2], make_member(4, "d")], unreachable=False)
    coordinator.receive(2.0, 4, idle_report())
    report_ready(coordinator, 3.0, 1)
    assert phases(coordinator)[1] == (AssignmentPhase.MOVING, 3, 4)


def test_preparation_ends_when_no_host_is_left() -> None:
    """S2: the entities handle their deferred messages themselves."""
    coordinator = coordinator_with_move(ready=False)
    coordinator.receive(2.0, 2, RegionReport(TERM, 2, 0, True, False, ((0, EPOCH),)))
    coordinator.tick(2.0)
    assert phases(coordinator)[1] == (AssignmentPhase.HOSTED, 3, 0)


def test_another_shard_moves_when_the_first_is_busy() -> None:
    """S4: immediately, before the busy shard may be tried again."""
    coordinator = active_coordinator(
        RegionReport(TERM, 1, 0, True, True, ((0, EPOCH), (1, EPOCH), (2, EPOCH)), used=(0, 1, 2)), idle_report(), shards=3
    )
    assert MoveStarted(2, 2, 3) in coordinator.tick(1.0)
    effects = coordinator.receive(1.5, 2, AssignmentsAck(TERM, coordinator.assignments[2].number, (0, 1), busy=(2,)))
    assert [MoveEnded(2, 2, 3, 0.5), MoveStarted(1, 2, 3)] == [
        effect for effect in effects if isinstance(effect, MoveStarted | MoveEnded)
    ]


def test_refused_move_shows_that_a_shard_is_used() -> None:
    """S4: the report of its first entity may have been lost. Each further attempt would hold its messages for nothing."""
    coordinator = active_coordinator(RegionReport(TERM, 1, 0, True, True, ((0, EPOCH), (1, EPOCH))), idle_report())
    [move] = [effect for effect in coordinator.tick(1.0) if isinstance(effect, MoveStarted)]
    assert coordinator.assignments[move.shard].only_unused
    refusal = AssignmentsAck(TERM, coordinator.assignments[move.shard].number, (), busy=(move.shard,))
    coordinator.receive(1.5, 2, refusal)
    assert move.shard in coordinator._used


def test_report_confirms_the_start_of_a_shard() -> None:
    """S3: the acknowledgement may have been lost."""
    coordinator = active_coordinator(idle_report(), idle_report())
    coordinator.receive(1.0, 2, RegionReport(TERM, 2, 9, True, True, ((0, (*TERM, 1)),)))
    assert phases(coordinator)[0] == (AssignmentPhase.HOSTED, 2, 0)


def test_unassigned_shard_goes_to_the_member_that_reports_it() -> None:
    """S3: the member hosts the shard, or keeps its remaining messages."""
    coordinator = active_coordinator(idle_report(hosts=False), idle_report(hosts=False), shards=3)
    assert set(phases(coordinator).values()) == {(AssignmentPhase.UNASSIGNED, 0, 0)}
    coordinator.receive(1.0, 2, RegionReport(TERM, 2, 9, True, False, ((0, EPOCH),), ((1, 3, EPOCH),)))
    assert phases(coordinator) == {
        0: (AssignmentPhase.HOSTED, 2, 0),
        1: (AssignmentPhase.RETURNING, 2, 0),
        2: (AssignmentPhase.UNASSIGNED, 0, 0),
    }


def test_shard_returns_to_an_owner_that_reports_it_as_handed_off() -> None:
    """S2: the owner keeps its remaining messages."""
    coordinator = active_coordinator(
        RegionReport(TERM, 1, 0, True, True, ((0, EPOCH), (1, EPOCH))), idle_report(hosts=False)
    )
    coordinator.receive(1.0, 2, RegionReport(TERM, 2, 9, True, True, ((1, EPOCH),), ((0, 0, EPOCH),)))
    assert phases(coordinator)[0] == (AssignmentPhase.RETURNING, 2, 0)


def test_members_without_a_region_get_no_assignments() -> None:
    coordinator = active_coordinator(RegionReport(TERM, 1), idle_report())
    assert set(messages_of(coordinator.tick(1.0), ShardAssignments)) == {3}


def test_no_shard_moves_while_a_member_is_unreachable() -> None:
    """S4: the members may change soon."""
    coordinator = active_coordinator(RegionReport(TERM, 1, 0, True, True, ((0, EPOCH), (1, EPOCH))), idle_report())
    coordinator.set_members(0.5, MEMBERS, unreachable=True)
    assert not any(isinstance(effect, MoveStarted) for effect in coordinator.tick(2.0))
    assert MoveStarted(1, 2, 3) in coordinator.set_members(2.5, MEMBERS, unreachable=False)


class MoveToLast(LeastShards):
    """A strategy of the program: moves all shards of the first host to the last one."""

    def rebalance(self, hosts: Sequence[ShardHost], moving: int) -> Mapping[int, ShardHost]:
        return dict.fromkeys(hosts[0].shards, hosts[-1])


def test_strategy_of_the_program_moves_used_shards_after_the_coordinator_has_crashed() -> None:
    """The target has reported after the owner, and the new coordinator starts when the crashed one is removed."""
    coordinator = make_coordinator(2)
    coordinator.set_members(0.0, MEMBERS, unreachable=True)
    coordinator.receive(0.1, 2, RegionReport((1, 2), 1, 0, True, True, ((0, EPOCH),), used=(0,)))
    coordinator.receive(0.2, 3, RegionReport((1, 2), 1, 0, True, True, ((1, EPOCH),), used=(1,)))
    coordinator.set_members(5.0, MEMBERS[1:], unreachable=False)
    coordinator.tick(6.0)
    coordinator.set_strategy(7.0, MoveToLast())
    assert MoveStarted(0, 2, 3) in coordinator.tick(7.0)


def test_strategy_of_the_program_moves_no_used_shard_to_a_late_host() -> None:
    """S4: before the next change of the members."""
    coordinator = make_coordinator(strategy=MoveToLast())
    coordinator.set_members(0.0, MEMBERS, unreachable=False)
    for uid, report in ((1, RegionReport(TERM)), (2, idle_report()), (3, RegionReport(TERM))):
        coordinator.receive(0.0, uid, report)
    coordinator.tick(1.0)
    coordinator.receive(1.0, 2, AssignmentsAck(TERM, 4, (0, 1), used=(0, 1)))
    coordinator.tick(2.0)
    coordinator.receive(3.0, 3, idle_report())
    for now in range(4, 10):
        assert not any(isinstance(effect, MoveStarted) for effect in coordinator.tick(now))
    coordinator.set_members(10.0, [make_member(1, "a"), *MEMBERS[1:]], unreachable=False)
    assert MoveStarted(0, 2, 3) in coordinator.tick(11.0)


def test_shard_returns_to_its_owner_when_the_target_registers_again() -> None:
    """S2: the target may have started the shard, so the messages that its owner has kept must not be handled again."""
    coordinator = coordinator_with_move()
    coordinator.receive(2.0, 2, RegisterRegion((0, 0), 2))
    assert phases(coordinator)[1] == (AssignmentPhase.RETURNING, 3, 2)


def test_shard_returns_to_its_last_owner_when_two_nodes_keep_messages() -> None:
    """S2: the earlier owner has not learned yet that the shard ran elsewhere. The order of the reports does not matter."""
    old, new = (
        RegionReport(TERM, 1, 0, True, True, (), ((0, 1, (1, 9, 4)),)),
        RegionReport(TERM, 1, 0, True, True, (), ((0, 1, (1, 9, 5)),)),
    )
    assert phases(active_coordinator(new, old))[0][:2] == (AssignmentPhase.RETURNING, 2)
    assert phases(active_coordinator(old, new))[0][:2] == (AssignmentPhase.RETURNING, 3)


def test_shard_with_too_high_a_number_is_ignored() -> None:
    """W2: a faulty member may report any number."""
    coordinator = active_coordinator(idle_report(), idle_report())
    before = phases(coordinator)
    coordinator.receive(1.0, 2, AssignmentsAck(TERM, 0, used=(2,)))
    assert phases(coordinator) == before


def test_late_messages_of_regions_change_nothing() -> None:
    """W2: an earlier report that was delayed, and the confirmation of a member that is not known."""
    coordinator = active_coordinator(idle_report(serial=2), idle_report())
    before = phases(coordinator)
    coordinator.receive(1.0, 2, idle_report(serial=1, hosts=False))
    coordinator.receive(1.0, 9, AssignmentsAck(TERM, 0))
    assert phases(coordinator) == before


@pytest.mark.parametrize("num_shards", [0, 65_537])
@pytest.mark.parametrize("kind", [RegisterRegion, RequestReport])
def test_type_with_an_impossible_number_of_shards_is_malformed(
    kind: type[RegisterRegion | RequestReport], num_shards: int
) -> None:
    """W2: the connection of a faulty member ends, and not the node."""
    with pytest.raises(ProtocolError, match="malformed"):
        unpack(ShardTypeMessage, pack(ShardTypeMessage("cart", kind(TERM, num_shards))))


def test_prepared_shard_stays_with_its_owner_when_no_host_is_left() -> None:
    """S2: the owner reports that the entities are at rest before the next tick could end the move."""
    coordinator = coordinator_with_move(ready=False)
    coordinator.receive(2.0, 2, RegionReport(TERM, 2, 0, True, False, ((0, EPOCH),)))
    assert phases(coordinator)[1] == (AssignmentPhase.PREPARING, 3, 2)
    report_ready(coordinator, 2.0, 1)
    assert phases(coordinator)[1] == (AssignmentPhase.HOSTED, 3, 0)


def test_acknowledgement_of_a_member_without_a_region_confirms_nothing() -> None:
    coordinator = active_coordinator(idle_report(), idle_report())
    before = phases(coordinator)
    assert coordinator.receive(0.0, 1, AssignmentsAck(TERM, 9, (0, 1))) == []
    assert phases(coordinator) == before


# --- New assignments wait for a confirmation --------------------------------------------------------------------------


def leaving_coordinator() -> ShardCoordinator:
    """The coordinator's node 1 leaves with the shards 0 and 1, and node 3 with shard 2. Node 2 confirms nothing."""
    coordinator = make_coordinator(shards=3)
    coordinator.set_members(0.0, [make_member(1, "a"), *MEMBERS[1:]], unreachable=False)
    coordinator.receive(0.0, 1, RegionReport(TERM, 1, 0, True, False, ((0, EPOCH), (1, EPOCH))))
    coordinator.receive(0.0, 2, idle_report())
    coordinator.receive(0.0, 3, RegionReport(TERM, 1, 0, True, False, ((2, EPOCH),)))
    coordinator.tick(1.0)
    for shard in range(3):
        report_ready(coordinator, 1.0, shard)
    return coordinator


def take_shard(coordinator: ShardCoordinator, shard: int) -> set[int]:
    """The target of a move reports that it hosts the shard. Returns the nodes that get new assignments then."""
    number = coordinator.assignments[shard].number
    effects = coordinator.receive(1.0, 2, AssignmentsAck(TERM, number, hosting=(shard,)))
    assert coordinator.assignments[shard].phase == AssignmentPhase.HOSTED
    return set(messages_of(effects, ShardAssignments))


def test_node_that_has_not_confirmed_its_assignments_gets_new_ones_only_at_the_retry() -> None:
    coordinator = leaving_coordinator()
    assert 3 not in take_shard(coordinator, 0)
    assert 3 in messages_of(coordinator.tick(2.0), ShardAssignments)


def test_all_nodes_learn_of_the_last_move_from_the_coordinator_while_other_shards_move() -> None:
    """The coordinator may leave now."""
    coordinator = leaving_coordinator()
    take_shard(coordinator, 0)
    assert take_shard(coordinator, 1) == {1, 2, 3}
    assert coordinator.is_moving


def test_all_nodes_learn_of_the_end_of_the_last_move() -> None:
    coordinator = leaving_coordinator()
    take_shard(coordinator, 0)
    take_shard(coordinator, 1)
    assert take_shard(coordinator, 2) == {1, 2, 3}
