"""Finds the ``asyncio.timeout`` blocks around the code of a task. asyncio has no function for that, so `gc` is asked."""

from __future__ import annotations

import asyncio
import gc
import math
from collections.abc import Iterable
from types import MethodType
from typing import Any

from casty_trio.event_loop.interface import WrappedCoroutine


def timeout_of_waiting_task(task: asyncio.Task[Any]) -> float:
    """The earliest deadline of the ``asyncio.timeout`` blocks in which ``task`` waits; infinity if there is none."""
    # A suspended coroutine refers to the context managers of its open blocks.
    found: list[object] = []
    awaited: Any = task.get_coro()
    while awaited is not None:
        while isinstance(awaited, WrappedCoroutine):
            awaited = awaited.wrapped
        found += [each.__self__ if type(each) is MethodType else each for each in gc.get_referents(awaited)]
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "gi_yieldfrom", None)
    return _earliest(found)


def timeout_of_running_task() -> float:
    """The earliest deadline of the ``asyncio.timeout`` blocks around the running task; infinity if there is none.

    It is slow, because it searches all objects of the process.
    """
    # A running frame does not show its open blocks to the garbage collector.
    return _earliest(gc.get_referrers(asyncio.current_task()))


def _earliest(objects: Iterable[object]) -> float:
    # A block that has ended keeps its time, and only its `repr` shows that it has ended.
    times = [each.when() for each in objects if type(each) is asyncio.Timeout and "[active]" in repr(each)]
    return min((time for time in times if time is not None), default=math.inf)
