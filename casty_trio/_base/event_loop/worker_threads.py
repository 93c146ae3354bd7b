"""Finds the threads that a task has started and abandoned. No library offers that, and a thread cannot be cancelled.

``anyio.to_thread``, ``trio.to_thread`` and ``asyncio.to_thread`` run their function in a copy of the task's context
variables. So the outermost frames of such a thread refer to that copy, for as long as the function runs.
"""

from __future__ import annotations

import gc
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from contextvars import Context, ContextVar
from functools import partial
from types import BuiltinMethodType, FrameType, FunctionType
from typing import Any, Final, cast

LIBRARY_FRAMES: Final = 7
"""How many of the outermost frames of a worker thread are searched for the `Context` in which its function runs."""

THREAD_POOLS: Final = ("anyio.", "trio.", "concurrent.futures.")
"""The prefixes of the modules that run functions in worker threads."""


def has_worker_thread(variable: ContextVar[Any], value: object = ...) -> bool:
    """Whether another thread runs a function in a context in which a variable has this value; by default, any but None."""
    values = (context.get(variable) for each in _held_by_threads() for context in _contexts_in(each))
    return any(each is not None if value is ... else each is value for each in values)


def exit_despite_threads(variable: ContextVar[Any], code: int) -> None:
    """Let the process end with its main thread, even if threads with a value of ``variable`` run. This skips ``atexit``."""

    def wait() -> None:
        threading.main_thread().join()
        if has_worker_thread(variable):
            with suppress(OSError, ValueError):  # nobody reads the output any more
                sys.stdout.flush()
            os._exit(code)

    if has_worker_thread(variable):
        threading.Thread(target=wait, name="casty_trio exit", daemon=True).start()


def _held_by_threads() -> Iterator[object]:
    """Yield the objects that other threads hold, lazily: each attempt that waits for a thread repeats the search."""
    yield from map(_next_job_of, threading.enumerate())  # first, because a job moves from there to a frame
    for thread, innermost in sys._current_frames().items():  # pyright: ignore[reportPrivateUsage] # it is documented
        for frame in [] if thread == threading.get_ident() else _stack(innermost)[-LIBRARY_FRAMES:]:
            yield from _held_by(frame)


def _next_job_of(thread: threading.Thread) -> object:
    """The job that Trio has handed to a thread that has not woken up yet, or None. No cancellation takes it back."""
    worker: object = getattr(getattr(thread, "_target", None), "__self__", None)
    return getattr(worker, "_job", None) if type(worker).__module__.startswith("trio.") else None


def _stack(innermost: FrameType) -> list[FrameType]:
    frames = [innermost]
    while frames[-1].f_back is not None:
        frames.append(frames[-1].f_back)
    return frames


def _held_by(frame: FrameType) -> list[object]:
    """The local variables of a frame of a thread pool, unless Trio only delivers the result in it."""
    is_library = str(frame.f_globals.get("__name__")).startswith(THREAD_POOLS)
    has_ended = frame.f_code.co_name == "_handle_job" and "result" in frame.f_locals
    return list(frame.f_locals.values()) if is_library and not has_ended else []


def _contexts_in(value: object, depth: int = 4) -> list[Context]:
    """Find the `Context` objects in ``value``, a local variable of a worker thread, up to ``depth`` references deep.

    For example, an executor has a work item with ``partial(context.run, function)``, and a job of Trio has a closure.
    """
    if type(value) is Context:  # `isinstance` would run the code of a proxy, which may raise an error
        return [value]
    if type(value) is FunctionType and value.__module__ == "trio._threads":
        return [each for each in gc.get_referents(*value.__closure__ or ()) if type(each) is Context]
    if type(value).__name__ == "_WorkItem":
        parts: list[object] = list(cast("dict[str, object]", vars(value)).values())
    else:
        parts = gc.get_referents(value) if type(value) in (partial, BuiltinMethodType, tuple) else []
    return [context for part in parts if depth for context in _contexts_in(part, depth - 1)]
