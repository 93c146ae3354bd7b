"""Tests the workflow loop with the installed libraries, so that a change in one of them cannot skip a compensation."""

import asyncio
import platform
from contextlib import suppress
from contextvars import Context
from importlib.metadata import version
from typing import Final

import anyio
import trio

from casty_trio._base.error_text import describe_error
from casty_trio._workflows.loop.cancellation import OperationWait, run_in_scope
from casty_trio._workflows.loop.saga import Saga
from casty_trio._workflows.loop.workflow_loop import LoopMistake, WorkflowLoop
from casty_trio.errors import UsageError

BRANCHES: Final = 4

EXPECTED: Final = [
    "timeout",
    *(f"branch {number} cancelled" for number in range(BRANCHES)),
    "operation cancelled",
    "result",
    "handler of CancelledError",
    "compensation",
    "end",
]


def check_loop() -> None:
    """Run and cancel a small program on a `WorkflowLoop`, in about a millisecond.

    Raises:
        UsageError: the program has behaved differently.
    """
    try:
        events = _Program().play()
    except (Exception, LoopMistake) as error:
        raise _refusal(f"has raised {describe_error(error)}") from error
    if events != EXPECTED:
        raise _refusal(f"has seen {events} instead of {EXPECTED}")


def _refusal(finding: str) -> UsageError:
    return UsageError(
        f"workflows cannot run in this process, because the test of their event loop {finding}. Remove libraries that "
        "patch asyncio, such as nest_asyncio. Otherwise, upgrade casty_trio, or go back to earlier versions than Python "
        f"{platform.python_version()}, anyio {version('anyio')} and Trio {version('trio')}"
    )


class _Program:
    def __init__(self) -> None:
        self._loop = WorkflowLoop(0.0)
        self._events: list[str] = []

    def play(self) -> list[str]:
        loop = self._loop
        try:
            loop.run(lambda: loop.create_task(self._main(), context=Context()))
            for _ in EXPECTED:
                if loop.timers and loop.mistake is None:
                    loop.now = loop.timers.earliest
                    loop.run(lambda: loop.fire(loop.timers.at(loop.now)))
            for error in filter(None, [loop.mistake, *(task.failure() for task in loop.failed_tasks)]):
                raise error
            return self._events.copy()
        finally:
            loop.close()

    async def _main(self) -> None:
        if trio.lowlevel.in_trio_run():
            self._events.append("the node's run of Trio")
        try:
            await asyncio.wait_for(asyncio.Event().wait(), 1)
        except TimeoutError:
            self._events.append("timeout")
        with suppress(asyncio.CancelledError):
            await run_in_scope(self._loop, anyio.CancelScope(deadline=2), self._work())
        self._events.append("end")

    async def _work(self) -> None:
        async with Saga(self._loop) as saga, anyio.create_task_group() as group:
            saga.on_failure(self._operate, "compensation")
            for number in range(BRANCHES):
                group.start_soon(self._branch, number)
            group.start_soon(self._get_late_result)

    async def _branch(self, number: int) -> None:
        with anyio.CancelScope():
            try:
                await anyio.Event().wait()
            finally:
                self._events.append(f"branch {number} cancelled")

    async def _get_late_result(self) -> None:
        await self._operate("result")
        try:
            await anyio.Event().wait()
        finally:
            self._events.append(f"handler of {type(self._loop.handled_exception()).__name__}")

    async def _operate(self, result: str) -> None:
        outcome = OperationWait(self._loop)
        self._loop.call_later(5, outcome.set, result)
        self._events.append(await outcome.wait(lambda: self._events.append("operation cancelled")))
