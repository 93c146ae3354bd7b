"""The limits that an attempt passes before its function starts (J5).

| In this order | It waits for |
| --- | --- |
| ``limit_per_node`` | a place among the attempts of its step on this node |
| ``rate`` | a permit; see `rate_waiters.py` |
| ``crashes`` | the turn of its workflow, if that is suspected of crashing nodes; see `StepAttempts` |
| ``thread`` | a place among the plain functions |
| ``max_steps`` | a place among all attempts on this node |

An attempt keeps what it has got while it waits for the rest. The limits that many steps share come last, so the steps that
wait for one rate take nothing from others. The places for threads are only counted: no thread waits.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import count
from typing import Final

import anyio

from casty_trio._actors.base_runtime import BaseRuntime
from casty_trio._actors.metrics.meters import StepMeter
from casty_trio._base.deadlines import ScheduledCall
from casty_trio._workflows.steps.decorator import StepOptions
from casty_trio._workflows.steps.rate_waiters import NodeRates

MAX_THREADS: Final = 40
"""The maximum number of sync steps that run on one node at the same time, each in a thread."""

STALL_TIME: Final = 30.0
"""A deadlock is suspected if steps wait for a concurrency limit, and no running attempt ends for this many seconds."""

GROUP_SIZES: Final = (64, 16, 4, 1, 1)
"""How many workflows that are suspected of crashing nodes may run on one node together (F11).

The first size applies after ``HARMLESS_CRASHES + 1`` crashes, and each further crash selects the next size. A crash at the
last size pauses the workflow. A crash interrupts all running workflows, so only shrinking groups find its cause.
"""


@dataclass(order=True)
class _Waiter:
    since: float
    number: int
    has_place: anyio.Event = field(default_factory=anyio.Event, compare=False)


class OrderedSemaphore:
    """A semaphore whose oldest waiter goes first. Taking a free place is no checkpoint.

    Parameters:
        limit: the number of places.
        runtime: has the timers.
        on_stall: called each `STALL_TIME` in which attempts wait, and no place is given back.

    Attributes:
        extra: further places, until nobody waits any more.
        released: how often a place was given back.
    """

    def __init__(
        self, limit: int, runtime: BaseRuntime, on_stall: Callable[[OrderedSemaphore], None] = lambda _: None
    ) -> None:
        self.limit: int = limit
        self.extra: int = 0
        self.taken: int = 0
        self.released: int = 0
        self.waiting: list[_Waiter] = []
        self._runtime = runtime
        self._on_stall = on_stall
        self._numbers = count()
        self._timer: ScheduledCall | None = None

    def take_if_free(self) -> bool:
        is_free = self.taken < self.limit and not self.waiting
        self.taken += is_free
        return is_free

    async def wait(self, since: float) -> None:
        """Wait for a place, and take it. Waiters with an earlier ``since`` go first."""
        waiter = _Waiter(since, next(self._numbers))
        insort(self.waiting, waiter)
        self._hand_out()
        try:
            await waiter.has_place.wait()
        except BaseException:
            if waiter.has_place.is_set():
                self.taken -= 1
            else:
                del self.waiting[bisect_left(self.waiting, waiter)]
            self._hand_out()
            raise

    def release(self) -> None:
        self.taken -= 1
        self.released += 1
        self._hand_out()

    def _hand_out(self) -> None:
        while self.waiting and self.taken < self.limit + self.extra:
            self.taken += 1
            self.waiting.pop(0).has_place.set()
        if self.waiting and self._timer is None:
            self._timer = self._runtime.call_later(STALL_TIME, partial(self._check_progress, self.released))
        elif not self.waiting and self._timer is not None:
            self._timer.close()
            self._timer = None
        self.extra = self.extra if self.waiting else 0

    def _check_progress(self, released_before: int) -> None:
        self._timer = None
        if self.released == released_before:
            self._on_stall(self)
        self._hand_out()


class NodeLimits:
    """The limits that all workflows of a node share.

    Attributes:
        waits_for_rates: False in ``check_workflow``, where a crash must not change the times at which steps run.
        threads: limits the steps that run in threads.
        steps: limits all running attempts to ``max_steps``.
    """

    def __init__(self, runtime: BaseRuntime, rates: NodeRates) -> None:
        self.rates: NodeRates = rates
        self.waits_for_rates: bool = True
        self.threads: OrderedSemaphore = OrderedSemaphore(MAX_THREADS, runtime)
        self.steps: OrderedSemaphore = OrderedSemaphore(
            runtime.all_settings.workflows.max_steps, runtime, self._raise_max_steps
        )
        self._runtime = runtime
        self._by_step: dict[str, OrderedSemaphore] = {}

    @cached_property
    def _turns(self) -> tuple[anyio.Lock, anyio.Semaphore]:
        return anyio.Lock(), anyio.Semaphore(GROUP_SIZES[0], fast_acquire=True)

    @property
    def has_suspects(self) -> bool:
        """Whether a workflow that is suspected of crashing nodes is allowed to run steps now, or waits for that permission.

        Such workflows run only a few at a time, to find the one that causes the crashes.
        """
        return self._turns[0].locked() or self._turns[1].value < GROUP_SIZES[0]

    @asynccontextmanager
    async def turn(self, group_size: int) -> AsyncGenerator[None]:
        """Hold a slot in which a workflow that is suspected of crashing nodes may run its steps.

        Entering waits until this node would run at most ``group_size`` suspected workflows, including the caller.
        """
        (queue, places), taken = self._turns, 0
        try:
            async with queue:
                while taken < GROUP_SIZES[0] // group_size:
                    await places.acquire()
                    taken += 1
            yield
        finally:
            for _ in range(taken):
                places.release()

    @contextmanager
    def places_of(self, step: str, limit: int) -> Generator[OrderedSemaphore]:
        """Yield the semaphore that lets at most ``limit`` attempts of ``step`` run on this node: its ``limit_per_node``.

        The caller has to acquire it.
        """
        if step not in self._by_step:
            self._by_step[step] = OrderedSemaphore(limit, self._runtime, partial(self._report_stall, step))
        places = self._by_step[step]
        places.limit = limit
        try:
            yield places
        finally:
            # `ctx.step` may compute any number of names, so unused semaphores must not pile up.
            if not (places.taken or places.waiting) and self._by_step.get(step) is places:
                del self._by_step[step]

    def _raise_max_steps(self, places: OrderedSemaphore) -> None:
        """Raise the node's limit of running steps by another ``max_steps``, and log a warning.

        ``places``, the semaphore of that limit, calls this when attempts wait and none has ended for `STALL_TIME` seconds.
        """
        # The running steps may be waiting for the queued ones, which cannot be detected. A growing limit ends that deadlock.
        places.extra += places.limit
        if self._runtime.repeat_log.allows("max_steps"):
            self._runtime.log.warning(
                "none of the %d running steps has ended for %g s, and %d others wait, so up to %d of them start now. If "
                "steps are slow, or wait for each other, raise WorkflowSettings.max_steps, or let run do the waiting",
                *(places.taken, STALL_TIME, len(places.waiting), places.limit),
            )

    def _report_stall(self, step: str, places: OrderedSemaphore) -> None:
        if self._runtime.repeat_log.allows("limit_per_node"):
            self._runtime.log.warning(
                "%d attempts of the step %s wait for its limit_per_node=%d, and no running one has ended for %g s. If "
                "these hang, or wait for the others, give their I/O a timeout, raise the limit, or let run do the waiting",
                *(len(places.waiting), step, places.limit, STALL_TIME),
            )


class Admission(ExitStack):
    """Acquires the concurrency slots and the rate permit that one step attempt needs before it starts.

    It is a context manager. Its exit releases the slots, and the permit if that was not used.

    Parameters:
        limits: those of the node.
        meter: counts the waiting attempts of the step.
        since: the time from which the attempt counts as waiting. The oldest one passes a limit first.
        on_wait: called before each wait.

    Attributes:
        waits_for: describes the current wait; empty if there is none.
        has_waited: whether there was any.
        use_permit: has to be called immediately before the function, also in its thread. False means: wait again.
    """

    def __init__(self, limits: NodeLimits, meter: StepMeter, since: float, on_wait: Callable[[], None]) -> None:
        super().__init__()
        self.waits_for: str = ""
        self.has_waited: bool = False
        self.use_permit: Callable[[], bool] = lambda: True
        self._limits = limits
        self._meter = meter
        self._since = since
        self._on_wait = on_wait
        self._has_place_on_node = False

    async def pass_own_limits(self, step: str, options: StepOptions) -> None:
        """Wait until ``limit_per_node`` and ``rate`` of a step, such as ``Document.enrich``, let this attempt start.

        Raises a `UsageError` if the name of the rate has another definition, or cannot be stored.
        """
        limits = self._limits
        rate = options.rate
        name = "" if rate is None else limits.rates.define(rate, step)
        if options.limit_per_node is not None:
            places = self.enter_context(limits.places_of(step, options.limit_per_node))
            if not places.take_if_free():
                await self.wait("limit_per_node", "limit_per_node", partial(places.wait, self._since))
            self.callback(places.release)
        if rate is not None and limits.waits_for_rates:
            line = limits.rates.line_of(name, rate)
            permit = line.join(self._since)
            self.callback(line.leave, permit)
            self.use_permit = partial(line.use, permit)
            await self.wait("rate", f"rate {name}", permit.granted.wait)

    async def take_thread(self, timeout: float) -> None:
        """Reserve one of the node's `MAX_THREADS` threads for a sync step, and wait if all are busy.

        Raises a `TimeoutError` if no step releases a thread for ``timeout`` seconds.
        """
        threads = self._limits.threads
        has_place = threads.take_if_free()
        while not has_place:
            released = threads.released
            with anyio.move_on_after(timeout):
                await self.wait("thread", "a thread", partial(threads.wait, self._since))
                has_place = True
            if not has_place and released == threads.released:
                raise TimeoutError(f"all {MAX_THREADS} threads for steps have been busy for {timeout:g} s")
        self.callback(threads.release)

    async def take_place_on_node(self) -> None:
        places = self._limits.steps
        if not places.take_if_free():
            await self.wait("max_steps", "max_steps of its node", partial(places.wait, self._since))
        self._has_place_on_node = True
        self.callback(self.leave_place_on_node)

    def leave_place_on_node(self) -> None:
        """Stop counting the attempt against ``max_steps``, the node's limit of running steps.

        Call it when the attempt ends. Also call it before the attempt waits for another workflow, so that the steps of that
        workflow can run.
        """
        if self._has_place_on_node:
            self._has_place_on_node = False
            self._limits.steps.release()

    async def wait(self, label: str, description: str, until: Callable[[], Awaitable[object]]) -> None:
        """Await ``until``, and count the attempt as waiting for a limit meanwhile.

        ``label`` names the limit in the metrics. ``description`` names it in the status of the workflow.
        """
        started = anyio.current_time()
        self.waits_for = description
        self.has_waited = True
        self._meter.waiting[label] += 1
        self._on_wait()
        try:
            await until()
        finally:
            self.waits_for = ""
            self._meter.waiting[label] -= 1
            self._meter.waited[label] += anyio.current_time() - started
