"""Measures one load on one queue: casty_trio, celery, procrastinate or pgqueuer.

python -m tests.tools.bench.programs.queues QUEUE tuned [JOBS]      starts, a backlog, an idle queue; a worker with 50 slots
python -m tests.tools.bench.programs.queues QUEUE default [JOBS]    a backlog of plain functions, with default settings
python -m tests.tools.bench.programs.queues QUEUE uneven            short and long jobs on four workers with two slots each
"""

import importlib
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec

from tests.tools.bench.programs.measuring import QUEUED_JOBS, SINGLE_STARTS, Result, print_result, run
from tests.tools.bench.programs.queues.loads import (
    Jobs,
    measure_backlog,
    measure_latency,
    measure_single_starts,
    measure_uneven,
)
from tests.tools.bench.programs.queues.processes import Server, open_postgres, open_redis, waiting_worker
from tests.tools.bench.programs.queues.work import UNEVEN_WORKERS, Load, Setup


async def measure(module: str, setup: Setup, server: Server, count: int) -> Result:
    async with AsyncExitStack() as stack:
        producer = await stack.enter_async_context(importlib.import_module(module).open_producer(setup))
        jobs = Jobs(producer, Path(setup.log))
        if setup.load == "uneven":
            workers = [stack.enter_context(waiting_worker(module, setup)) for _ in range(UNEVEN_WORKERS)]
            return await measure_uneven(jobs, workers)
        release = stack.enter_context(waiting_worker(module, setup))
        if setup.load == "default":
            return await measure_backlog(jobs, count, server, release)
        result = await measure_single_starts(jobs, min(count, SINGLE_STARTS))
        result |= await measure_backlog(jobs, count, server, release)
        return result | await measure_latency(jobs)


def main(queue: str, load: Load, count: int) -> None:
    with tempfile.TemporaryDirectory() as folder, open_redis(folder) if queue == "celery" else open_postgres() as server:
        log = Path(folder, "runs.jsonl")
        log.touch()
        setup = Setup(load, server.url, str(log))
        print_result(run(measure, f"tests.tools.bench.programs.queues.with_{queue}", setup, server, count, loop="uvloop"))


if __name__ == "__main__":
    main(sys.argv[1], msgspec.convert(sys.argv[2], Load), int(sys.argv[3]) if len(sys.argv) > 3 else QUEUED_JOBS)
