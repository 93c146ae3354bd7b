"""The callers that measure durable counters and workflows in the same way on each framework. They run on asyncio.

Frameworks differ in speed by a factor of a hundred, so the callers work for a fixed time instead of a fixed count.
"""

import asyncio
import time
import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial

from tests.tools.bench.programs.measuring import (
    CALL_TURNS,
    CALLERS,
    TURN_SECONDS,
    WORKFLOW_SECONDS,
    WORKFLOW_STEPS,
    WORKFLOW_WARM_UP_SECONDS,
    Result,
    check,
)

AddOne = Callable[[str, str | None], Awaitable[int]]
"""Adds 1 to the counter with this id, with an idempotency key or without, and returns the stored total."""

RunWorkflow = Callable[[str, int], Awaitable[int]]
"""Starts the workflow with this id, in which each step adds 1 to the number, and returns its result."""

Operation = Callable[[], Awaitable[object]]

LOADS = {
    "call": (1, 1),
    "call_64": (CALLERS, CALLERS),
    "busy_call": (CALLERS, 1),
    "keyed_call_64": (CALLERS, CALLERS),
}
"""The number of callers and of counters for each figure."""
COMPARED_LOADS = ("call", "call_64", "busy_call")


class Callers:
    """Callers that each repeat an operation, and wait for its result."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._operations = operations
        self._done = 0
        self._seconds = 0.0

    async def work(self, seconds: float) -> None:
        """Run each operation at least once, and until the time is over."""
        start = time.perf_counter()
        await asyncio.gather(*(self._repeat(operation, start + seconds) for operation in self._operations))
        self._seconds += time.perf_counter() - start

    async def _repeat(self, operation: Operation, end: float) -> None:
        while True:
            await operation()
            self._done += 1
            if time.perf_counter() >= end:
                return

    @property
    def rate(self) -> float:
        return self._done / self._seconds


async def rates(contenders: Mapping[str, Sequence[Operation]]) -> Result:
    """The operations per second of each group of callers, after a warm-up.

    Several groups take short turns, so that changes in the speed of the machine affect them alike.
    """
    turns = CALL_TURNS if len(contenders) > 1 else 1
    for operations in contenders.values():
        await Callers(operations).work(2 * TURN_SECONDS)
    groups = {key: Callers(operations) for key, operations in contenders.items()}
    for _ in range(turns):
        for group in groups.values():
            await group.work(TURN_SECONDS * CALL_TURNS / turns)
    return {key: group.rate for key, group in groups.items()}


class Counters:
    """New counters of one framework, and the number of confirmed calls of each."""

    def __init__(self, add_one: AddOne, count: int, *, keyed: bool) -> None:
        self._add_one = add_one
        self._keyed = keyed
        self._confirmed = {uuid.uuid4().hex: 0 for _ in range(count)}

    def operations(self, callers: int) -> Sequence[Operation]:
        return [partial(self._call, counter) for counter in self._confirmed] * (callers // len(self._confirmed))

    async def _call(self, counter: str) -> None:
        await self._add_one(counter, uuid.uuid4().hex if self._keyed else None)
        self._confirmed[counter] += 1

    async def verify(self) -> None:
        """Fail unless each call has taken effect once, and a repeated key has no effect."""
        totals = await asyncio.gather(*(self._add_one(counter, None) for counter in self._confirmed))
        for total, confirmed in zip(totals, self._confirmed.values(), strict=True):
            check(total, confirmed + 1)
        if self._keyed:
            counter, key = next(iter(self._confirmed)), uuid.uuid4().hex
            check(await self._add_one(counter, key), await self._add_one(counter, key))


async def measure_counters(contenders: Mapping[str, AddOne], loads: Iterable[str] = COMPARED_LOADS) -> Result:
    """Measure each load. The names of the contenders are the prefixes of their figures."""
    result: Result = {}
    for load in loads:
        (callers, count), keyed = LOADS[load], load.startswith("keyed")
        counters = {f"{name}{load}_per_s": Counters(add_one, count, keyed=keyed) for name, add_one in contenders.items()}
        result |= await rates({key: each.operations(callers) for key, each in counters.items()})
        for each in counters.values():
            await each.verify()
    return result


async def measure_workflows(run_workflow: RunWorkflow) -> Result:
    """Measure one caller and many. Each starts a new workflow when it has the result of its last one."""

    async def run_one() -> None:
        check(await run_workflow(uuid.uuid4().hex, 0), WORKFLOW_STEPS)

    result: Result = {}
    for key, count in (("workflow_per_s", 1), ("workflow_64_per_s", CALLERS)):
        await Callers([run_one] * count).work(WORKFLOW_WARM_UP_SECONDS)
        callers = Callers([run_one] * count)
        await callers.work(WORKFLOW_SECONDS[count])
        result[key] = callers.rate
    return result
