"""Queues and schedules in simulated clusters. The invariants of `tests.sim.job_invariants` judge each run."""

from __future__ import annotations

import pytest

from tests.fault_plans.runner import run_plan
from tests.sim.jobs import SWARM, jobs

pytestmark = pytest.mark.extended

FIGURES = (
    *("admissions up to the limit", "admissions up to the limit_per_key", "ordered pairs", "told starts", "children"),
    *("paused by a bug", "paused by old code", "paused by crashes", "runs of lost nodes", "messages", "checks of progress"),
    *("returns", "cancelled", "deleted", "changes of limits", "planned times"),
)


def test_queues_and_schedules_keep_their_guarantees_under_faults() -> None:
    """F1, F2, J1, J2, J3, J4, J7."""
    # In 10, nodes only leave and join. In 225, an operator deletes workflows that have a place.
    reports = [run_plan(jobs, SWARM.plan(seed)) for seed in (4, 10, 225)]
    assert [name for name in FIGURES if not any(report.figures.get(name) for report in reports)] == []


@pytest.mark.long
@pytest.mark.parametrize("seed", range(300))
def test_queues_and_schedules_keep_their_guarantees_in_many_seeds(seed: int) -> None:
    """F1, F2, J1, J2, J3, J4, J7."""
    assert run_plan(jobs, SWARM.plan(seed)).figures["planned times"] > 0
