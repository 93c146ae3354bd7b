"""The slots that jobs need. They are known before a job starts, so a node takes it only if all of them are free (J17)."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from casty_trio._base.event_loop import current_time
from casty_trio._workflows.steps.decorator import StepDefinition, is_async
from casty_trio._workflows.steps.rate_limiter import MAX_LATENESS

THREAD: Final = "thread"
PROCESS: Final = "process"

STEP: Final = "step"
"""The slot in ``max_steps``. `Take.limit` counts it. It has a name so that jobs get it by priority and turns, too."""

MAX_RATE_WAITERS: Final = 1_000
"""The maximum number of attempts in the line of one rate on one node. Further runs wait in the store."""


@dataclass
class RateWindow:
    """Limits the jobs that wait for a rate on this node to those that can start within about a second.

    Attributes:
        per_second: the permits of a second. It is at least 1, because only a waiting job makes the node ask for permits.
        pool: the slot that the jobs need after their permit; empty for none.
        waiting: the number of jobs that wait for a permit.
    """

    per_second: int
    pool: str
    waiting: int = 0
    _offer: int = 0
    _offer_ends: float = -math.inf

    @property
    def size(self) -> int:
        offer = self._offer if current_time() < self._offer_ends else 0
        return min(max(self.per_second, offer), MAX_RATE_WAITERS)

    def accept(self, offer: int) -> None:
        """Widen the window for a burst, for as long as the limiter keeps its `Grant.offer`."""
        self._offer = offer
        self._offer_ends = current_time() + MAX_LATENESS


class JobSlots:
    """The slots of the jobs that one node serves.

    Attributes:
        needs: for each type, the names of its slots, in the order in which an attempt gets them.
        descriptions: the same for people; see `WorkerRow.job_limits`.
        steps: the full name of each job's step, with the window of its rate, if it has one.
    """

    def __init__(self, max_threads: int, max_processes: int) -> None:
        self.needs: dict[str, tuple[str, ...]] = {}
        self.descriptions: dict[str, list[str]] = {}
        self.steps: dict[str, RateWindow | None] = {}
        self._limits = {THREAD: max_threads, PROCESS: max_processes}
        self._windows: dict[str, RateWindow] = {}

    def add(self, kind: str, job: StepDefinition) -> None:
        step = f"{kind}.{job.name}"
        options = job.options
        pool = PROCESS if options.process else "" if is_async(job.function) else THREAD
        slots: dict[str, str] = {}
        self.steps[step] = None
        if options.limit_per_node is not None:
            slots[step] = "limit_per_node"
            self._limits[step] = options.limit_per_node
        if (rate := options.rate) is not None:
            name = f"window/{pool}/{rate.name or step}"
            slots[name] = f"rate {rate.name or step}"
            self.steps[step] = self._windows.setdefault(name, RateWindow(math.ceil(rate.count / rate.per), pool))
        if pool:
            slots[pool] = f"a {pool}"
        self.needs[kind] = (*slots, STEP)
        self.descriptions[kind] = list(slots.values())

    def free(self, counted: dict[str, int]) -> dict[str, int]:
        """Complete ``counted``, the free slots of the semaphores that exist, with all other slots of jobs."""
        free = self._limits | counted
        for name, window in self._windows.items():
            # A job that waits for its permit has no thread yet. Without the minimum, many would be taken for the same one.
            size = min(window.size, free[window.pool]) if window.pool else window.size
            free[name] = max(0, size - window.waiting)
        return free
