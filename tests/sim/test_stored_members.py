"""Membership through the store in simulated clusters. The invariants of `stored_members` judge each run."""

from functools import partial
from typing import Final

import pytest

from tests.helpers.fault_plans.faults import Crash, Isolate, Restart, Step
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import run_plan
from tests.helpers.long_cases import long_after
from tests.sim.store_server import StoreFault
from tests.sim.stored_members import SWARM, stored_members

BY_MAJORITY: Final = "marks by a majority"
OF_STILL_COUNTERS: Final = "marks of members whose counter stood still"


def run(*steps: Step, rate: float = 0.3, seed: int = 1) -> dict[str, float]:
    """Run three nodes, and return the figures."""
    return run_plan(partial(stored_members, rate=rate), Plan(seed, nodes=3, steps=steps, length=25.0, calm=12.0)).figures


def test_isolated_node_marks_nobody() -> None:
    """C12: neither before the majority has marked it, nor afterwards."""
    figures = run(Isolate(5.0, "node-3"))
    assert (figures[BY_MAJORITY], figures.get(OF_STILL_COUNTERS)) == (1, None)


def test_minority_marks_nobody_while_the_majority_waits() -> None:
    """C12: the counters of the others move, and a majority may need some seconds longer to decide."""
    figures = run(*(Isolate(5.0, f"node-{number}", 13.0) for number in (1, 2, 3)))
    assert (figures.get(BY_MAJORITY), figures.get(OF_STILL_COUNTERS)) == (None, None)


def test_last_node_counts_anew_after_an_outage_of_the_store() -> None:
    """C12."""
    figures = run(Crash(5.0, "node-1"), Crash(5.0, "node-2"), StoreFault(9.0, ("node-3",), "fail", 5.0))
    assert figures[OF_STILL_COUNTERS] == 2


def test_new_node_that_is_cut_off_founds_no_cluster() -> None:
    """C11."""
    assert run(Isolate(5.0, "node-3"), Restart(5.0, "node-3"))["clusters"] == 1


@pytest.mark.parametrize("seed", long_after(2, range(1, 11)))
def test_marked_node_commits_nothing(seed: int) -> None:
    """C11: its commits arrive after a new node has replaced the whole cluster. In some seeds, a claim stops them, too."""
    hang = StoreFault(5.0, ("node-1", "node-2"), "hang", 7.5)
    assert run(hang, Isolate(5.0, "node-3"), Restart(5.0, "node-3"), rate=2.0, seed=seed)["clusters"] == 2


@pytest.mark.long
@pytest.mark.parametrize("seed", [3, 6])
def test_one_cluster_commits_under_random_faults(seed: int) -> None:
    """C11, C12, D1 to D8."""
    assert run_plan(stored_members, SWARM.plan(seed)).figures["confirmed"] > 40


@pytest.mark.long
@pytest.mark.parametrize("seed", range(300))
def test_one_cluster_commits_in_many_seeds(seed: int) -> None:
    """C11, C12, D1 to D8."""
    assert run_plan(stored_members, SWARM.plan(seed)).figures["confirmed"] >= 24
