"""The scheduled callbacks and the timers of a workflow's loop."""

from __future__ import annotations

import heapq
import math
from contextvars import Context, copy_context
from typing import Any


class Handle:
    """A scheduled callback. If a cancellation has scheduled it, ``rank`` is the number of the cancelled task."""

    __slots__ = ("args", "callback", "context", "rank", "start", "time", "timers")

    def __init__(self, callback: Any, args: tuple[object, ...], context: Context | None) -> None:
        self.callback: Any = callback
        self.args: tuple[object, ...] = args
        self.context: Context = copy_context() if context is None else context
        self.rank: int = 0
        self.timers: LoopTimers | None = None
        self.time: float = 0.0
        self.start: int = 0

    def cancel(self) -> None:
        self.callback = None
        if self.timers is not None:
            self.timers.remove(self)

    def cancelled(self) -> bool:
        return self.callback is None

    def when(self) -> float:
        return self.time

    @property
    def owner(self) -> Any:
        """The task or cancel scope to which the callback is bound; None for a plain function."""
        return getattr(self.callback, "__self__", None)


class LoopTimers:
    """The timers of a loop, by their times.

    Attributes:
        count: the number of timers, without those that never fire.
        starts: a checksum of the times at which these timers were set.
    """

    def __init__(self) -> None:
        self.count: int = 0
        self.starts: int = 0
        self._by_time: dict[float, dict[Handle, None]] = {}
        self._times: list[float] = []

    def __contains__(self, time: float) -> bool:
        return time in self._by_time

    def __bool__(self) -> bool:
        return bool(self._by_time)

    @property
    def earliest(self) -> float:
        """The time of the next timer; infinity without one."""
        while self._times and self._times[0] not in self._by_time:
            heapq.heappop(self._times)
        return self._times[0] if self._times else math.inf

    def add(self, time: float, handle: Handle, now: float) -> None:
        if time not in self._by_time:
            heapq.heappush(self._times, time)
        self._by_time.setdefault(time, {})[handle] = None
        handle.timers, handle.time, handle.start = self, time, round(now * 1000)
        self._count(handle, 1)

    def remove(self, handle: Handle) -> None:
        handles = self._by_time[handle.time]
        handle.timers = None
        del handles[handle]
        self._count(handle, -1)
        if not handles:
            del self._by_time[handle.time]

    def _count(self, handle: Handle, sign: int) -> None:
        if handle.time < math.inf:
            self.count += sign
            self.starts = (self.starts + sign * handle.start) % 2**32

    def take(self, time: float) -> list[Handle]:
        handles = list(self._by_time[time])
        for handle in handles:
            self.remove(handle)
        return handles
