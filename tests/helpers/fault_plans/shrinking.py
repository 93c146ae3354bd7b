"""`shrink` searches for the smallest plan of faults that still fails.

It removes faults first, then unusual settings, nodes and time. Each attempt is a whole run, so their number is limited.
"""

from collections.abc import Callable
from dataclasses import fields, replace
from itertools import count
from math import inf
from typing import Any

from casty_trio.errors import UsageError
from tests.helpers.fault_plans.observer import InvariantError
from tests.helpers.fault_plans.plan import Knobs, Plan
from tests.helpers.fault_plans.runner import Setup, run_plan

TRIES = 200
"""Default number of attempts."""

MIN_NODES = 3
"""Minimum number of nodes, because two cannot form a majority."""


def shrink(setup: Setup, plan: Plan, *, tries: int = TRIES) -> Plan:
    """Search for the smallest plan that fails in the same way: with the same invariant, or the same class of error.

    Parameters:
        setup: the setup, as for `run_plan`.
        plan: a plan that fails.
        tries: the maximum number of smaller plans to run.

    Raises:
        UsageError: the plan does not fail.

    Examples:
        >>> print(shrink(setup, Swarm().plan(seed=7)))
    """
    failure = _failure(setup, plan)
    attempts = count(1)
    if failure is None:
        raise UsageError("the plan does not fail, so there is nothing to search for")

    def still_fails(smaller: Plan) -> bool:
        return next(attempts) <= tries and _failure(setup, smaller) == failure

    while (smaller := _simplify(_remove_steps(plan, still_fails), still_fails)) != plan:
        plan = smaller
    return plan


def _failure(setup: Setup, plan: Plan) -> object:
    """The name of the violated invariant, or the classes of another error and its cause; None if the plan does not fail."""
    try:
        run_plan(setup, plan)
    except InvariantError as error:
        return error.invariant
    except Exception as error:  # noqa: BLE001 - any error of the program under test
        return type(error), type(error.__cause__)
    return None


def _remove_steps(plan: Plan, fails: Callable[[Plan], bool]) -> Plan:
    """Remove faults in ever smaller groups, until no single one can be removed (delta debugging)."""
    size = len(plan.steps)
    while size:
        for start in reversed(range(0, len(plan.steps), size)):
            smaller = replace(plan, steps=plan.steps[:start] + plan.steps[start + size :])
            if len(smaller.steps) < len(plan.steps) and fails(smaller):
                plan = smaller
        size = min(size // 2, len(plan.steps))
    return plan


def _simplify(plan: Plan, fails: Callable[[Plan], bool]) -> Plan:
    """Try to use default settings, fewer nodes and less time. Each simplification is tried once."""

    def attempt(smaller: Plan) -> Plan:
        return smaller if smaller != plan and fails(smaller) else plan

    for each in fields(Knobs):
        usual: dict[str, Any] = {each.name: getattr(Knobs(), each.name)}
        plan = attempt(replace(plan, knobs=replace(plan.knobs, **usual)))
    for _ in range(4):
        if plan.nodes > MIN_NODES and not any(plan.names[-1] in step.nodes for step in plan.steps):
            plan = attempt(replace(plan, nodes=plan.nodes - 1))
    end = max((step.at + (step.lasts if step.lasts < inf else 0.0) for step in plan.steps), default=0.0)
    return attempt(replace(plan, length=min(plan.length, end + 1.0)))
