"""The workflows and helpers that the tests of schedules share."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from casty_trio import Cron, Every, Workflow, step
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem

MINUTE, HOUR, DAY = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)


@dataclass
class Runs:
    """The runs that have started, and how the next ones behave.

    Attributes:
        times: their planned times.
        duration: seconds for which each sleeps.
        has_bug: whether they are paused by a bug.
    """

    times: list[datetime] = field(default_factory=list[datetime])
    ids: list[str] = field(default_factory=list[str])
    duration: float = 0.0
    has_bug: bool = False


class Report(Workflow[datetime, None], retention=60):
    def __init__(self, runs: Runs) -> None:
        self.runs = runs

    @step
    async def record_start(self, planned: datetime) -> tuple[float, bool]:
        self.runs.times.append(planned)
        self.runs.ids.append(self.ctx.id)
        return self.runs.duration, self.runs.has_bug

    async def run(self, planned: datetime) -> None:
        duration, has_bug = await self.record_start(planned)
        if has_bug and self.runs.has_bug:
            raise ZeroDivisionError
        if duration:
            await self.ctx.sleep(duration)


class Digest(Workflow[str, tuple[str, datetime | None]]):
    async def run(self, user: str) -> tuple[str, datetime | None]:
        return user, self.ctx.planned_time


def release(when: Cron | Every | None) -> type[Report]:
    """The class `Report` of a release that declares this schedule."""

    class Declared(Report, name="Report", schedule=when):
        pass

    return Declared


async def go_to(system: TestSystem, year: int, month: int, day: int) -> None:
    """Move the time to one second after a midnight in UTC. Call it before any timer is set."""
    await system.advance(datetime(year, month, day, 0, 0, 1, tzinfo=UTC) - system.now())


@asynccontextmanager
async def node_after(downtime: timedelta, store: MemoryStore, cls: Any, *args: object) -> AsyncGenerator[TestSystem]:
    """A node that serves a class, after a time without nodes."""
    store._clock.skip(downtime.total_seconds())
    async with TestSystem(store=store) as system:
        system.serve(cls, *args)
        await system.settle()
        yield system


def skipped_runs(system: Any) -> dict[tuple[str, str], int]:
    """The counters of a node, by type and reason."""
    return dict(system._runtime.meters.skipped_runs)
