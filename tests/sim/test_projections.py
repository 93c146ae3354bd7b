"""Singletons, leases and projections under random faults (S8, D12), and planted bugs that the invariants have to find."""

import pytest

from casty_trio._cluster.singletons.lease import LeaseHolder
from casty_trio._durable.engine.events.projections import ProjectionRun
from tests.helpers.fault_plans.faults import Leave
from tests.helpers.fault_plans.observer import InvariantError
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import run_plan
from tests.helpers.long_cases import long_after
from tests.sim.projections import SWARM, projections


@pytest.mark.parametrize("seed", long_after(1, range(200)))
def test_singletons_leases_and_projections_survive_random_faults(seed: int) -> None:
    """S8, D12."""
    assert run_plan(projections, SWARM.plan(seed)).figures["events projected"] > 0


@pytest.mark.long
def test_singleton_that_ignores_its_lease_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def pretend(*_: object) -> bool:
        return True

    monkeypatch.setattr(LeaseHolder, "_call", pretend)
    with pytest.raises(InvariantError, match="without the lease"):
        run_plan(projections, Plan(seed=1, nodes=1, length=5.0, calm=10.0))


@pytest.mark.long
def test_projection_that_skips_events_after_a_move_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    def too_far(self: ProjectionRun) -> int:
        return self._reader.position + 2

    monkeypatch.setattr(ProjectionRun, "position", property(too_far))
    leaves = (Leave(at=5.0, node="node-1", seconds=1.0), Leave(at=10.0, node="node-2", seconds=1.0))
    with pytest.raises(InvariantError, match="the projection has got the positions"):
        run_plan(projections, Plan(seed=1, nodes=2, steps=leaves, length=20.0, calm=10.0))
