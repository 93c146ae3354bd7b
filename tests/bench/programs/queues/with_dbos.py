"""DBOS, only tuned: a workflow of one step, in a queue that is polled every 50 ms. Starts in bulk share a transaction."""

import asyncio
import importlib
import os
import threading
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import sqlalchemy

from tests.bench.programs.queues.work import (
    SLOTS,
    Job,
    Producer,
    Setup,
    perform,
    wait_for_release,
    worker_setup,
)

dbos: Any = importlib.import_module("dbos")  # type checkers may run without it

OPTIONS = {"queue_name": "jobs", "workflow_name": "job"}
step = dbos.DBOS.step()(perform)


@dbos.DBOS.workflow(name="job")  # type: ignore[untyped-decorator] # the module is Any
def workflow(number: int, seconds: float) -> None:
    step(number, seconds)


def launch(setup: Setup) -> None:
    identity = {"name": "bench", "executor_id": str(os.getpid()), "application_version": "1"}
    dbos.DBOS(config={**identity, "system_database_url": setup.url, "log_level": "WARNING"})
    dbos.DBOS.launch()


def create_queue(setup: Setup) -> None:
    launch(setup)
    dbos.DBOS.register_queue("jobs", worker_concurrency=SLOTS[setup.load], polling_interval_sec=0.05)
    dbos.DBOS.destroy()


class DbosProducer:
    def __init__(self, client: Any, engine: sqlalchemy.Engine) -> None:
        self._client = client
        self._engine = engine

    async def start(self, job: Job) -> None:
        await self._client.enqueue_async(OPTIONS, *job)

    async def start_many(self, jobs: Sequence[Job]) -> None:
        await asyncio.to_thread(self._start_in_transaction, jobs)

    def _start_in_transaction(self, jobs: Sequence[Job]) -> None:
        with self._engine.begin() as connection:
            for job in jobs:
                self._client.enqueue_in_transaction(connection, OPTIONS, *job)

    async def count_unfinished(self) -> int:
        statement = "SELECT count(*) FROM dbos.workflow_status WHERE status <> 'SUCCESS'"
        with self._engine.connect() as connection:
            return int(connection.exec_driver_sql(statement).scalar_one())


@asynccontextmanager
async def open_producer(setup: Setup) -> AsyncGenerator[Producer]:
    await asyncio.to_thread(create_queue, setup)
    client = dbos.DBOSClient(system_database_url=setup.url)
    engine = sqlalchemy.create_engine(setup.url.replace("postgresql:", "postgresql+psycopg:"))
    try:
        yield DbosProducer(client, engine)
    finally:
        engine.dispose()
        client.destroy()


def serve(setup: Setup) -> None:
    wait_for_release()
    launch(setup)
    threading.Event().wait()


if __name__ == "__main__":
    serve(worker_setup())
