"""The search for threads depends on Python's private `_WorkItem`.

So each Python has to run the test, and `INTERPRETER_PATHS` in noxfile.py lists this file.
"""

import asyncio
import threading
from contextvars import ContextVar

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
