"""The steps of one node that wait for a `Rate`. `rate_limiter.py` describes the permits.

One task for each rate reports to its entity, while steps wait or have permits. So a thousand waiting steps cause no more
messages than ten. A permit is valid only during its loan, and the step checks that immediately before its function starts.
Jobs have a line and a task of their own, so that the entity can let them take turns with the steps of all nodes.
"""

import math
import threading  # noqa: TID251 - only a lock
from bisect import bisect_left, insort
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import asynccontextmanager
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Final

import anyio

from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._base.error_text import describe_error
from casty_trio._base.restart_strategies import Backoff
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._durable.entities.proxy import new_proxy
from casty_trio._durable.entities.serving.service import EntityService
from casty_trio._workflows.steps.rate import Rate
from casty_trio._workflows.steps.rate_limiter import RATE_TYPE, Grant, PermitReport, RateLimiterEntity
from casty_trio.errors import CastyError, UsageError

MIN_INTERVAL: Final = 0.01
"""The minimum number of seconds between two requests of this node to the limiter of one rate."""

MIN_LOAN: Final = 1.0
"""The minimum number of seconds for which granted permits stay valid. A node asks for longer if the limiter is slow."""

REPORT_TIMEOUT: Final = 5.0

RETRY: Final = Backoff(0.05, 1.0, jitter=0.5)

QUIET_FAILURES: Final = 5
"""The number of consecutive failed requests to a limiter that are not logged. A move or a crash causes a few."""

MAX_REPORTED: Final = 250
"""The maximum number of waiting steps that one request to the limiter lists."""

MAX_DEFINITIONS: Final = 10_000
"""The maximum number of rate names that a node remembers to detect conflicting definitions."""


@dataclass(order=True)
class Permit:
    """The request of one step attempt to start under a rate limit. The event ``granted`` is set when it may start.

    ``order`` is the negated priority of its run, and the time since which it waits. The lowest goes first.
    """

    order: tuple[int, float]
    number: int
    granted: anyio.Event = field(default_factory=anyio.Event, compare=False)


class RateLine:
    """Queues the step attempts of this node for one rate, and fetches their permits from the cluster-wide limiter.

    Attributes:
        due: the time of the next request to the limiter, unless something changes before.
        offer: the last `Grant.offer`.
    """

    def __init__(
        self,
        name: str,
        rate: Rate,
        gateway: EntityGateway,
        numbers: Iterator[int],
        clock: Callable[[], float],
        *,
        for_jobs: bool,
    ) -> None:
        self.due: float = math.inf
        self.offer: int = 0
        self._name = name
        self._rate = rate
        self._for_jobs = for_jobs
        self._gateway = gateway
        self._numbers = numbers
        self._runtime = gateway.runtime
        self._now = clock
        self._limiter: RateLimiterEntity = new_proxy(gateway, RateLimiterEntity, name, REPORT_TIMEOUT, None)
        self._waiting: list[Permit] = []
        self._lock = threading.Lock()  # threads use permits, so it protects the next three attributes
        self._held: list[Permit] = []
        self._used: list[float] = []
        self._valid_until = -math.inf
        self._loan = MIN_LOAN
        self._changed = anyio.Event()

    def join(self, priority: int, since: float) -> Permit:
        """Request a permit for an attempt that has waited since ``since``. The caller has to call `leave` in any case."""
        permit = Permit((-priority, since), next(self._numbers))
        insort(self._waiting, permit)
        if bisect_left(self._waiting, permit) < min(self._rate.count, MAX_REPORTED):
            self.wake()
        return permit

    def use(self, permit: Permit) -> bool:
        """Use a granted permit now. Returns False if it has expired. Any thread may call this."""
        with self._lock:
            now = self._now()
            if now >= self._valid_until or permit not in self._held:
                return False
            self._held.remove(permit)
            self._used.append(now)
        self._runtime.loop.call_from_thread(self.wake)
        return True

    def leave(self, permit: Permit) -> None:
        """Withdraw the request for a permit, or give the permit back if it is unused."""
        index = bisect_left(self._waiting, permit)
        with self._lock:
            if permit in self._held:
                self._held.remove(permit)
            elif self._waiting[index : index + 1] == [permit]:
                del self._waiting[index]
            else:
                return
        self.wake()

    def wake(self) -> None:
        self._changed.set()

    @property
    def is_busy(self) -> bool:
        """Whether a request to the limiter is due or under way, or granted permits are not yet used and reported.

        A `TestSystem` does not advance its clock while this is True.
        """
        return self.due == math.inf or self._changed.is_set() or bool(self._held or self._used)

    async def run(self, serve: Callable[[], None]) -> None:
        """Request permits from the limiter entity, and report their use, until no step waits and all uses are reported.

        ``serve`` is called before each request. It makes sure that this node serves the entity type of limiters.
        """
        failures = 0
        while True:
            self._changed = anyio.Event()
            self.due = math.inf
            try:
                serve()
                delay = await self._report()
            except CastyError as error:
                failures += 1
                if failures > QUIET_FAILURES:
                    text = "steps wait, because the permits of the rate %r cannot be reached: %s"
                    self._gateway.log.warning("rate", text, self._name, describe_error(error))
                await anyio.sleep(RETRY.delay(failures, self._runtime.env.rng))
                continue

            if delay is None:
                return
            failures = 0
            self.due = self._now() + max(delay, MIN_INTERVAL)
            await anyio.sleep(MIN_INTERVAL)
            with anyio.move_on_after(self.due - self._now()):
                await self._changed.wait()

    async def _report(self) -> float | None:
        """Tell the limiter which permits this node has used and wants, and pass the granted ones to waiting steps.

        Returns the seconds until the next call; None if no step waits, and all uses are reported.
        """
        with self._lock:
            sent, held, used = self._now(), list(self._held), list(self._used)
        # If the last permits are still unused, their steps wait for a place. Further ones are of more use on other nodes.
        first = held or self._waiting[: min(self._rate.count, MAX_REPORTED)]
        ages = [max(0.0, sent - time) for time in used]
        waiting = [each.order for each in first]
        rate = self._rate
        number = next(self._numbers)
        grant = await self._limiter.lend(
            PermitReport(
                self._runtime.uid, number, rate.count, rate.per, ages, len(held), waiting, self._loan, self._for_jobs
            )
        )
        with self._lock:
            del self._used[: len(used)]
            delay = self._accept(grant, sent, may_take=not held)
            return delay if first or self._waiting or self._held or self._used else None

    def _accept(self, grant: Grant, sent: float, *, may_take: bool) -> float:
        """Give granted permits to the first waiting steps, and return the seconds until the next request to the limiter.

        ``sent`` is the time of the request to which ``grant`` replies. The validity of the permits counts from ``sent``.
        ``may_take`` is True if that request asked for new permits, and False if it only renewed unused permits.
        """
        self.offer = grant.offer
        loan = self._loan
        took = self._now() - sent
        self._valid_until, self._loan = sent + loan, max(MIN_LOAN, 4 * min(took, REPORT_TIMEOUT))

        permits = max(0, grant.permits - len(self._used))  # steps have used them while the report was under way
        del self._held[permits:]  # the entity has moved, or the loan had expired

        if took < loan / 2:
            new = self._waiting[: permits - len(self._held)]
            del self._waiting[: len(new)]
            self._held += new
            for permit in new:
                permit.granted.set()

        if self._held:
            return 0.0 if permits > len(self._held) else loan / 2 - took
        return grant.delay if may_take and not permits else 0.0


class NodeRates:
    """The rates of one node. It serves `RateLimiterEntity` as soon as it has a step with a rate.

    Attributes:
        clock: the monotonic clock. A `TestSystem` replaces it with the one that ``advance`` moves.
        lines: the rates that are in use, by name and by whether jobs wait in the line.
    """

    def __init__(self, entities: EntityService) -> None:
        self.clock: Callable[[], float] = entities.gateway.runtime.env.now
        self.lines: dict[tuple[str, bool], RateLine] = {}
        self._entities = entities
        self._nursery = ServiceNursery(entities.gateway.runtime.name)
        self._context = Context()
        self._definitions: dict[str, tuple[Rate, str]] = {}
        self._numbers = count(1)

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        self._context = copy_context()  # the reports belong to no workflow
        async with self._nursery.open():
            yield

    def serve(self) -> None:
        if RATE_TYPE not in self._entities.served:
            self._entities.serve(
                RateLimiterEntity, (self._entities.gateway.runtime, self._entities.persistence.calls, self.clock), {}
            )

    def define(self, rate: Rate, step: str) -> str:
        """Register the rate of a step, and return its name. An unnamed rate has the step's name, like ``Document.enrich``.

        Raises:
            UsageError: the name has another definition, or cannot be stored.
        """
        name = rate.name or step
        if name not in self._definitions:
            new_proxy(self._entities.gateway, RateLimiterEntity, name, None, None)  # checks the name
            if len(self._definitions) >= MAX_DEFINITIONS:
                del self._definitions[next(iter(self._definitions))]
        known, owner = self._definitions.setdefault(name, (rate, step))
        if (known.count, known.per) != (rate.count, rate.per):
            raise UsageError(
                f"the rate {name!r} is {known} for the step {owner}, but {rate} for the step {step}: "
                "let both use one Rate object, or give them different names"
            )
        return name

    def line_of(self, name: str, rate: Rate, *, for_jobs: bool) -> RateLine:
        """Return this node's queue of the jobs or steps that wait for a rate, and create it if necessary.

        Call its ``join`` before the next await, because an empty queue is removed.
        """
        key = name, for_jobs
        if key not in self.lines:
            self.lines[key] = RateLine(name, rate, self._entities.gateway, self._numbers, self.clock, for_jobs=for_jobs)
            self._context.run(self._nursery.start_soon, partial(self._run, key), "rate")
        return self.lines[key]

    async def _run(self, key: tuple[str, bool]) -> None:
        await self.lines[key].run(self.serve)
        del self.lines[key]
