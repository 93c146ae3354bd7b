"""The failure detector: its traces, the watched nodes, and its suspicions after crashes, partitions and pauses (C5)."""

import itertools
import math
import random
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import given, strategies as st
from msgspec.msgpack import Decoder, encode

from casty_trio._cluster.membership.failure_detector import (
    MAX_HELPER_PROBES,
    MAX_OPEN_PINGS,
    PROBES,
    DetectorEffect,
    FailureDetector,
    NodeLate,
    SendHeartbeat,
    SuspectMember,
    TrustMember,
    ring_position,
)
from casty_trio._cluster.membership.messages import DetectorMessage, Ping, Pong, Probe, ProbeReply
from casty_trio.errors import SettingsError
from casty_trio.settings import DetectorSettings
from tests.cluster.membership.detector_figures import (
    crash_detection_times,
    partition_detection_times,
    pause_a_node,
    run_without_faults,
)
from tests.cluster.membership.detector_model import Cluster
from tests.cluster.membership.detector_traces import FOLDER, replay

TRACES = sorted(FOLDER.glob("*.txt"))
UIDS = st.lists(st.integers(0, 2**63 - 1), unique=True, max_size=30)


def make_detector(*uids: int, probes: int = PROBES, **settings: float) -> FailureDetector:
    """Return the detector of node 1, which knows these nodes at time 0."""
    detector = FailureDetector(1, DetectorSettings(**settings), random.Random(1), probes=probes)
    detector.set_members(0.0, uids)
    return detector


def ping_numbers(effects: list[DetectorEffect]) -> dict[int, int]:
    """Return the sequence number of the ping to each node."""
    return {
        each.uid: each.message.seq for each in effects if isinstance(each, SendHeartbeat) and isinstance(each.message, Ping)
    }


def tick_and_reply(detector: FailureDetector, now: float, *replying: int) -> list[DetectorEffect]:
    """Run the due timers, and let these nodes reply to the pings immediately."""
    effects = detector.tick(now)
    for uid, seq in ping_numbers(effects).items():
        if uid in replying:
            effects += detector.on_message(now + 0.01, uid, Pong(seq))
    return effects


@pytest.mark.parametrize("path", TRACES, ids=lambda path: path.stem)
def test_detector_has_the_effects_in_its_traces(path: Path) -> None:
    """``python -m tests.cluster.membership.detector_traces`` writes the files in ``golden`` again."""
    assert replay(path.read_text()) == path.read_text()


def test_trace_files_exist() -> None:
    """The test above would pass with an empty folder."""
    assert len(TRACES) >= 9


@given(uids=UIDS, rng=st.randoms(use_true_random=False), monitored=st.integers(1, 9))
def test_each_node_watches_the_next_ones_on_the_ring(uids: list[int], rng: random.Random, monitored: int) -> None:
    """All nodes compute the same ring, regardless of the order in which they learn of each other."""
    watchers = dict.fromkeys(uids, 0)
    ring = sorted(uids, key=ring_position)
    for at, uid in enumerate(ring):
        detector = FailureDetector(uid, DetectorSettings(), random.Random(1), monitored=monitored)
        detector.set_members(0.0, rng.sample(uids, len(uids)))
        assert detector.neighbours == tuple((ring[at + 1 :] + ring[:at])[:monitored])
        for other in detector.neighbours:
            watchers[other] += 1
    assert set(watchers.values()) <= {min(monitored, len(uids) - 1)}


def test_one_decoder_reads_all_messages() -> None:
    """Each message is a small array with a tag of its own."""
    decoder = Decoder(DetectorMessage)
    for message in (Ping(1), Pong(2), Probe(2**63 - 1, 3), ProbeReply(4, 5, True)):
        assert decoder.decode(encode(message)) == message
        assert len(encode(message)) <= 13


def test_on_message_handles_every_kind_of_message() -> None:
    detector = make_detector(2, 3)
    seqs = ping_numbers(detector.tick(0.0))
    assert detector.on_message(0.1, 2, Pong(seqs[2])) == []
    assert detector.on_message(0.1, 2, Ping(9)) == [SendHeartbeat(2, Pong(9))]
    assert ping_numbers(detector.on_message(0.1, 2, Probe(3, 1))) == {3: 3}
    assert detector.on_message(0.1, 2, ProbeReply(3, 1, True)) == []
    counts = detector.statistics
    assert (counts.watched, counts.helping, counts.pings, counts.pongs) == (2, 1, 2, 1)


def test_node_that_sends_but_does_not_reply_is_suspected() -> None:
    """A partition in one direction: the other node receives nothing."""
    detector = make_detector(2)
    effects = list[DetectorEffect]()
    for step in range(60):
        effects += detector.on_message(step / 10, 2, Ping(step))
        if detector.next_wakeup <= step / 10:
            effects += detector.tick(step / 10)
    assert SuspectMember(2) in effects
    assert detector.statistics.received == 60


def test_number_of_open_probes_for_others_is_limited() -> None:
    """Further requests get no reply."""
    detector = make_detector(2, 3)
    detector.tick(0.0)
    sent = [detector.on_message(0.1, 2, Probe(3, number)) for number in range(MAX_HELPER_PROBES + 10)]
    assert sum(map(len, sent)) == detector.statistics.helping == MAX_HELPER_PROBES
    nacks = [each for each in detector.tick(0.6) if isinstance(each, SendHeartbeat) and isinstance(each.message, ProbeReply)]
    assert len(nacks) == MAX_HELPER_PROBES
    assert detector.statistics.helping == 0


def test_reply_to_an_old_ping_does_not_end_a_suspicion() -> None:
    """Such a reply may have been delayed for long. Only the last pings accept a reply, each of them once."""
    detector = make_detector(2)
    seqs = [ping_numbers(detector.tick(float(step)))[2] for step in range(MAX_OPEN_PINGS + 2)]
    now = MAX_OPEN_PINGS + 1.5
    assert detector.statistics.suspected == 1
    assert detector.on_message(now, 2, Pong(seqs[1])) == []
    assert detector.on_message(now, 2, Pong(seqs[2])) == [TrustMember(2)]
    assert detector.on_message(now, 2, Pong(seqs[2])) == []
    assert detector.statistics.pongs == 1


def test_node_without_recent_replies_of_half_the_others_is_out_of_touch() -> None:
    """C6: a reply is as old as its ping. Nodes that have never replied do not count."""
    detector = make_detector(2, 3, 4)
    seqs = dict[int, dict[int, int]]()
    for step in range(6):
        seqs[step] = ping_numbers(detector.tick(float(step)))
        detector.on_message(step + 0.1, 2, Pong(seqs[step][2]))
        detector.on_message(step + 0.1, 3, Pong(seqs[step][3]))
    assert not detector.out_of_touch(5.9, 5.0), "one of three is silent"
    for step in range(6, 12):
        seqs[step] = ping_numbers(detector.tick(float(step)))
        detector.on_message(step + 0.1, 2, Pong(seqs[step][2]))
    assert not detector.out_of_touch(10.0, 5.0)
    assert detector.out_of_touch(10.1, 5.0)
    detector.on_message(11.5, 3, Pong(seqs[6][3]))
    assert detector.out_of_touch(11.5, 5.0), "its ping was sent 5.5 s ago"
    detector.on_message(11.6, 3, Pong(seqs[8][3]))
    assert not detector.out_of_touch(11.6, 5.0)
    assert not make_detector().out_of_touch(100.0, 5.0), "no node is watched"


def test_removed_node_is_no_longer_pinged_or_suspected() -> None:
    detector = make_detector(2, 3)
    for step in range(7):
        tick_and_reply(detector, float(step), 3)
    detector.tick(6.5)
    assert detector.statistics.suspected == 1
    detector.set_members(6.6, [3])
    assert ping_numbers(detector.tick(7.0)).keys() == {3}
    assert detector.statistics.suspected == 0


def test_late_node_reports_its_delay_once() -> None:
    """C5: at a tick or a message. The next input is on time again, and probes requested before the delay are dropped."""
    for apply_input in (
        lambda detector: detector.tick(10.0),
        lambda detector: detector.on_message(10.0, 2, Ping(1)),
        lambda detector: detector.on_message(10.0, 2, Pong(1)),
        lambda detector: detector.on_message(10.0, 2, Probe(3, 1)),
        lambda detector: detector.on_message(10.0, 2, ProbeReply(3, 1, False)),
    ):
        detector = make_detector(2, 3)
        tick_and_reply(detector, 0.0, 2, 3)
        effects: list[DetectorEffect] = apply_input(detector)  # type: ignore[no-untyped-call]
        assert effects[0] == NodeLate(9.0)
        assert not any(isinstance(each, NodeLate) for each in detector.tick(10.2))
        assert (detector.statistics.late, detector.statistics.latest) == (1, 9.0)


def test_detector_without_other_nodes_needs_no_wakeup() -> None:
    detector = make_detector(2, 3)
    detector.tick(0.0)
    detector.on_message(0.1, 2, Probe(3, 1))
    detector.set_members(0.2, [])
    assert detector.next_wakeup == 0.6
    detector.tick(0.6)
    assert detector.next_wakeup == math.inf


@patch("casty_trio._cluster.membership.failure_detector.LATE_AFTER", math.inf)
def test_delayed_node_suspects_others_without_the_check_for_delays() -> None:
    """C5: the first tick after a pause then suspects others, which the check prevents."""
    detector = make_detector(2, 3)
    tick_and_reply(detector, 0.0, 2, 3)
    assert any(isinstance(each, SendHeartbeat) and isinstance(each.message, Probe) for each in detector.tick(10.0))
    assert any(isinstance(each, SuspectMember) for each in detector.tick(11.0))


def test_health_score_is_limited() -> None:
    detector = make_detector(2)
    for _ in range(20):
        detector.on_refuted(0.0, 1)
    assert detector.statistics.health == 7
    for step in range(14):
        tick_and_reply(detector, float(step), 2)
    assert detector.statistics.health == 0


def test_node_is_not_late_when_its_health_score_stops_counting() -> None:
    """While no node replies, the score does not count. A suspicion that it has delayed is due now, not some seconds ago."""
    detector = make_detector(2, 3)
    for _ in range(2):
        detector.on_refuted(0.0, 1)
    for step in range(7):
        tick_and_reply(detector, float(step), 3)
    assert detector.statistics.health == 2
    assert not any(isinstance(each, SuspectMember) for each in tick_and_reply(detector, 7.0))
    assert [each for each in tick_and_reply(detector, 8.0) if not isinstance(each, SendHeartbeat)] == [SuspectMember(2)]


def test_health_score_counts_after_an_additional_heartbeat() -> None:
    """C5: the members had no time to reply to the heartbeat before, so their missing replies mean nothing."""
    detector = make_detector(2, 3, 4)
    for _ in range(3):
        detector.on_refuted(0.0, 1)
    for step in range(7):
        tick_and_reply(detector, float(step), *((2, 3, 4) if step == 0 else (3, 4)))
    detector.tick(7.0)
    detector.monitor_all(7.0, wanted=True)
    assert all(isinstance(each, SendHeartbeat) and isinstance(each.message, Ping) for each in detector.tick(7.0))


def test_health_score_does_not_count_while_no_node_replies() -> None:
    """C6: a node that may be cut off detects it as fast as with a score of 0."""
    detector = make_detector(2, 3)
    tick_and_reply(detector, 0.0, 2, 3)
    for _ in range(7):
        detector.on_refuted(0.0, 1)
    effects = [each for step in range(1, 7) for each in [*tick_and_reply(detector, float(step)), *detector.tick(step + 0.6)]]
    assert {each.uid for each in effects if isinstance(each, SuspectMember)} == {2, 3}


def test_detector_without_probes_suspects_after_silence() -> None:
    detector = make_detector(2, 3, probes=0)
    effects = [each for step in range(6) for each in tick_and_reply(detector, float(step), 3)]
    assert SuspectMember(2) in effects
    assert not any(isinstance(each, SendHeartbeat) and isinstance(each.message, Probe) for each in effects)


def test_statistics_of_all_nodes_match() -> None:
    cluster = Cluster(4, 1)
    cluster.run(60)
    counts = [detector.statistics for detector in cluster.nodes.values()]
    assert 4 * 3 * 58 <= sum(each.pongs for each in counts) <= sum(each.pings for each in counts) <= 4 * 3 * 61


@pytest.mark.parametrize(
    ("name", "bad"),
    [(name, bad) for name in DetectorSettings.__slots__ for bad in (-1, math.nan, "1", True, None)],
)
def test_settings_are_checked(name: str, bad: object) -> None:
    """L14: the error contains the name."""
    with pytest.raises(SettingsError, match=rf"DetectorSettings\.{name} must be"):
        DetectorSettings(**{name: bad})  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("name", "bad"),
    [("pause", math.inf), ("heartbeat", 0)],
)
def test_settings_out_of_range_are_refused(name: str, bad: float) -> None:
    """L14: the error contains the name."""
    with pytest.raises(SettingsError, match=rf"DetectorSettings\.{name}"):
        DetectorSettings(**{name: bad})


def test_no_node_is_suspected_in_ten_minutes_without_faults() -> None:
    """C5: each message is delayed by up to 200 ms."""
    result = run_without_faults(1 / 6, 5, 1)
    assert (result.suspicions, result.late, result.missing) == (0, 0, 0)
    assert result.messages > 16_000


@pytest.mark.long
@pytest.mark.timeout(600)
def test_no_node_is_suspected_in_a_hundred_hours_without_faults() -> None:
    """C5: ``python -m tests.cluster.membership.detector_figures`` does the same with more nodes."""
    result = run_without_faults(100, 2, 2)
    assert (result.suspicions, result.late, result.missing) == (0, 0, 0)
    assert result.messages > 1_400_000


@pytest.mark.long
def test_crash_is_detected_within_six_seconds() -> None:
    """By all nodes that watch the crashed one, although they first ask others to probe it. No other node is suspected."""
    times = sorted(itertools.chain.from_iterable(map(crash_detection_times, range(200))))
    print(f"worst of {len(times)}: {times[-1]:.2f} s")
    assert times[-1] <= 6.0


@pytest.mark.long
def test_both_sides_of_a_partition_suspect_each_other_within_ten_seconds() -> None:
    """C6: also nodes that are watched by their own side only. Otherwise, the other side would count them as its own."""
    assert max(itertools.chain.from_iterable(map(partition_detection_times, range(60)))) <= 10.0


@pytest.mark.long
def test_paused_node_suspects_no_other() -> None:
    """C5: after pauses of 0.5 to 30 seconds. When the node continues, it handles timers or messages first."""
    pauses = [pause_a_node(seed) for seed in range(200)]
    assert sum(suspicions for suspicions, _ in pauses) == 0
    assert sum(late for _, late in pauses) > 200


@pytest.mark.long
def test_crashes_partitions_and_pauses_with_a_few_seeds() -> None:
    """C5: a short version of the tests above."""
    assert max(itertools.chain.from_iterable(map(crash_detection_times, range(300, 315)))) <= 6.0
    assert max(itertools.chain.from_iterable(map(partition_detection_times, range(300, 310)))) <= 10.0
    assert sum(pause_a_node(seed)[0] for seed in range(300, 315)) == 0


def test_no_suspicion_remains_after_a_partition() -> None:
    """C3: the nodes that suspected others withdraw it."""
    for seed in range(6):
        cluster = Cluster(7, seed)
        cluster.run(5)
        cluster.cut |= {pair for one in (1, 2, 3) for other in (4, 5, 6, 7) for pair in ((one, other), (other, one))}
        cluster.run(20)
        cluster.cut.clear()
        cluster.run(30)
        assert [detector.statistics.suspected for detector in cluster.nodes.values()] == [0] * 7
        assert {detector.statistics.watched for detector in cluster.nodes.values()} == {5}


@pytest.mark.parametrize("seconds", [0.25, 2.0])
def test_helper_waits_for_the_probe_timeout(seconds: float) -> None:
    """L14: a helper gives the probed node this time to reply."""
    helper = FailureDetector(1, DetectorSettings(probe_timeout=seconds, heartbeat=60.0), random.Random(1))
    helper.set_members(0.0, [2, 3])
    helper.tick(0.0)
    helper.on_message(0.5, 2, Probe(3, 7))
    assert helper.next_wakeup == 0.5 + seconds
    assert SendHeartbeat(2, ProbeReply(3, 7, alive=False)) in helper.tick(0.5 + seconds)


def test_old_reply_does_not_replace_a_newer_one_through_a_helper() -> None:
    """C6: the reply to the latest request counts, regardless of the node that delivered it."""
    detector = make_detector(2, 3)
    first_ping = ping_numbers(detector.tick(0.0))[2]
    now, probes = 0.0, list[Probe]()
    while not probes:
        now = detector.next_wakeup
        effects = detector.tick(now)
        for uid, seq in ping_numbers(effects).items():
            if uid == 3:
                detector.on_message(now, 3, Pong(seq))
        probes = [each.message for each in effects if isinstance(each, SendHeartbeat) and isinstance(each.message, Probe)]
    detector.on_message(now, 3, ProbeReply(2, probes[0].number, True))
    assert not detector.out_of_touch(now, 2.0)
    detector.on_message(now, 2, Pong(first_ping))
    assert not detector.out_of_touch(now, 2.0)


def test_helper_pings_a_member_that_has_refused_connections_and_is_connected_again() -> None:
    detector = make_detector(2, 3)
    detector.on_connection_refused(0.1, 2)
    assert detector.on_message(0.2, 3, Probe(2, 1)) == [SendHeartbeat(3, ProbeReply(2, 1, False))]
    detector.refusing.remove(2)
    assert list(ping_numbers(detector.on_message(0.3, 3, Probe(2, 2)))) == [2]


def test_member_that_sends_messages_has_not_ended_although_it_refuses_connections() -> None:
    """Its own connection may be established before it refuses ours, and then remains the only one."""
    detector = make_detector(2, 3)
    detector.on_connection_refused(0.1, 2)
    detector.on_message(0.2, 2, Ping(1))
    assert not detector.refusing
    assert list(ping_numbers(detector.on_message(0.3, 3, Probe(2, 1)))) == [2]
