"""Delays of a `Backoff` (L8), and the defaults of a strategy."""

import random

import pytest
from hypothesis import given, strategies as st

from casty_trio import Backoff, SupervisionStrategy

SECONDS = st.floats(0.001, 1_000.0)


@given(SECONDS, SECONDS, st.floats(1.0, 5.0), st.integers(1, 200))
def test_delay_grows_by_the_factor_up_to_the_maximum(initial: float, increase: float, factor: float, restarts: int) -> None:
    """L8."""
    backoff = Backoff(initial, initial + increase, factor, jitter=0.0)
    delay = initial
    for _ in range(restarts - 1):
        delay = min(delay * factor, initial + increase)
    assert backoff.delay(restarts, random.Random(1)) == pytest.approx(delay)


@given(st.integers(1, 10**9), st.floats(0.0, 0.99), st.integers())
def test_delay_stays_within_the_jitter_around_its_limits(restarts: int, jitter: float, seed: int) -> None:
    """L8: also after a billion restarts, without an overflow."""
    delay = Backoff(0.1, 3.0, 2, jitter).delay(restarts, random.Random(seed))
    assert 0.1 * (1 - jitter) <= delay <= 3.0 * (1 + jitter)


def test_strategy_affects_only_the_failed_actor_by_default() -> None:
    assert list(SupervisionStrategy().affected(1, 3)) == [1]
