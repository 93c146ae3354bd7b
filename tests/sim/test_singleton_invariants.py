"""Invariants of singletons in simulated clusters (S8): they hold under faults, and detect planted bugs."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from casty_trio._cluster.singletons.placement import SingletonState
from casty_trio._cluster.singletons.routing import SingletonRouter
from casty_trio._cluster.singletons.singleton import SingletonManager
from tests.helpers.fault_plans.faults import Leave
from tests.helpers.fault_plans.observer import InvariantError, Life
from tests.helpers.fault_plans.plan import Plan, Swarm
from tests.helpers.fault_plans.runner import run_plan
from tests.sim.clustered import clustered, clustered_with_crashes
from tests.sim.planned import planned
from tests.sim.singletons import OneSingleton

LEAVES = (Leave(at=10.0, node="node-1", seconds=5.0), Leave(at=25.0, node="node-2", seconds=5.0))
PLANNED = Plan(seed=12, nodes=3, steps=LEAVES, length=35.0, calm=25.0)
BUSY = Plan(seed=55, nodes=3, steps=LEAVES, length=35.0, calm=40.0)
"""A plan in which an item is sent while no node runs the singleton."""
QUIET = Plan(seed=3, nodes=3, length=10.0, calm=20.0)


def test_singleton_runs_once_and_handles_all_items_without_faults() -> None:
    """S8: nodes start at the same time, and leave one after the other."""
    figures = run_plan(planned, PLANNED).figures
    assert figures["singletons started"] >= 2
    assert figures["singleton told"] > 50


@pytest.mark.long
@pytest.mark.parametrize("seed", [7, 8])
def test_singleton_runs_once_under_faults(seed: int) -> None:
    """S8: with pauses, partitions and crashes, it moves often."""
    assert run_plan(clustered_with_crashes, Swarm().plan(seed)).figures["singletons started"] >= 2


def see_nobody(self: SingletonState) -> list[int]:
    """Claim the singleton without waiting for other nodes."""
    return []


def do_nothing(self: Any, *_: Any) -> None:
    """Do nothing."""


@pytest.mark.long
@pytest.mark.parametrize(
    ("plan", "kind", "name", "bug", "seen"),
    [
        (PLANNED, SingletonState, "_others", see_nobody, "S8 one singleton.*runs the singleton, and so does node-"),
        (BUSY, SingletonRouter, "_hold", do_nothing, "S8 complete.*were not handled"),
        (
            QUIET,
            SingletonManager,
            "_start",
            do_nothing,
            "S8 singleton replies.*no reply of the singleton has come to node-1, node-2",
        ),
    ],
)
def test_planted_bug_of_the_singleton_is_a_violation(
    monkeypatch: pytest.MonkeyPatch, plan: Plan, kind: type[Any], name: str, bug: Callable[..., Any], seen: str
) -> None:
    """S8: two instances, lost messages, and no instance."""
    monkeypatch.setattr(kind, name, bug)
    with pytest.raises(InvariantError, match=seen):
        run_plan(clustered if plan is QUIET else planned, plan)


async def test_second_singleton_is_found_some_time_after_a_pause() -> None:
    """S8: a node was paused when the singleton started elsewhere, and continues although it was removed."""
    errors: list[Exception] = []
    awake, steady = {"a", "b"}, {"a": -100.0, "b": -100.0}
    nodes = SimpleNamespace(awake=awake)
    observer: Any = SimpleNamespace(nodes=nodes, has_not_crashed=lambda node: True, fail=errors.append)
    observer.undisturbed = lambda one, other: trio.current_time() - steady[one]
    cluster = SimpleNamespace(is_unconfirmed=lambda: False)
    system: Any = SimpleNamespace(_cluster=SimpleNamespace(cluster=cluster), cluster_state=SimpleNamespace(cluster=1))
    a, b = (Life(node, uid, system, 0.0) for uid, node in enumerate("ab", 1))
    one = OneSingleton()
    one.bind(observer)
    awake.remove("a")
    one.actor_started(a, "singleton")
    one.actor_started(b, "singleton")
    one.poll()
    awake.add("a")
    steady["a"] = trio.current_time()
    one.poll()
    assert errors == [], "the node may not know yet that it was removed"
    steady["a"] -= 6.0
    one.poll()
    assert "S8 one singleton: a" in str(errors[0])
    assert "it runs the singleton, and so does b" in str(errors[0])
    one.actor_stopped(a, "singleton")
    one.poll()
    assert len(errors) == 1
