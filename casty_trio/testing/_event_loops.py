"""Virtual time and waiting for idle tasks, in the same way on Trio and on asyncio.

Trio accepts a clock, and asyncio does not. `ClockedLoop` is an event loop of asyncio that follows a `MockClock` of Trio. A
test therefore sees the same times on both, to the last digit. The loop keeps its timers itself, because asyncio fires
timers up to a nanosecond early, and a cancel scope would then wait without end for a clock that stands still.
"""

import asyncio
import heapq
import itertools
import math
import selectors
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from typing import Any

import anyio
import trio
from trio.testing import MockClock

from casty_trio.errors import UsageError
from casty_trio.testing._virtual_clock import VirtualClock

Ready = list[tuple[selectors.SelectorKey, int]]

MAX_SLEEP = 86_400.0
"""Seconds of real time. Selectors refuse much longer timeouts."""


def virtual_time(backend: str, clock: MockClock | None = None) -> tuple[str, dict[str, Any]]:
    """The name and the options of a backend of anyio that runs on virtual time.

    The time starts at 0. It stands still while a task runs, and jumps to the next deadline when all tasks wait. It does not
    wait for threads, processes or other hosts.

    Parameters:
        backend: ``"trio"`` or ``"asyncio"``.
        clock: a clock that the test controls itself, also on asyncio. ``MockClock(rate=1)`` follows the real time.

    Raises:
        UsageError: the backend is unknown.

    Examples:
        Return the result from the fixture ``anyio_backend``, or pass it to `anyio.run`:

        >>> async def main() -> float:
        ...     await anyio.sleep(3600)
        ...     return anyio.current_time()
        >>> backend, options = virtual_time("asyncio")
        >>> anyio.run(main, backend=backend, backend_options=options)
        3600.0
    """
    clock = MockClock(autojump_threshold=0) if clock is None else clock
    if backend == "trio":
        return backend, {"clock": clock}
    if backend == "asyncio":
        return backend, {"loop_factory": partial(ClockedLoop, clock)}
    raise UsageError(f"virtual time needs the backend 'trio' or 'asyncio', not {backend!r}")


def is_on_real_time() -> bool:
    """Whether the running event loop has its usual clock."""
    if trio.lowlevel.in_trio_task():
        return not isinstance(trio.lowlevel.current_clock(), MockClock | VirtualClock)
    return not isinstance(asyncio.get_running_loop(), ClockedLoop)


async def wait_all_tasks_blocked() -> None:
    """Wait until all other tasks wait, so that actors have handled what they can. Virtual time does not move meanwhile.

    On an event loop of asyncio that does not come from `virtual_time`, it looks at the tasks ten times per second.
    """
    if not trio.lowlevel.in_trio_task() and isinstance(loop := asyncio.get_running_loop(), ClockedLoop):
        await loop.wait_until_idle()
    else:
        await anyio.wait_all_tasks_blocked()


class ClockedTimer(asyncio.TimerHandle):
    """A timer of `ClockedLoop`. A cancelled timer releases its callback and its context immediately."""

    def __init__(self, when: float, call: Callable[[], object], loop: asyncio.AbstractEventLoop, context: Context) -> None:
        super().__init__(when, call, (), loop, Context())
        self.due: tuple[Callable[[], object], Context] | None = call, context

    def cancel(self) -> None:
        self.due = None
        super().cancel()

    def fire(self) -> None:
        if self.due is not None:
            self.due[0]()


class HookedSelector(selectors.DefaultSelector):
    """A selector whose ``select`` calls ``wait(real_select, timeout)``, so that a loop on virtual time need not block."""

    def __init__(self, wait: Callable[[Callable[[float], Ready], float | None], Ready]) -> None:
        super().__init__()
        self._wait = wait

    def select(self, timeout: float | None = None) -> Ready:
        return self._wait(super().select, timeout)


class ClockedLoop(asyncio.SelectorEventLoop):
    """An event loop of asyncio whose time is that of a `MockClock`."""

    def __init__(self, clock: MockClock) -> None:
        self.mock_clock: MockClock = clock
        self._timers: list[tuple[float, int, ClockedTimer]] = []
        self._timer_numbers = itertools.count()
        self._idle_waiters: dict[asyncio.Future[None], float] = {}
        super().__init__(HookedSelector(self._wait))

    def time(self) -> float:
        return self.mock_clock.current_time()

    def call_at[*Args](
        self, when: float, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = ClockedTimer(when, partial(callback, *args), self, copy_context() if context is None else context)
        if when < math.inf:
            heapq.heappush(self._timers, (when, next(self._timer_numbers), timer))
        return timer

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Wait until the threads of the default executor have ended. ``timeout`` is ignored."""
        # With a timeout, the virtual clock would jump to the deadline immediately.
        await super().shutdown_default_executor()

    async def wait_until_idle(self, cushion: float = 0.0) -> None:
        """Wait until no callback and no socket is ready, and no timer is due, for ``cushion`` real seconds."""
        waiter = self.create_future()
        self._idle_waiters[waiter] = cushion
        try:
            await waiter
        finally:
            del self._idle_waiters[waiter]

    def _wait(self, select: Callable[[float], Ready], timeout: float | None) -> Ready:
        """Schedule the timers that are due, and return the sockets that ``select`` reports as ready.

        asyncio calls this in each iteration of its loop. It passes None as ``timeout`` if it has no callback to run. Only
        in that case may this method sleep or move the clock.
        """
        ready = select(0)
        if not ready and timeout is None and self._next_deadline() > self.time():
            ready = self._idle(select)
        now = self.time()
        while self._next_deadline() <= now:
            timer = heapq.heappop(self._timers)[2]
            assert timer.due is not None
            self.call_soon(timer.fire, context=timer.due[1])
        return ready

    def _idle(self, select: Callable[[float], Ready]) -> Ready:
        """Wake the callers of `wait_until_idle`. If there are none, sleep or move the clock to the next timer."""
        if self._idle_waiters:
            shortest = min(self._idle_waiters.values())
            ready = select(shortest)
            for waiter, cushion in self._idle_waiters.items():
                if cushion == shortest and not ready and not waiter.done():
                    waiter.set_result(None)
            return ready

        clock = self.mock_clock
        deadline = self._next_deadline()
        sleep = min(clock.deadline_to_sleep_time(deadline), MAX_SLEEP)
        if deadline == math.inf or sleep <= clock.autojump_threshold:
            return select(sleep)

        ready = select(clock.autojump_threshold)
        if not ready:
            clock.jump(max(0.0, deadline - self.time()))
        return ready

    def _next_deadline(self) -> float:
        while self._timers and self._timers[0][2].cancelled():
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else math.inf
