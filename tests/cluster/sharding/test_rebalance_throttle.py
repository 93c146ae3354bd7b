"""Delays between repeated moves of the same shard."""

import math

from hypothesis import given, strategies as st

from casty_trio._cluster.sharding.coordinator import FORGET_FACTOR, LEAVING_PAUSE, RebalanceThrottle
from casty_trio._cluster.sharding.move_timeouts import MAX_STAY
from casty_trio.settings import ShardingSettings


def delay_of_next_move(throttle: RebalanceThrottle, now: float) -> float:
    """Return the seconds until shard 0 may move, rounded up to a tenth."""
    tenths = 0
    while now + tenths / 10 < throttle.movable_at(0):
        tenths += 1
    return tenths / 10


def test_delay_doubles_with_each_move() -> None:
    settings = ShardingSettings(rebalance_interval=1.0)
    throttle, now, delays = RebalanceThrottle(settings.rebalance_interval, MAX_STAY), 0.0, list[float]()
    for _ in range(9):
        delays.append(delay_of_next_move(throttle, now))
        now += delays[-1]
        throttle.move_ended(now, 0)
    assert delays == [0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 60.0, 60.0]


def test_delay_starts_again_after_a_long_stay() -> None:
    throttle = RebalanceThrottle(1.0, 60.0)
    for moment in range(5):
        throttle.move_ended(float(moment), 0)
    throttle.move_ended(4 + FORGET_FACTOR * 60.0, 0)
    assert delay_of_next_move(throttle, 4 + FORGET_FACTOR * 60.0) == 1.0


def test_change_of_hosts_resets_the_delays() -> None:
    throttle = RebalanceThrottle(1.0, 60.0)
    throttle.move_ended(0.0, 0)
    assert throttle.movable_at(0) == 1.0
    assert throttle.movable_at(1) == -math.inf
    throttle.clear()
    assert throttle.movable_at(0) == -math.inf


def test_shard_waits_after_a_cancelled_move() -> None:
    """S4: also if the settings allow moves at any time."""
    throttle = RebalanceThrottle(1.0, 0.0)
    throttle.move_ended(0.0, 0)
    assert throttle.movable_at(0) == 1.0
    assert throttle.movable_at(1) == -math.inf


@given(st.floats(0.001, 1e6), st.floats(0.0, 1e6), st.integers(0, 3000))
def test_delay_never_exceeds_the_longest_stay(shortest: float, longest: float, times: int) -> None:
    throttle = RebalanceThrottle(shortest, longest)
    for _ in range(times):
        throttle.move_ended(0.0, 0)
    assert throttle.movable_at(0) <= max(shortest, longest)


def test_shard_of_a_leaving_node_is_tried_again_soon_although_others_move_rarely() -> None:
    """S2: its node waits only for `leave_timeout`, which may be shorter than `rebalance_interval`."""
    throttle = RebalanceThrottle(20.0, 60.0)
    throttle.move_ended(0.0, 3)
    assert throttle.may_leave_at(3) == LEAVING_PAUSE
