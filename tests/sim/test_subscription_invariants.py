"""Subscriptions in simulated clusters: none outlives its actor (L13)."""

import pytest

from casty_trio._actors.services import local_receptionist
from tests.helpers.fault_plans.faults import Leave
from tests.helpers.fault_plans.observer import InvariantError
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import run_plan
from tests.sim.clustered import clustered

LEAVE = Leave(at=10.0, node="node-1", seconds=5.0)
PLAN = Plan(seed=3, nodes=2, steps=(LEAVE,), length=15.0, calm=25.0)


def test_no_subscription_outlives_its_entity() -> None:
    """L13: entities subscribe to events and listings, and are passivated."""
    assert run_plan(clustered, PLAN).figures["peak subscriptions"] > 4


def test_subscription_that_outlives_its_actor_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_receptionist, "subscriber_of", lambda ref: ref)
    with pytest.raises(InvariantError, match=r"L13 subscriptions.*a subscription of /entity/e\d is left"):
        run_plan(clustered, PLAN)
