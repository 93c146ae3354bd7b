"""100 000 workflows wait for a message on one node with PostgreSQL: the time to start them, and the memory of the node.

python -m tests.tools.bench.programs.waiting_workflows [WORKFLOWS]

One process starts them. A second one takes its place, and wakes one of a hundred. The program fails if waiting workflows
stay in memory. Python seldom returns memory to the operating system, so the number of its allocated blocks decides.
"""

import gc
import subprocess
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta

import anyio

from casty_trio import ClusteredActorSystem, Workflow, step
from tests.tools.bench.programs.measuring import CALLERS, Result, check, measure_seconds, print_result, resident_kib, run
from tests.tools.bench.programs.serving import new_store

WORKFLOWS = 100_000
WOKEN_EVERY = 100
VARYING_BLOCKS = 5_000
"""The allocated blocks of an idle node rise and fall by nearly this number. A small leak shows only in a large run."""
QUIET_SECONDS = 35
"""Seconds to wait. This is longer than any timer that a node sets for a workflow that has work."""


@dataclass
class Approval:
    amount: int


class Waiting(Workflow[int, int]):
    @step()
    async def increment(self, number: int) -> int:
        return number + 1

    async def run(self, number: int) -> int:
        number = await self.increment(number)
        approval = await self.ctx.receive(Approval, timeout=timedelta(days=1))
        return number + (approval.amount if approval else 0)


@asynccontextmanager
async def open_node(store: str) -> AsyncGenerator[ClusteredActorSystem]:
    async with ClusteredActorSystem("bench", store=store) as system:
        system.serve(Waiting)
        await system.wait_for(1)
        yield system


async def for_each(numbers: Iterable[int], call: Callable[[int], Awaitable[None]]) -> None:
    remaining = iter(numbers)

    async def work() -> None:
        for number in remaining:
            await call(number)

    async with anyio.create_task_group() as tasks:
        for _ in range(CALLERS):
            tasks.start_soon(work)


def running(system: ClusteredActorSystem) -> int:
    return system.report().type("Waiting").running


def memory(system: ClusteredActorSystem, moment: str) -> Result:
    gc.collect()
    figures = {"running": running(system), "mib": resident_kib() / 1024, "blocks": sys.getallocatedblocks()}
    return {f"{moment}_{name}": value for name, value in figures.items()}


async def start_all(store: str, count: int) -> None:
    """Start the workflows in two halves. The first one fills the bounded caches, so the second one must add nothing."""
    async with open_node(store) as system:

        async def start(number: int) -> None:
            check(await system.workflow(Waiting, str(number)).start(number), True)

        result = memory(system, "empty")
        for moment, numbers in (("half", range(count // 2)), ("all", range(count // 2, count))):
            with measure_seconds(result, f"{moment}_start_s"):
                await for_each(numbers, start)
            result[f"{moment}_running_at_last_start"] = running(system)
            with measure_seconds(result, f"{moment}_passivation_s"), anyio.fail_after(600):
                while running(system):  # noqa: ASYNC110 - no event announces it
                    await anyio.sleep(1)
            result |= memory(system, moment)
            print_result(result)
        if result["all_blocks"] - result["half_blocks"] > max(count / 10, VARYING_BLOCKS):
            raise AssertionError("waiting workflows keep objects in memory")


async def wake_some(store: str, count: int) -> None:
    async with open_node(store) as system:

        async def wake(number: int) -> None:
            workflow = system.workflow(Waiting, str(number))
            await workflow.send(Approval(10))
            check(await workflow.result(), number + 11)

        await anyio.sleep(QUIET_SECONDS)
        result, woken = memory(system, "restarted"), range(0, count, WOKEN_EVERY)
        check(running(system), 0)
        with measure_seconds(result, "wake_s"):
            await for_each(woken, wake)
        print_result(result)
        check(sum([1 async for _ in system.find(Waiting, status="running")]), count - len(woken))


def main(count: int) -> None:
    with new_store("postgres") as store:
        for phase in ("start", "wake"):
            subprocess.run(
                [sys.executable, "-m", "tests.tools.bench.programs.waiting_workflows", phase, store, str(count)], check=True
            )


if __name__ == "__main__":
    if len(sys.argv) > 2:
        run(start_all if sys.argv[1] == "start" else wake_some, sys.argv[2], int(sys.argv[3]))
    else:
        main(int(sys.argv[1]) if len(sys.argv) > 1 else WORKFLOWS)
