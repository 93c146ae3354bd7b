"""`check_workflow` compares the values that a scenario returns."""

from contextlib import nullcontext
from itertools import count

import pytest

from casty_trio import Workflow, step
from casty_trio.testing import CrashingSystem, WorkflowCheckError, check_workflow


class Early(Workflow[None, None], name="Order"):
    def __init__(self, charges: dict[str, int]) -> None:
        self.charges = charges

    @step
    async def charge(self) -> None:
        self.charges["early"] = 1

    async def run(self, _: None) -> None:
        await self.charge()
        await self.ctx.sleep(60)


class Late(Workflow[None, None], name="Order", retired=["charge"]):
    def __init__(self, charges: dict[str, int]) -> None:
        self.charges = charges

    @step
    async def charge_late(self) -> None:
        self.charges["late"] = 1

    async def run(self, _: None) -> None:
        await self.ctx.sleep(60)
        await self.charge_late()


@pytest.mark.parametrize("case", ["dict", "list", "checked"])
def test_deploy_with_both_effects_warns_unless_the_scenario_has_a_check(case: str) -> None:
    async def scenario(system: CrashingSystem) -> object:
        charges: dict[str, int] = {}
        system.serve(Early, charges)
        system.serve_after_crash(Late, charges)
        if case == "checked":
            system.check_at_end(lambda: None)
        await system.workflow(Early, "1").start()
        await system.workflow(Early, "1").result()
        return charges if case == "dict" else list(charges)

    with nullcontext() if case == "checked" else pytest.warns(UserWarning, match="effects of both versions.*early.*late"):
        check_workflow(scenario, cancel=False)


def test_attributes_in_slots_are_compared() -> None:
    numbers = count()

    class Receipt:
        __slots__ = ("number", "unset")

        def __init__(self) -> None:
            self.number = next(numbers)

    async def scenario(system: CrashingSystem) -> object:
        system.serve(Early, {})
        await system.workflow(Early, "1").start()
        return Receipt()

    with pytest.raises(WorkflowCheckError, match=r"instead of Receipt\(number=0\)"):
        check_workflow(scenario)
