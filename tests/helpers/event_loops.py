"""Helpers for tests that run on both event loops. `conftest.py` has the fixtures."""

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, TypeVar

import anyio
import pytest
from trio.testing import MockClock

from casty_trio.testing import virtual_time

R = TypeVar("R")

only_on_trio = pytest.mark.parametrize("loop_name", ["trio"])
only_on_asyncio = pytest.mark.parametrize("loop_name", ["asyncio"])
long_on_asyncio = pytest.mark.parametrize("loop_name", ["trio", pytest.param("asyncio", marks=pytest.mark.long)])
"""For a test or a module whose subject does not depend on the event loop: CI runs it only on Trio."""


def run(program: Callable[[], Awaitable[R]], loop_name: str, clock: MockClock | None = None) -> R:
    """Run a program from a synchronous test. The default clock jumps whenever all tasks wait."""

    async def checked() -> R:
        async with nothing_left_on_asyncio():
            return await program()

    backend, options = virtual_time(loop_name, clock)
    return anyio.run(program if backend == "trio" else checked, backend=backend, backend_options=options)


def running_tasks() -> set[anyio.TaskInfo]:
    """All tasks of this run, except those of Trio itself."""
    return {task for task in anyio.get_running_tasks() if "TrioToken" not in (task.name or "")}


@asynccontextmanager
async def nothing_left_on_asyncio() -> AsyncIterator[None]:
    """Fail if the block leaves a task behind, or if asyncio reports an error. Trio makes both impossible."""
    loop, before = asyncio.get_running_loop(), asyncio.all_tasks()
    reports: list[dict[str, Any]] = []
    loop.set_exception_handler(lambda loop, report: reports.append(report))
    yield
    for _ in range(3):  # anyio ends its helper tasks without waiting for them
        await asyncio.sleep(0)
    left = {task for task in asyncio.all_tasks() - before if "_call_in_runner_task" not in repr(task.get_coro())}
    assert not left, f"tasks are left: {left}"
    gc.collect(1)  # asyncio reports an exception that nobody retrieved when its task is collected
    assert not reports, f"asyncio reported: {reports}"
