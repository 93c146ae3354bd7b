"""The CPU time and the written bytes of workflows, on one node with SQLite. The caller is in the same process.

python -m tests.bench.programs.workflow_costs {steps,children,agent,short}
"""

from __future__ import annotations

import sys
import time
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path

import anyio

from casty_trio import ClusteredActorSystem, Workflow, step
from tests.bench.programs.measuring import AGENT_TURNS, FAN_OUTS, WORKFLOW_STEPS, Result, check, print_result, run
from tests.bench.programs.serving import new_store
from tests.bench.programs.waiting_workflows import for_each
from tests.bench.programs.workflows import Steps

MIN_OPERATIONS = 2_000
"""A small fan-out is repeated until it has this many operations, so that it includes checkpoints of SQLite, too."""

SHORT_WORKFLOWS = 500


class StepFanOut(Workflow[int, int]):
    @step()
    async def increment(self, number: int) -> int:
        return number + 1

    async def operation(self, number: int) -> int:
        return await self.increment(number)

    async def run(self, width: int) -> int:
        results: list[int] = []

        async def collect(number: int) -> None:
            results.append(await self.operation(number))

        async with anyio.create_task_group() as group:
            for number in range(width):
                group.start_soon(collect, number)
        return sum(results)


class Increment(Workflow[int, int]):
    async def run(self, number: int) -> int:
        return number + 1


class ChildFanOut(StepFanOut):
    async def operation(self, number: int) -> int:
        return await self.ctx.child(Increment, number)


@dataclass
class Message:
    role: str
    text: str


class Agent(Workflow[int, int]):
    """Passes the whole conversation to a step in each turn. Then it waits for the user."""

    @step()
    async def think(self, messages: list[Message]) -> list[Message]:
        return [Message("assistant", "a" * 300), Message("tool", "b" * 300)]

    async def run(self, turns: int) -> int:
        messages: list[Message] = []
        for _ in range(turns):
            messages += await self.think(messages)
        await self.ctx.receive(Message)
        return len(messages) // 2


@asynccontextmanager
async def open_node(store: str) -> AsyncGenerator[ClusteredActorSystem]:
    async with ClusteredActorSystem("bench", store=store) as system:
        for cls in (StepFanOut, ChildFanOut, Increment, Agent, Steps):
            system.serve(cls)
        await system.wait_for(1)
        yield system


def written_bytes() -> int:
    """The bytes that this process has passed to the system calls for writing."""
    counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text(encoding="ascii").splitlines())
    return int(counters["wchar"])


@contextmanager
def cost(result: Result, name: str, count: int) -> Generator[None]:
    """Add the CPU time and the written bytes of one repetition to ``result``, for a block with ``count`` of them."""
    seconds, written = time.process_time(), written_bytes()
    yield
    result[f"{name}_ms"] = 1_000 * (time.process_time() - seconds) / count
    result[f"{name}_kib"] = (written_bytes() - written) / 1024 / count


async def measure_fan_outs(store: str, cls: type[StepFanOut]) -> Result:
    result: Result = {}
    async with open_node(store) as system:

        async def fan_out(name: str, width: int) -> None:
            workflow = system.workflow(cls, name)
            await workflow.start(width)
            check(await workflow.result(), width * (width + 1) // 2)

        await fan_out("warm-up", FAN_OUTS[0])
        for width in FAN_OUTS:
            repetitions = max(1, MIN_OPERATIONS // width)
            with cost(result, f"of_{width}", repetitions * width):
                for number in range(repetitions):
                    await fan_out(f"{width}-{number}", width)
    return result


async def measure_agent(store: str) -> Result:
    """A second node wakes the agent, so nothing of it is in memory. A short conversation warms that node up."""
    result: Result = {}
    turns = {"warm_up": 5, "wake": AGENT_TURNS}
    async with open_node(store) as system:
        for name, count in turns.items():
            await system.workflow(Agent, name).start(count)
            while not (await system.workflow(Agent, name).info()).waits_for:  # noqa: ASYNC110 - no event announces it
                await anyio.sleep(0.1)
    async with open_node(store) as system:
        for name, count in turns.items():
            with cost(result, name, 1):
                await system.workflow(Agent, name).send(Message("user", "thanks"))
                check(await system.workflow(Agent, name).result(), count)
    return result


async def measure_short(store: str) -> Result:
    result: Result = {}
    async with open_node(store) as system:

        async def run_one(number: int) -> None:
            workflow = system.workflow(Steps, str(number))
            await workflow.start(0)
            check(await workflow.result(), WORKFLOW_STEPS)

        await for_each(range(-100, 0), run_one)
        with cost(result, "short", SHORT_WORKFLOWS):
            for number in range(SHORT_WORKFLOWS):
                await run_one(number)
        with cost(result, "short_64", SHORT_WORKFLOWS):
            await for_each(range(SHORT_WORKFLOWS, 2 * SHORT_WORKFLOWS), run_one)
    return result


def main(work: str) -> None:
    with new_store("sqlite") as store:
        if work in ("steps", "children"):
            print_result(run(measure_fan_outs, store, StepFanOut if work == "steps" else ChildFanOut))
        else:
            print_result(run({"agent": measure_agent, "short": measure_short}[work], store))


if __name__ == "__main__":
    main(sys.argv[1])
