"""The worker and the client of DBOS for `tests.bench.programs.jobs`."""

import importlib
import sys
import threading
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

from tests.bench.programs.measuring import JOB_LIMIT, JOB_LIMIT_PER_KEY
from tests.bench.programs.serving import server

dbos: Any = importlib.import_module("dbos")  # type checkers may run without it

SETTINGS: dict[str, dict[str, float]] = {"default": {}, "tuned": {"polling_interval_sec": 0.05}}
"""Polls every 10 or 100 ms finished fewer jobs each second, and so did async functions."""


@dbos.DBOS.step()  # type: ignore[untyped-decorator] # the module is Any
def read_clock() -> float:
    return time.monotonic()


@dbos.DBOS.workflow(name="job")  # type: ignore[untyped-decorator] # the module is Any
def job() -> float:
    return float(read_clock())


class Jobs:
    def __init__(self, client: Any) -> None:
        self._client = client

    async def start(self, name: str, key: str | None) -> None:
        queue = {"queue_name": "jobs"} if key is None else {"queue_name": "keyed", "queue_partition_key": key}
        await self._client.enqueue_async({"workflow_name": "job", "workflow_id": name, **queue})

    async def result(self, name: str, key: str | None) -> float:
        handle = await self._client.retrieve_workflow_async(name)
        return float(await handle.get_result())


@asynccontextmanager
async def open_jobs(database: str, settings: str) -> AsyncGenerator[Jobs]:
    with server("-m", "tests.bench.programs.jobs_dbos", database, settings):
        client = dbos.DBOSClient(system_database_url=database)
        try:
            yield Jobs(client)
        finally:
            client.destroy()


def serve(database: str, settings: str) -> None:
    dbos.DBOS(config={"name": "bench", "system_database_url": database, "log_level": "WARNING"})
    dbos.DBOS.launch()
    options = {"global_concurrency": JOB_LIMIT, **SETTINGS[settings]}
    dbos.DBOS.register_queue("jobs", **options)
    dbos.DBOS.register_queue("keyed", partition_concurrency=JOB_LIMIT_PER_KEY, **options)
    print("ready", flush=True)
    threading.Event().wait()


if __name__ == "__main__":
    serve(*sys.argv[1:])
