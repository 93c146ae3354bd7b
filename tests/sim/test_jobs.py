"""Queues and schedules in simulated clusters. The invariants of `tests.sim.job_invariants` judge each run."""

from collections import Counter

import pytest

from tests.helpers.fault_plans.runner import run_plan
from tests.sim.jobs import SWARM, jobs

FIGURES = (
    *("admissions up to the limit", "admissions up to the limit_per_key", "ordered pairs", "told starts", "children"),
    *("paused by a bug", "paused by old code", "paused by crashes", "runs of lost nodes", "messages", "checks of progress"),
    *("returns", "cancelled", "deleted", "changes of limits", "planned times", "jobs without a limit"),
)


def test_queues_and_schedules_keep_their_guarantees_under_faults() -> None:
    """F1, F2, J1, J2, J3, J4, J7."""
    # In 13, commits arrive late. In 14, a clock is wrong. In 56, a node is removed between a commit and its step.
    # In 0, a node joins after a schedule has started a workflow. In 20, a workflow waits behind a deleted one.
    figures = Counter[str]()
    for seed in (0, 13, 14, 20, 56):
        figures.update(run_plan(jobs, SWARM.plan(seed)).figures)
    for seed in (24, 30, 47, 48, 50, *range(1, 10)):  # each change of the package moves the rare cases to other seeds
        if not all(figures[name] for name in FIGURES):
            figures.update(run_plan(jobs, SWARM.plan(seed)).figures)
    assert [name for name in FIGURES if not figures[name]] == []


@pytest.mark.parametrize("seed", [2, 7], ids=["the store", "everything"])
def test_healthy_nodes_do_the_work_during_a_long_loss(seed: int) -> None:
    """D5, F9."""
    figures = run_plan(jobs, SWARM.plan(seed)).figures
    assert figures["runs of lost nodes"] > 0
    assert figures["checks during a loss"] > 0


@pytest.mark.parametrize("seed", [1716, 266], ids=["stays alone", "accepts old requests to join"])
def test_lone_node_that_is_replaced_during_a_pause_starts_no_step(seed: int) -> None:
    """F1. In these seeds, the first node is paused directly after a commit, before the others have joined."""
    assert run_plan(jobs, SWARM.plan(seed)).figures["runs of lost nodes"] > 0


@pytest.mark.long
@pytest.mark.parametrize("seed", range(300))
def test_queues_and_schedules_keep_their_guarantees_in_many_seeds(seed: int) -> None:
    """F1, F2, J1, J2, J3, J4, J7."""
    assert run_plan(jobs, SWARM.plan(seed)).figures["planned times"] > 0
