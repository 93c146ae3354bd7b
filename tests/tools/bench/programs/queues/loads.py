"""The measurements, which are the same for each queue."""

import asyncio
import heapq
import random
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

import msgspec

from tests.tools.bench.programs.measuring import Result, timed
from tests.tools.bench.programs.queues.processes import Release, Server, cpu_seconds
from tests.tools.bench.programs.queues.work import SLOTS, UNEVEN_WORKERS, Job, Producer, Run

BATCH = 500
WARM_UP_JOBS = 20
IDLE_JOBS = 15
DURATIONS = {0.1: 56, 0.5: 16, 2.0: 6, 3.0: 2}
"""The number of uneven jobs for each duration in seconds."""


class Jobs:
    """Starts numbered jobs with given durations, and checks that each of them runs exactly once."""

    def __init__(self, producer: Producer, log: Path) -> None:
        self._producer = producer
        self._log = log
        self._started = 0
        self._finished = 0

    async def start_singly(self, durations: Sequence[float]) -> None:
        for job in self._create(durations):
            await self._producer.start(job)

    async def start_in_bulk(self, durations: Sequence[float]) -> None:
        for index in range(0, len(durations), BATCH):
            await self._producer.start_many(self._create(durations[index : index + BATCH]))

    async def finish(self) -> list[Run]:
        """Wait until the queue is empty. Returns the runs since the last call, in the order in which they were queued."""
        while not await self._is_empty():  # noqa: ASYNC110 # the queues have no event for this
            await asyncio.sleep(0.1)
        runs = sorted(msgspec.json.Decoder(Run).decode_lines(self._log.read_bytes()))
        if [run.number for run in runs] != list(range(self._started)):
            raise AssertionError("a job is missing, or has run twice")
        new_runs = runs[self._finished :]
        self._finished = len(runs)
        return new_runs

    async def _is_empty(self) -> bool:
        # The file comes first, because queries would disturb the measurement.
        return self._log.read_bytes().count(b"\n") >= self._started and not await self._producer.count_unfinished()

    def _create(self, durations: Sequence[float]) -> list[Job]:
        jobs = [Job(number, seconds) for number, seconds in enumerate(durations, self._started)]
        self._started += len(jobs)
        return jobs


async def measure_single_starts(jobs: Jobs, count: int) -> Result:
    result: Result = {}
    await jobs.start_singly([0.0] * WARM_UP_JOBS)
    with timed(result, "starts_per_s", count):
        await jobs.start_singly([0.0] * count)
    return result


async def measure_backlog(jobs: Jobs, count: int, server: Server, release: Release) -> Result:
    """Start empty jobs in bulk, and then let a worker empty the queue. The CPU time includes the start of the worker."""
    result: Result = {}
    before = cpu_seconds(server)
    with timed(result, "bulk_starts_per_s", count):
        await jobs.start_in_bulk([0.0] * count)
    cpu_of_start = (cpu_seconds(server) - before) / count
    server.update_statistics()
    before = cpu_seconds(server)
    release()
    runs = await jobs.finish()
    cpu_of_run = (cpu_seconds(server) - before) / len(runs)
    seconds = max(run.end for run in runs) - min(run.start for run in runs)
    return result | {"jobs_per_s": len(runs) / seconds, "cpu_ms": 1000 * (cpu_of_start + cpu_of_run)}


async def measure_latency(jobs: Jobs) -> Result:
    """The median time from a start to its job, with an idle worker. Random pauses meet all phases of a poll."""
    pauses = random.Random(0)
    starts = []
    for _ in range(IDLE_JOBS):
        await asyncio.sleep(pauses.uniform(0.05, 0.12))
        starts.append(time.monotonic())
        await jobs.start_singly([0.0])
    runs = await jobs.finish()
    return {"latency_ms": 1000 * median(run.start - start for run, start in zip(runs, starts, strict=True))}


async def measure_uneven(jobs: Jobs, workers: Sequence[Release]) -> Result:
    """Run short and long jobs twice. The first time, all workers but one join after the last start."""
    release_first, *others = workers
    release_first()
    await jobs.start_in_bulk([0.0] * WARM_UP_JOBS)
    await jobs.finish()
    return await _run_uneven(jobs, "joining", late=others) | await _run_uneven(jobs, "uneven", late=[])


async def _run_uneven(jobs: Jobs, name: str, late: Sequence[Release]) -> Result:
    durations = random.Random(1).sample(list(DURATIONS), sum(DURATIONS.values()), counts=list(DURATIONS.values()))
    start = time.monotonic()
    await jobs.start_singly(durations)  # so that all queues get them in the same order
    free_at = SLOTS["uneven"] * ([0.0] * (UNEVEN_WORKERS - len(late)) + [time.monotonic() - start] * len(late))
    for release in late:
        release()
    runs = await jobs.finish()
    if any(sum(other.start <= run.start < other.end for other in runs) > len(free_at) for run in runs):
        raise AssertionError("more jobs have run at once than there are slots")
    seconds = max(run.end for run in runs) - start
    ideal = ideal_seconds(durations, free_at)
    return {f"{name}_times": seconds / ideal}


def ideal_seconds(durations: Sequence[float], free_at: Sequence[float]) -> float:
    """The end of the last job, if each slot takes the oldest job as soon as it is free."""
    slots = sorted(free_at)
    for seconds in durations:
        heapq.heapreplace(slots, slots[0] + seconds)
    return max(slots)
