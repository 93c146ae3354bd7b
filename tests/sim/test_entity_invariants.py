"""Invariants of simulated entities: two instances of an entity are found (S1), and each entity is asked (S3)."""

from types import SimpleNamespace
from typing import Any

import pytest
import trio

from tests.helpers.fault_plans.faults import Partition
from tests.helpers.fault_plans.observer import Life
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import Bench, run_plan
from tests.sim import entities
from tests.sim.clustered import clustered
from tests.sim.entities import OneInstance
from tests.testing.stories import A, B, Story, assert_violation, run_story


@pytest.fixture
def clusters(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """The number of the cluster of each node, by its name."""
    found: dict[str, int] = {}

    def system_of(life: Life) -> Any:
        return SimpleNamespace(
            cluster_state=SimpleNamespace(cluster=found[life.node]),
            _cluster=SimpleNamespace(cluster=SimpleNamespace(is_unconfirmed=lambda: False)),
        )

    monkeypatch.setattr(entities, "system_of", system_of)
    return found


def entity_starts_on(*names: str, at: float) -> Story:
    """A story in which an entity starts on one node after another."""

    async def story(bench: Bench) -> None:
        one = bench.observer.add(OneInstance())
        await trio.sleep_until(at)
        for name in names:
            life = bench.observer.life_of(name)
            assert life is not None
            one.actor_started(life, "cart")

    return story


def test_s1_second_instance_of_an_entity_is_a_violation(clusters: dict[str, int]) -> None:
    """This also holds during a partition, because one side must have stopped its entities, and for a node that has left the
    cluster.
    """
    clusters |= {A: 7, B: 7}
    assert_violation(
        "S1 one instance: node-2, 20.000000 s: cart starts, and runs on node-1", story=entity_starts_on(A, B, at=20)
    )
    assert_violation(
        "cart starts, and runs on node-1", Partition(5, ((A,), (B,)), 10.0), story=entity_starts_on(A, B, at=14)
    )
    run_story(story=entity_starts_on(A, A, at=20))
    clusters[A] = 0
    assert_violation("cart starts, and runs on node-1", story=entity_starts_on(A, B, at=20))


def test_s1_separate_clusters_may_each_run_an_entity(clusters: dict[str, int]) -> None:
    """Nodes that start without a connection to the cluster found another one."""
    clusters |= {A: 7, B: 8}
    run_story(story=entity_starts_on(A, B, at=20))


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, 9])
def test_s3_each_entity_is_asked_after_the_last_fault(seed: int) -> None:
    """The time without faults is a little more than twice the time that it takes to ask each entity once."""
    run_plan(clustered, Plan(seed=seed, nodes=3, length=8.0, calm=24.0))
