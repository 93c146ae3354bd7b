"""An event loop in a thread of its own, for programs that have none.

The loop is that of asyncio, which needs no clean-up in a forked process.

**Calls take no lock.** Ctrl-C and the time limits of Celery raise at any point of the main thread, where they could leave a
lock held. So a caller waits on a `SimpleQueue`, which is written in C.

**A fork copies only the forking thread.** A lock that another thread holds at this moment stays locked in the child, for
example that of an import or of SQLite. So each loop pauses between two callbacks while the process forks. The child never
runs or frees its copy of the loop: a finalizer would remove the parent's sockets from the selector that both share.
"""

import asyncio
import atexit
import os
import threading
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext, suppress
from contextvars import Context, copy_context
from functools import cache
from queue import Empty, SimpleQueue
from typing import Any, Final

from outcome import Error, Outcome, acapture
from sniffio import current_async_library_cvar
from trio import CapacityLimiter, to_thread
from trio.lowlevel import in_trio_run

POLL_INTERVAL: Final = 0.25
"""Seconds between a waiting thread's checks that the loop still runs. On Windows, it notices Ctrl-C only at a check."""

LAST_CALLS_TIMEOUT: Final = 1.0
"""Seconds that open calls have after the end of the main function, to report their own errors."""

FORK_TIMEOUT: Final = 5.0
"""Seconds for which a fork waits for the pause of a loop, and for which the pause lasts at most."""


class LoopEndedError(Exception):
    """A call into a `LoopThread` gets no result: the loop has ended, or this process is a fork and lacks its thread."""


def is_in_event_loop() -> bool:
    """Whether Trio or asyncio runs in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return in_trio_run()
    return True


def has_real_threads() -> bool:
    """False if gevent or eventlet has replaced threads by greenlets. All greenlets would then seem to run in the loop."""
    return threading.get_ident.__module__ == "_thread"


def without_forks() -> AbstractContextManager[object]:
    """Return a lock that makes ``os.fork`` in other threads wait while it is held. Hold it only briefly."""
    return _Forks.lock


async def await_on_asyncio[T](function: Callable[[], Awaitable[T]]) -> T:
    """Await a function of a library that needs asyncio. On Trio, it runs in a thread, and a cancellation is passed on."""
    if not in_trio_run():
        return await function()
    with without_forks():
        loop = _shared_loop(os.getpid())
    context = copy_context()
    context.run(current_async_library_cvar.set, None)  # `anyio.run` has set it to Trio
    return await loop.call_from_trio(function, context)


@cache
def _shared_loop(process_id: int) -> LoopThread:
    """Return the asyncio thread that all calls of `await_on_asyncio` share, because libraries keep connections in it.

    ``process_id`` is only the key of the cache, so that a forked process starts its own thread.
    """
    return LoopThread(lambda: asyncio.Event().wait(), nullcontext, LAST_CALLS_TIMEOUT, "casty_trio asyncio")


class LoopThread:
    """An asyncio loop in a new thread, on which other threads can run async functions. It stops when the process exits.

    Parameters:
        main: the loop ends with this function, which `stop` cancels. It must not raise anything else.
        before_fork: returns a block that is open while the process forks.
        stop_timeout: seconds for which `join` waits.
        name: the name of the thread.

    Attributes:
        has_ended: whether no further call can end. In a forked process, it is true for all loops of the parent.
    """

    def __init__(
        self,
        main: Callable[[], Awaitable[object]],
        before_fork: Callable[[], AbstractAsyncContextManager[object]],
        stop_timeout: float,
        name: str,
    ) -> None:
        self.has_ended: bool = False
        self._before_fork = before_fork
        self._stop_timeout = stop_timeout
        self._stopping = asyncio.Event()
        self._calls: dict[object, asyncio.Task[None]] = {}  # by the queue for their result
        # A daemon, because Python waits for other threads before it calls the functions of `atexit`.
        self._thread = threading.Thread(target=Context().run, args=(self._run, main), name=name, daemon=True)
        self._loop = asyncio.new_event_loop()
        with _Forks.lock:
            _Forks.running.add(self)
            try:
                self._thread.start()
            except RuntimeError:  # the process has too many threads, or exits
                _Forks.running.discard(self)
                self._loop.close()
                raise

    def call[T](self, function: Callable[[], Awaitable[T]], context: Context) -> T:
        """Await a function in the loop, with these context variables. If the wait is interrupted, the function is cancelled.

        Raises:
            LoopEndedError: the loop has ended before the function did.
        """
        results = SimpleQueue[Outcome[T]]()
        try:
            self._schedule(self._start, function, results, context)
            result = self._wait(results)
        except BaseException:
            self._schedule(self._cancel, results)
            raise
        return result.unwrap()

    async def call_from_trio[T](self, function: Callable[[], Awaitable[T]], context: Context) -> T:
        """Await a function in the thread's asyncio loop from a Trio task. A cancellation is passed on to the function."""
        results = SimpleQueue[Outcome[T]]()
        try:
            self._schedule(self._start, function, results, context)
            result = await to_thread.run_sync(self._wait, results, abandon_on_cancel=True, limiter=CapacityLimiter(1))
        except BaseException:
            self._schedule(self._cancel, results)
            raise
        return result.unwrap()

    def stop(self) -> None:
        """Cancel the main function. This does not wait, so the garbage collector may call it."""
        self._schedule(self._stopping.set)

    def join(self) -> None:
        """Wait for the end of the loop's thread, for at most ``stop_timeout`` seconds. Do nothing inside that thread."""
        if self._thread is not threading.current_thread() and self in _Forks.running:
            self._thread.join(self._stop_timeout)

    def pause(self, resumed: threading.Event) -> None:
        """Block the loop's thread until ``resumed`` is set, so that it holds no lock while the process forks.

        This returns as soon as the loop is blocked, or after `FORK_TIMEOUT` seconds.
        """
        paused = SimpleQueue[Outcome[None] | None]()

        async def block() -> None:
            async with self._before_fork():
                paused.put(None)
                resumed.wait(FORK_TIMEOUT)

        if self._thread is not threading.current_thread():
            self._schedule(self._start, block, paused, Context())
            with suppress(LoopEndedError):
                self._wait(paused, polls=FORK_TIMEOUT / POLL_INTERVAL)

    def _wait[T](self, results: SimpleQueue[T], polls: float = float("inf")) -> T:
        while polls > 0 and not (self.has_ended and results.empty()):
            with suppress(Empty):
                return results.get(timeout=POLL_INTERVAL)
            polls -= 1
        raise LoopEndedError

    def _schedule(self, function: Callable[..., object], *args: object) -> None:
        if not self.has_ended:  # a forked process must not write to the socket that wakes the parent's loop
            with suppress(RuntimeError):  # the loop was closed just now
                self._loop.call_soon_threadsafe(function, *args)

    # --- In the thread ----------------------------------------------------------------------------------------------------

    def _run(self, main: Callable[[], Awaitable[object]]) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(self._run_until_stopped(main))
        finally:
            self.has_ended = True
            _Forks.running.discard(self)

    async def _run_until_stopped(self, main: Callable[[], Awaitable[object]]) -> None:
        task = asyncio.ensure_future(main())
        stopping = asyncio.create_task(self._stopping.wait())
        await asyncio.wait([task, stopping], return_when=asyncio.FIRST_COMPLETED)
        task.cancel()
        await asyncio.wait([task])
        if self._calls:
            await asyncio.wait(self._calls.values(), timeout=LAST_CALLS_TIMEOUT)

    def _start(self, function: Callable[[], Awaitable[Any]], results: SimpleQueue[Outcome[Any]], context: Context) -> None:
        async def run() -> None:
            result = await acapture(function)
            is_cancelled = isinstance(result, Error) and isinstance(result.error, asyncio.CancelledError)
            results.put(Error(LoopEndedError()) if is_cancelled else result)

        task = self._calls[results] = self._loop.create_task(run(), context=context)
        task.add_done_callback(lambda _: self._calls.pop(results))

    def _cancel(self, results: SimpleQueue[Outcome[Any]]) -> None:
        if results in self._calls:
            self._calls[results].cancel()
            results.put(Error(LoopEndedError()))  # for an abandoned thread; a task that has not started puts nothing


class _Forks:
    """The fork hooks: they pause each `LoopThread` before a fork, resume it in the parent, and disable it in the child."""

    lock = threading.RLock()  # held during a fork, so that no loop starts meanwhile
    running: Final[set[LoopThread]] = set()
    inherited: Final[list[LoopThread]] = []  # only keeps them from the garbage collector
    resumed = threading.Event()

    @classmethod
    def before(cls) -> None:
        cls.lock.acquire()
        cls.resumed = threading.Event()
        for each in list(cls.running):
            each.pause(cls.resumed)

    @classmethod
    def after_in_parent(cls) -> None:
        cls.resumed.set()
        cls.lock.release()

    @classmethod
    def after_in_child(cls) -> None:
        cls.lock = threading.RLock()
        for each in cls.running:
            each.has_ended = True
        cls.inherited.extend(cls.running)
        cls.running.clear()


@atexit.register
def _stop_all() -> None:
    running = list(_Forks.running)
    for each in running:
        each.stop()
    for each in running:
        each.join()


if hasattr(os, "register_at_fork"):  # not on Windows, which has no fork
    os.register_at_fork(before=_Forks.before, after_in_parent=_Forks.after_in_parent, after_in_child=_Forks.after_in_child)
