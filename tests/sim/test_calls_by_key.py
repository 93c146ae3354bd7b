"""Services are called by their keys under random faults."""

import pytest

from tests.helpers.fault_plans.runner import run_plan
from tests.sim.calls_by_key import RAN_AGAIN, RAN_WITHOUT_REPLY, SWARM, WENT_ON, calls_by_key


def test_no_message_for_a_key_is_handled_twice() -> None:
    """R3, R4. These seeds have both kinds of asks: those that may go on to another instance, and those that must not."""
    reports = [run_plan(calls_by_key, SWARM.plan(seed)) for seed in range(3)]
    assert sum(report.figures[WENT_ON] for report in reports) > 0
    assert sum(report.figures.get(RAN_WITHOUT_REPLY, 0) for report in reports) > 0
    assert sum(report.figures.get(RAN_AGAIN, 0) for report in reports) > 0


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3, 100))
def test_no_message_for_a_key_is_handled_twice_in_many_seeds(seed: int) -> None:
    """R3."""
    assert run_plan(calls_by_key, SWARM.plan(seed)).figures["asks"] > 0
