"""Jobs of one step in the queues of casty_trio and of DBOS, which take turns on one server of PostgreSQL.

python -m tests.bench.programs.jobs [JOBS]

Each contender has a database and a worker process, which runs only during its turn. The callers are in this process. The
step returns the time at which it runs, on the monotonic clock that all processes share.
"""

import asyncio
import sys
import time
import uuid
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from functools import partial
from statistics import median
from typing import Protocol

from tests.bench.programs import jobs_casty_trio, jobs_dbos
from tests.bench.programs.measuring import CALLERS, JOB_KEYS, JOBS, Result, print_result
from tests.stores.postgres import postgres_server, query

SPACING = 0.137
"""Seconds between single starts. It divides no interval of a poll, so the starts fall on all of its phases."""


class Jobs(Protocol):
    """The client of one contender. Jobs with a key have a queue of their own, which also has a limit for each key."""

    async def start(self, name: str, key: str | None) -> None: ...

    async def result(self, name: str, key: str | None) -> float: ...


CONTENDERS: dict[str, Callable[[str], AbstractAsyncContextManager[Jobs]]] = {
    "casty_trio": jobs_casty_trio.open_jobs,
    "dbos_tuned": partial(jobs_dbos.open_jobs, settings="tuned"),
    "dbos_default": partial(jobs_dbos.open_jobs, settings="default"),
}


async def jobs_per_second(jobs: Jobs, count: int, *, has_keys: bool) -> float:
    """Start the jobs as fast as the callers can, and count the time until the last step runs."""
    keys = {uuid.uuid4().hex: f"tenant-{number % JOB_KEYS}" if has_keys else None for number in range(count)}

    async def call(remaining: Iterable[str]) -> None:
        for name in remaining:
            await jobs.start(name, keys[name])

    start, names = time.monotonic(), iter(keys)
    await asyncio.gather(*(call(names) for _ in range(CALLERS)))
    times = [await jobs.result(name, keys[name]) for name in reversed(keys)]  # the last first, to disturb little
    return count / (max(times) - start)


async def seconds_to_first_step(jobs: Jobs, count: int) -> float:
    """The median time from the call of a start to its step, in an idle queue."""
    starts: dict[str, float] = {}
    for name in (uuid.uuid4().hex for _ in range(count)):
        await asyncio.sleep(SPACING)
        starts[name] = time.monotonic()
        await jobs.start(name, None)
    await asyncio.sleep(SPACING)
    return median([await jobs.result(name, None) - start for name, start in starts.items()])


async def measure(contender: AbstractAsyncContextManager[Jobs], count: int) -> Result:
    async with contender as jobs:
        for has_keys in (True, False):  # a warm-up
            await jobs_per_second(jobs, count // 20, has_keys=has_keys)
        return {
            "first_step_ms": 1000 * await seconds_to_first_step(jobs, count // 20),
            "jobs_per_s": await jobs_per_second(jobs, count, has_keys=False),
            "keyed_jobs_per_s": await jobs_per_second(jobs, count, has_keys=True),
        }


def main(count: int) -> None:
    result: Result = {}
    with postgres_server() as postgres:
        for name, open_jobs in CONTENDERS.items():
            query(postgres.get_uri(), f"CREATE DATABASE {name}")
            figures = asyncio.run(measure(open_jobs(postgres.get_uri(database=name)), count))
            result |= {f"{name}_{key}": value for key, value in figures.items()}
    print_result(result)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else JOBS)
