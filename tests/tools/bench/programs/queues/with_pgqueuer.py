"""PgQueuer, only tuned: asyncpg, durable tables, and the largest batches that the slots allow."""

import importlib
import json
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import asyncpg

from tests.tools.bench.programs.measuring import run
from tests.tools.bench.programs.queues.work import (
    SLOTS,
    Job,
    Producer,
    Setup,
    perform_async,
    wait_for_release,
    worker_setup,
)

pgqueuer: Any = importlib.import_module("pgqueuer")  # type checkers may run without it


class PgQueuerProducer:
    def __init__(self, connection: Any, queries: Any) -> None:
        self._connection = connection
        self._queries = queries

    async def start(self, job: Job) -> None:
        await self.start_many([job])

    async def start_many(self, jobs: Sequence[Job]) -> None:
        await self._queries.enqueue(["job"] * len(jobs), [json.dumps(job).encode() for job in jobs], [0] * len(jobs))

    async def count_unfinished(self) -> int:
        return int(await self._connection.fetchval("SELECT count(*) FROM pgqueuer"))


@asynccontextmanager
async def open_producer(setup: Setup) -> AsyncGenerator[Producer]:
    connection = await asyncpg.connect(setup.url)
    try:
        queries = pgqueuer.Queries(pgqueuer.AsyncpgDriver(connection))
        await queries.install()
        yield PgQueuerProducer(connection, queries)
    finally:
        await connection.close()


async def handle(job: Any) -> None:
    await perform_async(*json.loads(job.payload))


async def serve(setup: Setup) -> None:
    connection = await asyncpg.connect(setup.url)
    manager = pgqueuer.QueueManager(pgqueuer.Queries(pgqueuer.AsyncpgDriver(connection)))
    manager.entrypoint("job")(handle)
    wait_for_release()
    await manager.run(batch_size=SLOTS[setup.load] // 2, max_concurrent_tasks=SLOTS[setup.load])


if __name__ == "__main__":
    run(serve, worker_setup(), loop="uvloop")
