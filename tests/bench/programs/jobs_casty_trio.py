"""The node and the client of casty_trio for `tests.bench.programs.jobs`."""

from __future__ import annotations

import sys
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import anyio

from casty_trio import ClusterClient, ClusteredActorSystem, Queue, Workflow, step
from tests.bench.programs.measuring import JOB_LIMIT, JOB_LIMIT_PER_KEY, run
from tests.bench.programs.serving import server


class Job(Workflow[None, float], queue=Queue(limit=JOB_LIMIT)):
    @step
    async def read_clock(self) -> float:
        return time.monotonic()

    async def run(self, argument: None) -> float:
        return await self.read_clock()


class KeyedJob(Job, queue=Queue(limit=JOB_LIMIT, limit_per_key=JOB_LIMIT_PER_KEY)):
    pass


class Jobs:
    def __init__(self, client: ClusterClient) -> None:
        self._client = client

    async def start(self, name: str, key: str | None) -> None:
        await self._client.workflow(Job if key is None else KeyedJob, name).start(None, key=key)

    async def result(self, name: str, key: str | None) -> float:
        return await self._client.workflow(Job if key is None else KeyedJob, name).result()


@asynccontextmanager
async def open_jobs(store: str) -> AsyncGenerator[Jobs]:
    with server("-m", "tests.bench.programs.jobs_casty_trio", store) as port:
        async with ClusterClient([("127.0.0.1", int(port))], "bench") as client:
            yield Jobs(client)


async def serve(store: str) -> None:
    """Run the node, and print its port."""
    async with ClusteredActorSystem("bench", "127.0.0.1", 0, "node-1", store=store, insecure=True) as system:
        system.serve(Job)
        system.serve(KeyedJob)
        await system.wait_for(1)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


if __name__ == "__main__":
    run(serve, sys.argv[1])
