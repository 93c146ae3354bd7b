"""Procrastinate, which keeps finished jobs and their events. Tuned, it has async tasks; by default, it has one slot."""

import importlib
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from tests.tools.bench.programs.measuring import run
from tests.tools.bench.programs.queues.work import (
    SLOTS,
    Job,
    Producer,
    Setup,
    perform,
    perform_async,
    wait_for_release,
    worker_setup,
)

procrastinate: Any = importlib.import_module("procrastinate")  # type checkers may run without it


def create_app(setup: Setup) -> Any:
    app = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=setup.url))
    app.task(name="job")(perform if setup.load == "default" else perform_async)
    return app


class ProcrastinateProducer:
    def __init__(self, app: Any) -> None:
        self._task = app.tasks["job"]
        self._connector = app.connector

    async def start(self, job: Job) -> None:
        await self._task.defer_async(**job._asdict())

    async def start_many(self, jobs: Sequence[Job]) -> None:
        await self._task.batch_defer_async(*(job._asdict() for job in jobs))

    async def count_unfinished(self) -> int:
        statement = "SELECT count(*) FROM procrastinate_jobs WHERE status <> 'succeeded'"
        row = await self._connector.execute_query_one_async(statement)
        return int(row["count"])


@asynccontextmanager
async def open_producer(setup: Setup) -> AsyncGenerator[Producer]:
    async with create_app(setup).open_async() as app:
        await app.schema_manager.apply_schema_async()
        yield ProcrastinateProducer(app)


async def serve(setup: Setup) -> None:
    tuning = {} if setup.load == "default" else {"concurrency": SLOTS[setup.load]}
    async with create_app(setup).open_async() as app:
        wait_for_release()
        await app.run_worker_async(**tuning)


if __name__ == "__main__":
    run(serve, worker_setup(), loop="uvloop")
