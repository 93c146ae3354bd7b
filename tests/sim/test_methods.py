"""Entities with methods in simulated clusters. The invariants of `tests.sim.method_invariants` judge each run."""

import pytest

from tests.helpers.fault_plans.runner import run_plan
from tests.helpers.long_cases import long_after
from tests.sim.methods import SWARM, methods

FIGURES = ("stored sale", "stored copy", "stored reminder", "repeated nested calls", "repeated keys", "followed events")


@pytest.mark.parametrize("seed", [10, 11, 13])
def test_simulation_uses_all_features_of_methods(seed: int) -> None:
    """E1, E2, E3, E4, E5."""
    figures = run_plan(methods, SWARM.plan(seed)).figures
    assert [name for name in (*FIGURES, "searches", "shared commits") if not figures.get(name)] == []


@pytest.mark.parametrize("seed", long_after(1, range(20)))
def test_methods_keep_their_guarantees_under_faults(seed: int) -> None:
    """E1, E2, E3, E4, E5. The mutants use these seeds: only about one in four shows an index that is stored too late."""
    assert run_plan(methods, SWARM.plan(seed)).figures["runs"] > 0


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20, 300))
def test_methods_keep_their_guarantees_in_many_seeds(seed: int) -> None:
    """E1, E2, E3, E4, E5."""
    assert run_plan(methods, SWARM.plan(seed)).figures["runs"] > 0
