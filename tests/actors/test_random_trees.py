"""Random trees of actors with random failures, stops and cancellations (L3, L4, L6, L10)."""

import functools
from random import Random

import pytest

from casty_trio.testing import simulate
from tests.actors.random_trees import scenario, simulated_scenario
from tests.helpers.event_loops import only_on_asyncio, run

SEEDS = 40
"""Seeds for each kind of end. The error of a failing run has a note with its seed, which reproduces the failure."""


@pytest.fixture(autouse=True)
def _no_logs(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("CRITICAL")


@pytest.mark.parametrize("end", ["normal", "raise", "cancel"])
def test_random_trees_lose_no_task_message_watch_or_hook(end: str) -> None:
    """L3: no task remains, and children stop first; L4: each message is found once; L6: each watch ends once; L10: hooks."""
    signals = sum(simulate(functools.partial(simulated_scenario, end), seed).value for seed in range(SEEDS))
    assert signals > SEEDS / 2  # otherwise the runs would test no watches


@only_on_asyncio
@pytest.mark.parametrize("end", ["normal", "raise", "cancel"])
def test_random_trees_lose_nothing_on_asyncio(end: str, loop_name: str) -> None:
    """L3, L4, L6, L10: the same trees without the simulator, which runs only on Trio."""
    signals = sum(run(functools.partial(scenario, end, Random(seed)), loop_name) for seed in range(SEEDS))
    assert signals > SEEDS / 2


@pytest.mark.parametrize("end", ["normal", "cancel"])
def test_same_seed_causes_the_same_run(end: str) -> None:
    """L3, L4, L6: so that a failure can be reproduced."""
    for seed in range(3):
        first, second = (simulate(functools.partial(simulated_scenario, end), seed) for _ in range(2))
        assert (first.digest, first.steps, first.value) == (second.digest, second.steps, second.value)
