"""A lease in memory that can fail like a real one."""

import math

import trio

from casty_trio.leases import Lease

HANG_SECONDS = 30.0
"""Duration of a hanging call."""


class MemoryLease(Lease):
    """A lease that all nodes of a simulation share.

    Attributes:
        ttl: seconds until the lease expires.
        delay: seconds that each call takes.
        failing: whether calls raise an error.
        hanging: whether calls take `HANG_SECONDS`.
        uncancellable: whether hanging calls ignore cancellation.
        crashed: ids of crashed nodes. Their calls fail, because the process of a crashed node could not make them.
        holder: the current holder, or "".
        holders: the ids of all nodes that have held the lease, in order.
        calls: time, method and holder of each call.
    """

    def __init__(self, ttl: float = 30.0, delay: float = 0.01) -> None:
        self.ttl = ttl
        self.delay = delay
        self.failing = self.hanging = self.uncancellable = False
        self.crashed: set[str] = set()
        self.holder = ""
        self.until = -math.inf
        self.holders: list[str] = []
        self.calls: list[tuple[float, str, str]] = []

    async def acquire(self, holder: str) -> bool:
        await self._call("acquire", holder)
        now = trio.current_time()
        if self.holder not in ("", holder) and now < self.until:
            return False
        if self.holder != holder:
            self.holders.append(holder.split("-")[0])
        self.holder, self.until = holder, now + self.ttl
        return True

    async def release(self, holder: str) -> None:
        await self._call("release", holder)
        if self.holder == holder:
            self.holder = ""

    def call_times(self, method: str) -> list[float]:
        """The times at which a method was called."""
        return [at for at, each, _ in self.calls if each == method]

    def steal(self, seconds: float) -> None:
        """Give the lease to another holder for some seconds."""
        self.holder, self.until = "thief", trio.current_time() + seconds

    async def _call(self, method: str, holder: str) -> None:
        self.calls.append((trio.current_time(), method, holder))
        with trio.CancelScope(shield=self.uncancellable):
            await trio.sleep(HANG_SECONDS if self.hanging else self.delay)
        if self.failing or holder.partition("-")[0] in self.crashed:
            raise OSError("the database is away")
