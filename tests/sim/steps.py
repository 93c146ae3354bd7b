"""Cancels a scenario at each of its steps, and checks that no task or listener remains (L3)."""

from collections.abc import Awaitable, Callable

import trio

from casty_trio.testing import Conditions, Simulation, simulate
from tests.sim.shop import running_tasks

Scenario = Callable[[Simulation], Awaitable[None]]

INTERVAL = 0.000_2
"""Seconds between two cancellations ``by`` time."""

MAX_STEPS = 400


def assert_nothing_is_left(by: str, scenario: Scenario) -> None:
    """Run a scenario repeatedly in its own simulation, and cancel it a little later each time.

    Parameters:
        by: the unit of the delay: ``"steps"`` of the scheduler, or ``"time"``.
        scenario: an async function with one run of the scenario.
    """
    assert 20 < simulate(lambda sim: count_lives(sim, by, scenario), 5).value < MAX_STEPS


async def count_lives(sim: Simulation, by: str, scenario: Scenario, *, rest: float = 0.0) -> int:
    """Count how often a scenario is cancelled before it ends by itself.

    Parameters:
        rest: the maximum seconds for which its last messages may be on their way.
    """
    if by == "steps":
        sim.network.set_conditions(Conditions(delay=(0, 0)))  # everything happens at one time, step by step
    before, listeners = running_tasks(), _count_listeners(sim)
    for steps in range(MAX_STEPS):
        async with trio.open_nursery() as nursery:
            with trio.CancelScope() as scope:
                nursery.start_soon(_cancel_after, steps, by, scope)
                await scenario(sim)
            nursery.cancel_scope.cancel()
        if rest:
            await trio.sleep(rest)
        assert running_tasks() == before, running_tasks() - before
        assert _count_listeners(sim) == listeners
        if not scope.cancelled_caught:
            return steps
    raise AssertionError("the scenario never ends")


async def _cancel_after(steps: int, by: str, scope: trio.CancelScope) -> None:
    if by == "time":
        await trio.sleep(steps * INTERVAL)
    else:
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
    scope.cancel()


def _count_listeners(sim: Simulation) -> str:
    return repr(sim.network).partition(" listeners")[0]
