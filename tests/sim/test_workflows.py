"""Workflows in simulated clusters. The invariants of `tests.sim.workflow_invariants` judge each run."""

import pytest

from tests.helpers.fault_plans.runner import run_plan
from tests.sim.workflows import SWARM, workflows

FIGURES = (
    *("completed", "cancelled", "paused", "replayed actions", "repeated steps", "received notes", "compensating actions"),
    *("call", "group", "race", "timeout", "child", "cancelled child"),
)


def test_workflows_keep_their_guarantees_under_faults() -> None:
    """F1, F2, F3, F4, F5, F6, F7, F8, F9, F10, F11."""
    seeds = (6, 9, 16, 154)  # in 6, a replay leaves out a stored step; in 9, only a timer continues a trip
    reports = [run_plan(workflows, SWARM.plan(seed)) for seed in seeds]
    assert [name for name in FIGURES if not any(report.figures.get(name) for report in reports)] == []


@pytest.mark.long
@pytest.mark.parametrize("seed", range(300))
def test_workflows_keep_their_guarantees_in_many_seeds(seed: int) -> None:
    """F1, F2, F3, F4, F5, F6, F7, F8, F9, F10, F11."""
    assert run_plan(workflows, SWARM.plan(seed)).figures["starts"] > 0
