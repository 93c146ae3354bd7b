"""Invented histories of a cluster, on which the invariants are checked."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from casty_trio import ActorSystem
from casty_trio.testing import SimulatedEnv, Simulation, simulate
from tests.helpers.fault_plans.observer import InvariantError
from tests.helpers.fault_plans.plan import Plan
from tests.helpers.fault_plans.runner import Bench
from tests.sim.memberships import MembershipInvariant, ObservedView

A, B, C = "node-1", "node-2", "node-3"

Story = Callable[[Bench], Awaitable[object]]


def run_story(*steps: Any, story: Story, length: float = 30.0, **settings: Any) -> Bench:
    """Run a plan on nodes that are actor systems, and call a story one second after the start. Returns the bench."""
    benches: list[Bench] = []

    async def scenario(sim: Simulation) -> None:
        bench = Bench(sim, Plan(1, nodes=3, steps=steps, length=length, calm=10))
        benches.append(bench)
        for name, value in settings.items():
            setattr(bench, name, value)

        async def node(env: SimulatedEnv, name: str) -> None:
            async with ActorSystem("bench", env=env) as system:
                bench.observer.attach(name, system)
                await bench.told_to_leave(name)

        async def run_after_start() -> None:
            await trio.sleep(1)
            await story(bench)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_after_start)
            await bench.run(lambda bench: node)

    simulate(scenario, 1)
    return benches[0]


def assert_violation(match: str, *steps: Any, story: Story, **settings: Any) -> None:
    """Run a story that must end with this violation of an invariant."""
    with pytest.raises((InvariantError, ExceptionGroup)) as caught:
        run_story(*steps, story=story, **settings)
    error = caught.value.exceptions[0] if isinstance(caught.value, ExceptionGroup) else caught.value
    assert isinstance(error, InvariantError)
    assert match in str(error)


def equal_views(**changes: Any) -> Story:
    """A story in which all nodes have the same view: all are up, and the first one is the leader.

    Parameters:
        changes: ``change`` is a function that changes the view of a node. It gets the name, the view and the uid.
    """

    async def see(bench: Bench) -> None:
        def views() -> dict[str, ObservedView]:
            living = bench.observer.living()
            up = tuple(sorted((life.uid, "up") for life in living))
            return {life.node: change(life.node, ObservedView(up, living[0].uid, 7), life.uid) for life in living}

        change = changes.get("change", lambda node, view, uid: view)
        bench.observer.add(MembershipInvariant(views, settle=5.0))

    return see
