"""Workflows in queues that run until the test lets them end."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from types import new_class
from typing import Unpack, cast

import anyio

from casty_trio import ApplicationError, Queue, Workflow, WorkflowHandle, step
from casty_trio._base.interfaces.workflow_handle import StartKeywords
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from casty_trio.workflows import QueueInfo


@dataclass(frozen=True)
class Finish:
    fails: bool = False


@dataclass
class Records:
    """The effects of all tasks.

    Attributes:
        started: the names of the tasks whose first step has succeeded, in order.
        broken: the first step of these tasks fails.
        buggy: ``run`` of these tasks has a bug before its first step.
    """

    started: list[str] = field(default_factory=list)
    broken: set[str] = field(default_factory=set)
    buggy: set[str] = field(default_factory=set)


class Task(Workflow[str, str]):
    def __init__(self, records: Records) -> None:
        self.records = records

    @step(attempts=1)
    async def record_start(self, name: str) -> None:
        if name in self.records.broken:
            raise ConnectionError("no route")
        self.records.started.append(name)

    async def run(self, name: str) -> str:
        if name in self.records.buggy:
            raise ZeroDivisionError
        await self.record_start(name)
        if (await self.ctx.receive(Finish)).fails:
            raise ApplicationError("bad task")
        return name.upper()


def task_class(queue: Queue | None, name: str = "Task") -> type[Task]:
    return cast("type[Task]", new_class(name, (Task,), {"queue": queue}))


class Workshop:
    """A node that serves one class of tasks. Each method returns when the node has nothing more to do."""

    def __init__(self, node: TestSystem, queue: Queue | None, records: Records | None = None) -> None:
        self.node, self.cls, self.records = node, task_class(queue), records or Records()
        self.started = self.records.started
        node.serve(self.cls, self.records)

    def task(self, name: str) -> WorkflowHandle[str, str]:
        return self.node.workflow(self.cls, name)

    async def start(self, *names: str, **options: Unpack[StartKeywords]) -> None:
        for name in names:
            await self.task(name).start(name, **options)
        await settle()

    async def finish(self, *names: str) -> None:
        for name in names:
            await self.task(name).send(Finish())
            await settle()

    async def finish_all(self) -> list[str]:
        """End the tasks in the order in which they start, and return this order."""
        await settle()
        for name in self.started:
            if await self.task(name).status() == "running":
                await self.finish(name)
        return self.started

    async def statuses(self, *names: str) -> list[str]:
        await settle()
        return [await self.task(name).status() for name in names]

    async def info(self) -> QueueInfo:
        await settle()
        return await self.node.queues.info(self.cls)

    async def counts(self) -> tuple[int, int, int]:
        info = await self.info()
        return info.queued, info.running, info.paused


async def settle() -> None:
    """Let virtual time pass, but less than a poll would need."""
    await anyio.sleep(0.05)


@asynccontextmanager
async def open_workshop(store: MemoryStore, queue: Queue | None, records: Records) -> AsyncGenerator[Workshop]:
    """One release of the program."""
    async with TestSystem(store=store) as node:
        yield Workshop(node, queue, records)
