"""A workflow whose `run` and steps call functions of the test, and a node that serves it."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import anyio
import pytest

from casty_trio import ApplicationError, Backoff, ClusteredActorSystem, Entity, Workflow, WorkflowHandle, step
from casty_trio.errors import AwaitedWorkflowCancelledError, WorkflowPausedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem

Script: TypeAlias = Callable[["Job"], Awaitable[object]]

TIME_LIMIT = 20
HOUR = 3_600.0
DAY = 24 * HOUR


@dataclass(frozen=True)
class Approval:
    by: str = "bob"


@dataclass(frozen=True)
class Rejection:
    reason: str = "too expensive"


class DeclinedError(ApplicationError):
    def __init__(self, missing: int) -> None:
        super().__init__(missing)
        self.missing = missing


@dataclass
class Plan:
    """The code of all jobs, and their effects.

    Attributes:
        scripts: the body of `run`, by the argument of the job.
        actions: the body of a step, by its argument. Without one, a step returns its argument in capitals.
        attempts: the argument of each attempt of a step.
        call_ids: the id of each attempt.
        runs: the number of times that `run` has started.
        is_ledger_broken: whether `Ledger.add` has a bug.
    """

    scripts: dict[str, Script] = field(default_factory=dict)
    actions: dict[str, Script] = field(default_factory=dict)
    attempts: list[str] = field(default_factory=list)
    call_ids: list[str] = field(default_factory=list)
    runs: int = 0
    is_ledger_broken: bool = False

    def serve_on(self, system: ClusteredActorSystem) -> None:
        system.serve(Job, self)
        system.serve(Ledger, self)


@dataclass
class Lines:
    lines: list[str] = field(default_factory=list)


class Ledger(Entity[Lines], num_shards=2):
    def __init__(self, plan: Plan) -> None:
        self.plan = plan

    async def add(self, line: str, seconds: float = 0) -> int:
        if self.plan.is_ledger_broken:
            raise ZeroDivisionError
        await anyio.sleep(seconds)
        self.state.lines.append(line)
        return len(self.state.lines)

    async def decline(self) -> None:
        raise DeclinedError(7)

    async def read(self) -> list[str]:
        return self.state.lines

    async def order(self, command: str, is_declined: bool = False) -> None:
        job = self.ctx.workflow(Job, "job")
        match command:
            case "start":
                self.ctx.tell(job.start, "main")
            case "send":
                self.ctx.tell(job.send, Approval("ledger"))
            case "cancel":
                self.ctx.tell(job.cancel)
            case _:
                self.ctx.tell(job.resume)
        if is_declined:
            raise DeclinedError(1)


class Job(Workflow[str, Any]):
    def __init__(self, plan: Plan) -> None:
        self.plan = plan

    @step(attempts=3, timeout=TIME_LIMIT, backoff=Backoff(1, 2, jitter=0))
    async def act(self, name: str) -> Any:
        return await self._attempt(name)

    @step(attempts=2, backoff=Backoff(HOUR, HOUR, jitter=0))
    async def act_patiently(self, name: str) -> Any:
        return await self._attempt(name)

    @step(attempts=3, timeout=TIME_LIMIT, backoff=Backoff(1, 2, jitter=0), on_failure="raise")
    async def risk(self, name: str) -> Any:
        return await self._attempt(name)

    @step(shield=True)
    async def pay(self, name: str) -> Any:
        return await self._attempt(name)

    async def run(self, script: str) -> Any:
        self.plan.runs += 1
        return await self.plan.scripts[script](self)

    @property
    def ledger(self) -> Ledger:
        return self.ctx.entity(Ledger, "ledger")

    async def _attempt(self, name: str) -> object:
        self.plan.attempts.append(name)
        self.plan.call_ids.append(self.ctx.call_id)
        return await self.plan.actions[name](self) if name in self.plan.actions else name.upper()


async def decline(job: Job) -> None:
    raise DeclinedError(7)


async def fail(job: Job) -> None:
    raise ConnectionError("no route")


async def take_a_while(job: Job) -> str:
    await anyio.sleep(3)
    return "done"


async def hang(job: Job) -> None:
    await anyio.sleep_forever()


def taking(seconds: float) -> Script:
    """The body of a step that returns after some time."""

    async def action(job: Job) -> float:
        await anyio.sleep(seconds)
        return seconds

    return action


async def wait_for_approval(job: Job) -> str:
    return (await job.ctx.receive(Approval)).by


async def result_of(handle: WorkflowHandle[Any, Any]) -> Any:
    with anyio.fail_after(200):
        return await handle.result()


class Office:
    """A node that serves `Job` and `Ledger`."""

    def __init__(self, node: TestSystem, plan: Plan) -> None:
        plan.serve_on(node)
        self.node, self.plan = node, plan
        self.job, self.ledger = node.workflow(Job, "job"), node.entity(Ledger, "ledger")

    async def start(self, script: Script, **actions: Script) -> None:
        """Start the job, and let it run for a moment."""
        self.plan.scripts["main"] = script
        self.plan.actions |= actions
        await self.job.start("main")
        await anyio.sleep(0.5)

    async def run(self, script: Script, **actions: Script) -> Any:
        """Start the job, and return its result."""
        await self.start(script, **actions)
        return await self.result()

    async def run_twice(self, script: Script, **actions: Script) -> Any:
        """Return the result of a script, after checking that a replay gets the same one without repeating a step."""
        results: list[object] = []
        has_result = anyio.Event()

        async def main(job: Job) -> None:
            results.append(await script(job))
            await job.act("has result")
            await wait_for_approval(job)

        async def report(job: Job) -> None:
            has_result.set()

        await self.start(main, **actions, **{"has result": report})
        with anyio.move_on_after(60):
            await has_result.wait()
        assert has_result.is_set(), await self.job.info()
        attempts = list(self.plan.attempts)
        await self.replay()
        await self.result()
        assert (results, self.plan.attempts) == ([results[0]] * 2, attempts)
        self.plan.attempts.remove("has result")
        return results[0]

    async def wait_until_cancelled(self) -> None:
        with pytest.raises(AwaitedWorkflowCancelledError):
            await self.result()
        assert await self.job.status() == "cancelled"

    async def result(self) -> Any:
        return await result_of(self.job)

    async def reason(self) -> str:
        """Wait until the job pauses, and return the reason."""
        with pytest.raises(WorkflowPausedError):
            await self.result()
        info = await self.job.info()
        assert info.status == "paused"
        return str(info.reason)

    async def replay(self, script: Script | None = None) -> None:
        """Stop the job, and send it an approval. `run` starts again, if given with new code."""
        await self.node.restart_entities()
        runs = self.plan.runs
        self.plan.scripts["main"] = script or self.plan.scripts["main"]
        await self.job.send(Approval())
        await self.job.info()  # waits until a node has seen the message
        if self.plan.runs == runs:  # a message wakes only a workflow that waits for one
            await self.job.resume()
        await anyio.sleep(0.5)
        assert self.plan.runs == runs + 1

    async def correct(self, script: Script) -> Any:
        """Resume the paused job with new code, and return its result."""
        self.plan.scripts["main"] = script
        await self.job.resume()
        return await self.result()


@asynccontextmanager
async def open_office(plan: Plan | None = None, store: MemoryStore | None = None) -> AsyncGenerator[Office]:
    async with TestSystem(store=store) as node:
        yield Office(node, plan or Plan())
