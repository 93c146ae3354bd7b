"""Invariants of service listings in simulated clusters (R1, R2): they hold under faults, and detect planted bugs."""

from collections.abc import Callable
from math import inf
from typing import Any

import pytest

from casty_trio._base.interfaces.services import Listing
from casty_trio._client.listings import ClientListings
from casty_trio._cluster.receptionist.registry import Registry
from tests.helpers.fault_plans.faults import Crash, Isolate, Kill, Partition, Restart
from tests.helpers.fault_plans.observer import InvariantError
from tests.helpers.fault_plans.plan import Plan, Swarm
from tests.helpers.fault_plans.runner import run_plan
from tests.sim.clustered import clustered, clustered_with_crashes

PLAN = Plan(seed=3, nodes=3, length=10.0, calm=20.0)


@pytest.mark.long
def test_listings_are_correct_without_faults() -> None:
    """R1: `tests.sim.swarm` checks it with faults."""
    figures = run_plan(clustered, PLAN).figures
    assert figures["services"] > 10
    assert figures["listings"] > 20


CRASHES_AND_PARTITIONS = Swarm(
    kinds=(Crash, Kill, Restart, Partition, Isolate), chance=1.0, nodes=(3, 3), length=(30.0, 40.0)
)


@pytest.mark.long
@pytest.mark.parametrize("seed", [4, 5])
def test_listings_are_correct_after_crashes_and_partitions(seed: int) -> None:
    """R1, R2: nodes and clients list exactly the running actors."""
    plan = CRASHES_AND_PARTITIONS.plan(seed)
    assert {step.kind for step in plan.steps} & {"Crash", "Kill", "Restart"}
    assert {step.kind for step in plan.steps} & {"Isolate", "Partition"}
    figures = run_plan(clustered_with_crashes, plan).figures
    assert figures["services"] > 20
    assert figures["clients"] == 3


def ignore_changes(self: ClientListings, body: object) -> None:
    """Accept only the first listing."""
    if not self._by_key:
        ON_FRAME(self, body)


ON_FRAME: Any = ClientListings.on_frame


@pytest.mark.long
def test_client_that_misses_changes_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    """R1."""
    monkeypatch.setattr(ClientListings, "on_frame", ignore_changes)
    with pytest.raises(InvariantError, match=r"R1 listings.*to its client, <ClusterClient of bench.*it lists"):
        run_plan(clustered, PLAN)


def keep_entry(self: Registry, entry: Any) -> bool:
    return False


def never_compare(self: Registry, now: float) -> list[Any]:
    self.next_wakeup = inf
    return []


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "bug", "seen"),
    [
        ("remove", keep_entry, r"missing are \[\], and gone are \[/\$"),
        ("flush", lambda self: [], r"missing are \[/\$"),
    ],
)
def test_registry_with_stale_or_missing_services_is_a_violation(
    monkeypatch: pytest.MonkeyPatch, name: str, bug: Callable[..., Any], seen: str
) -> None:
    """R1."""
    monkeypatch.setattr(Registry, name, bug)
    if name == "flush":
        monkeypatch.setattr(Registry, "tick", never_compare)
    with pytest.raises(InvariantError, match=f"R1 listings.*{seen}"):
        run_plan(clustered, PLAN)


def test_repeated_listing_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    """R2."""
    monkeypatch.setattr(Listing, "__eq__", lambda self, other: False)
    monkeypatch.setattr("tests.sim.services._same", lambda one, other: True)
    with pytest.raises(InvariantError, match=r"R1 listings.*receives the same listing twice"):
        run_plan(clustered, PLAN)
