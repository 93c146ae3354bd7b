"""Simulated restarts and firewalls. The invariants of `restarts` judge each run."""

from unittest.mock import patch

import pytest

from casty_trio._cluster.membership.bootstrap import Bootstrap
from casty_trio._cluster.membership.service import ClusterService
from tests.helpers.fault_plans.faults import Firewall, Kill, Slow
from tests.helpers.fault_plans.observer import InvariantError
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import run_plan
from tests.sim.restarts import SWARM, restarts

FIREWALL = Plan(seed=0, nodes=3, steps=(Firewall(3.0, "node-1"),), length=15.0, calm=5.0)

RESTARTED = ("node-2", "node-3")
DISTANCE = tuple(Slow(3.0, name, "node-1", (0.05, 0.05)) for name in RESTARTED)
SEEDS_RESTART = Plan(seed=0, nodes=3, steps=(*DISTANCE, *(Kill(3.0, name, 1.0) for name in RESTARTED)), length=6.0, calm=5.0)


def test_no_two_instances_work_on_both_sides_of_a_firewall() -> None:
    """C6."""
    figures = run_plan(restarts, FIREWALL).figures
    assert figures["singletons started"] >= 2
    assert figures["rooms started"] > 4


@pytest.mark.long
def test_successor_that_does_not_wait_for_a_firewall_is_found() -> None:
    with patch.object(ClusterService, "_extra_margins", return_value={}), pytest.raises(InvariantError, match="singleton"):
        run_plan(restarts, FIREWALL)


@pytest.mark.long
def test_second_cluster_of_restarted_seeds_is_found() -> None:
    with (
        patch.object(Bootstrap, "_may_miss_cluster", return_value=False),
        pytest.raises(InvariantError, match="second cluster"),
    ):
        run_plan(restarts, SEEDS_RESTART)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_one_instance_works_under_random_restarts(seed: int) -> None:
    """C2, C4, C6."""
    assert run_plan(restarts, SWARM.plan(seed)).faults.total() > 1
