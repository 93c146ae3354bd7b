"""Partitions of simulated nodes with a store. The invariants of `tests.sim.store_splits` judge each run."""

import random

import pytest

from tests.helpers.fault_plans.faults import Partition
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import run_plan
from tests.sim.store_splits import (
    CHECK_TIME,
    SETTLED_AFTER,
    SWARM,
    MinorityKeepsStore,
    NewNodeKeepsStore,
    OnlyStoreIsReached,
    split,
    store_splits,
)


def run(kind: type[Partition], seconds: float) -> dict[str, float]:
    """Split three nodes, and return the figures."""
    steps = tuple(split(kind, ["node-3", "node-1", "node-2"], 3.0, seconds, random.Random(1)))
    return run_plan(store_splits, Plan(1, nodes=4, steps=steps, length=3.0 + seconds, calm=1.0)).figures


@pytest.mark.parametrize("kind", [MinorityKeepsStore, NewNodeKeepsStore])
def test_majority_reads_see_all_writes_whichever_side_keeps_the_store(kind: type[Partition]) -> None:
    """V3, D6."""
    assert run(kind, 22.0)["majority reads"] > 0


def test_nodes_that_reach_only_the_store_settle_on_one_side() -> None:
    """C12, D6."""
    figures = run(OnlyStoreIsReached, SETTLED_AFTER + CHECK_TIME)
    assert (figures["hosts that are served in a split"], figures["nodes that refuse in a split"]) == (2, 2)


@pytest.mark.long
@pytest.mark.parametrize("seed", [5386, *range(200)])
def test_splits_keep_the_guarantees_in_many_seeds(seed: int) -> None:
    """V3, C12, D6."""
    assert run_plan(store_splits, SWARM.plan(seed)).figures["returned calls"] > 0
