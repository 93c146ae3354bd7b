"""Phi accrual failure detection: the remembered intervals and the time of suspicion (C5)."""

import math
import random
import statistics

import pytest
from hypothesis import example, given, strategies as st

from casty_trio._cluster.membership.failure_detector import ASSUMED_SAMPLES, MAX_SAMPLES, PhiDetector
from casty_trio.settings import DetectorSettings

INTERVALS = st.lists(st.floats(0.0, 3.0), max_size=40)


PAUSE = 3.0


def detector_after(intervals: list[float]) -> tuple[PhiDetector, float]:
    """Return a detector that received replies at these intervals, and the time of the last reply."""
    detector, now = PhiDetector(DetectorSettings()), 100.0
    detector.on_reply(now)
    for interval in intervals:
        now += interval
        detector.on_reply(now)
    return detector, now


@given(intervals=INTERVALS, pause=st.floats(0, 100))
def test_threshold_sets_the_probability_of_a_wrong_suspicion(intervals: list[float], pause: float) -> None:
    """With a threshold of 8, one of 10**8 replies arrives after the time of suspicion."""
    detector, last = detector_after(intervals)
    replies = statistics.NormalDist(last + detector.mean + pause, detector.spread)
    moment = detector.overdue_at(pause)
    assert moment > last
    assert replies.cdf(2 * replies.mean - moment) == pytest.approx(1e-8, rel=1e-3)


def test_node_is_not_suspected_before_its_first_reply() -> None:
    detector = PhiDetector(DetectorSettings())
    assert detector.overdue_at(PAUSE) == math.inf


def test_reply_after_a_long_silence_ends_the_suspicion() -> None:
    detector, last = detector_after([1.0] * 10)
    assert last + 1 + 3 < detector.overdue_at(PAUSE)
    assert last + 1 + 3 + 0.57 >= detector.overdue_at(PAUSE)
    detector.on_reply(last + 60)
    assert last + 61 < detector.overdue_at(PAUSE)
    assert detector.overdue_at(PAUSE) == pytest.approx(last + 60 + 4.561, abs=0.001)


@pytest.mark.parametrize("silence", [2.0, 4.0, 60.0])
def test_long_silence_does_not_change_mean_and_deviation(silence: float) -> None:
    """Neither a silence that led to a suspicion, nor one that was only allowed by the acceptable pause."""
    detector, last = detector_after([1.0] * 10)
    detector.on_reply(last + silence)
    assert (detector.mean, detector.spread) == (1.0, 0.1)


def test_restarted_silence_starts_anew() -> None:
    """C5: the interrupted interval is not remembered, although it was short."""
    detector, last = detector_after([1.0] * 10)
    detector.restart_silence(last + 0.4)
    assert detector.overdue_at(PAUSE) == pytest.approx(last + 0.4 + 4.561, abs=0.001)
    detector.on_reply(last + 0.5)
    assert detector.mean == 1.0
    detector.on_reply(last + 1.4)
    assert detector.mean < 1.0


def test_first_reply_after_a_restart_adds_no_interval() -> None:
    """The time until the first reply of a newly monitored node is not an interval."""
    detector = PhiDetector(DetectorSettings())
    detector.restart_silence(10.0)
    assert detector.overdue_at(PAUSE) == pytest.approx(14.561, abs=0.001)
    detector.on_reply(10.2)
    assert detector.mean == 1.0


def test_first_uneven_replies_hardly_delay_the_suspicion() -> None:
    """The assumed samples outweigh the first measured ones."""
    detector, last = detector_after([1.4, 0.6])
    assert detector.overdue_at(PAUSE) - last < 5.1


def test_mean_and_deviation_are_those_of_the_window() -> None:
    """The sums are exact, so they do not drift in 10 000 replies."""
    rng = random.Random(1)
    intervals = [rng.choice([0.9, 1.1, 1.2]) + rng.random() / 10 for _ in range(10_000)]
    detector, now = PhiDetector(DetectorSettings()), 0.0
    detector.on_reply(now)
    for interval in intervals:
        now += interval
        detector.on_reply(now)
    window = intervals[-MAX_SAMPLES:]
    assert detector.mean == pytest.approx(statistics.fmean(window), rel=1e-6)
    assert detector.spread == pytest.approx(statistics.pstdev(window), rel=1e-6)


@given(intervals=st.lists(st.floats(0.9, 1.1), min_size=1, max_size=300))
@example(intervals=[0.9] * 50 + [1.1] * MAX_SAMPLES)
def test_window_contains_only_the_newest_samples(intervals: list[float]) -> None:
    detector = PhiDetector(DetectorSettings())
    detector.on_reply(0.0)
    now, kept = 0.0, [1.0] * ASSUMED_SAMPLES
    for interval in intervals:
        detector.on_reply(now + interval)
        kept.append((now + interval) - now)
        now += interval
    assert detector.mean == pytest.approx(statistics.fmean(kept[-MAX_SAMPLES:]), rel=1e-8)
    assert detector.spread == pytest.approx(max(0.1, statistics.pstdev(kept[-MAX_SAMPLES:])), rel=1e-6)
