"""The search for threads depends on Python's private `_WorkItem`, and on local variables of Trio's and anyio's threads.

So each Python has to run these tests, and `INTERPRETER_PATHS` in noxfile.py lists this file.
"""

import asyncio
import threading
from contextvars import ContextVar

import anyio
import pytest

from casty_trio._base.event_loop.worker_threads import has_worker_thread
from tests.helpers.event_loops import only_on_asyncio

pytestmark = pytest.mark.anyio

owner: ContextVar[object] = ContextVar("owner")


@only_on_asyncio
async def test_thread_of_asyncio_is_found_by_its_context() -> None:
    """F19: otherwise, the next attempt of a step would not wait for this thread."""
    loop = asyncio.get_running_loop()
    started = asyncio.Event()
    may_end = threading.Event()

    def block() -> None:
        loop.call_soon_threadsafe(started.set)
        may_end.wait(30)

    owner.set(block)
    thread = asyncio.create_task(asyncio.to_thread(block))
    try:
        await started.wait()
        assert has_worker_thread(owner, block)
    finally:
        may_end.set()
        await thread


async def test_thread_of_anyio_is_found_by_its_context() -> None:
    """F19. On Trio, anyio uses the threads of Trio."""
    started = anyio.Event()
    may_end = threading.Event()

    def block() -> None:
        anyio.from_thread.run_sync(started.set)
        may_end.wait(30)

    owner.set(block)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(anyio.to_thread.run_sync, block)
        try:
            await started.wait()
            assert has_worker_thread(owner, block)
        finally:
            may_end.set()
