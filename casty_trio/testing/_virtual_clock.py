"""Virtual time and deterministic task order for simulations. This file uses private names of Trio.

`VirtualClock` stands still while any task runs. When every task waits, Trio asks the clock how long to sleep. The clock then
advances to the next deadline, and Trio does not sleep. Trio's own `MockClock` does the same, but simulations take a seventh
longer with it.

`deterministic` makes one `trio.run` depend on a seed. Trio shuffles runnable tasks with a private generator, and keeps
waiters in sets that are ordered by memory address. Its flag for Hypothesis sorts the tasks before shuffling them. Both
the flag and a seeded generator are needed: seeding alone seems to work in small tests, and fails in large ones.
The garbage collector is off inside; `simulate` runs it after a fixed number of steps.

`Freezer` suspends tasks as SIGSTOP suspends a process. Events that the tasks wait for still occur, timers included, but
the tasks do not run. The code under test needs no support for this.
"""

import gc
import random
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager
from math import inf
from types import ModuleType
from typing import Any

import trio
import trio._core._run as trio_run

from casty_trio.testing._failures import UnsupportedTrioError

FLAG = "_ALLOW_DETERMINISTIC_SCHEDULING"
GENERATOR = "_r"
KNOWN_GOOD = "0.32 to 0.35"

SCHEDULER: ModuleType = trio_run


@contextmanager
def deterministic(seed: int) -> Generator[None]:
    """Make the next `trio.run` inside the block depend on ``seed`` alone.

    Raises:
        UnsupportedTrioError: this version of Trio works differently.
    """
    generator = scheduler_generator(SCHEDULER)
    flag = getattr(SCHEDULER, FLAG)
    scheduler_state = generator.getstate()
    module_state = random.getstate()
    collecting = gc.isenabled()
    try:
        setattr(SCHEDULER, FLAG, True)
        generator.seed(f"{seed}:scheduler")
        random.seed(f"{seed}:random")  # noqa: TID251 - scenarios may use the module's functions
        # The collector finalizes suspended async generators in cycles, at moments that depend on memory addresses.
        gc.disable()
        yield
    finally:
        if collecting:
            gc.enable()
        random.setstate(module_state)
        generator.setstate(scheduler_state)
        setattr(SCHEDULER, FLAG, flag)


def runner() -> Any:
    """Trio's private object of the current run, with the queue of tasks that are about to run."""
    return SCHEDULER.GLOBAL_RUN_CONTEXT.runner


def scheduler_generator(run: ModuleType) -> random.Random:
    """Return the private random generator with which Trio shuffles tasks. ``run`` is the module of Trio's scheduler.

    Raises an `UnsupportedTrioError` if this version of Trio does not use it.
    """
    generator = getattr(run, GENERATOR, None)
    scheduler = getattr(getattr(run, "unrolled_run", None), "__code__", None)
    names: tuple[str, ...] = getattr(scheduler, "co_names", ())
    if not isinstance(generator, random.Random) or not hasattr(run, FLAG) or not {FLAG, GENERATOR} <= set(names):
        raise UnsupportedTrioError(
            f"trio {trio.__version__} schedules in a way that is not known here, so a seed would not fix a run. "
            f"Simulations are known to work with trio {KNOWN_GOOD}: install one of these."
        )
    return generator


FOR_EVER = 999_999_999.0
"""Seconds of real time that Trio sleeps if only another thread could wake a task."""


class VirtualClock(trio.abc.Clock):
    """Virtual clock for one `trio.run`."""

    def __init__(self) -> None:
        self._now = 0.0
        self._runner: Any = None

    def start_clock(self) -> None:
        self._runner = runner()

    def current_time(self) -> float:
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Called by Trio when all tasks wait. Advances to the next deadline."""
        if deadline > self._now:
            if deadline == inf or self._has_to_stand_still():
                return FOR_EVER
            self._now = deadline
        return 0.0

    def _has_to_stand_still(self) -> bool:
        """Whether time must not advance, because of a task in `wait_all_tasks_blocked` or a call from another thread."""
        calls = self._runner.entry_queue
        return bool(self._runner.waiting_for_idle or calls.queue or calls.idempotent_queue)


class Freezer(trio.abc.Instrument):
    """Suspends tasks together with all their descendants. It costs nothing while no task is suspended."""

    def __init__(self) -> None:
        self._held: dict[trio.lowlevel.Task, list[trio.lowlevel.Task]] = {}
        self._queue: deque[trio.lowlevel.Task] = deque()

    def freeze(self, root: trio.lowlevel.Task) -> None:
        """Suspend a task and its descendants. The task that runs at this moment finishes its current step."""
        if not self._held:
            self._queue = runner().runq
            trio.lowlevel.add_instrument(self)
        self._held.setdefault(root, [])
        waiting = [*self._queue]
        self._queue.clear()
        self._queue.extend(task for task in waiting if not self._hold(task))

    def thaw(self, root: trio.lowlevel.Task) -> None:
        """Resume a suspended task and its descendants. The tasks that were woken meanwhile run now."""
        held = self._held.pop(root, None)
        if held is None:
            return
        if not self._held:
            trio.lowlevel.remove_instrument(self)
        self._queue.extend(held)

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """Take a suspended task out of the run queue again. Trio calls this directly after it has queued a task."""
        if self._hold(task):
            self._queue.pop()

    def _hold(self, task: trio.lowlevel.Task) -> bool:
        above: trio.lowlevel.Task | None = task
        while above is not None:
            if above in self._held:
                self._held[above].append(task)
                return True
            above = above.parent_nursery.parent_task if above.parent_nursery is not None else None
        return False
