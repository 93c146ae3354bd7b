"""casty_trio: function jobs. Except with default settings, their queue admits as many as all workers have slots."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager

import anyio

from casty_trio import ClusterClient, ClusteredActorSystem, Queue, job
from tests.tools.bench.programs.measuring import run
from tests.tools.bench.programs.queues.work import (
    SLOTS,
    UNEVEN_WORKERS,
    Job,
    Producer,
    Setup,
    perform,
    perform_async,
    wait_for_release,
    worker_setup,
)


@job(queue=Queue(limit=SLOTS["tuned"]))
async def tuned(number: int, seconds: float) -> None:
    await perform_async(number, seconds)


@job
def default(number: int, seconds: float) -> None:
    perform(number, seconds)


@job(queue=Queue(limit=UNEVEN_WORKERS * SLOTS["uneven"]), limit_per_node=SLOTS["uneven"])
async def uneven(number: int, seconds: float) -> None:
    await perform_async(number, seconds)


FUNCTIONS = {"tuned": tuned, "default": default, "uneven": uneven}


class CastyTrioProducer:
    def __init__(self, client: ClusterClient, setup: Setup) -> None:
        self._client = client
        self._function = FUNCTIONS[setup.load]

    async def start(self, job: Job) -> None:
        await self._client.job(self._function).start(*job)

    async def start_many(self, jobs: Sequence[Job]) -> None:
        await self._client.job(self._function).start_many(self._function.arguments(*each) for each in jobs)

    async def count_unfinished(self) -> int:
        found = self._client.find(self._function, status=("queued", "running", "paused"))
        return len([each async for each in found])


@asynccontextmanager
async def open_producer(setup: Setup) -> AsyncGenerator[Producer]:
    async with ClusteredActorSystem("bench", store=setup.url) as system:  # creates the tables
        system.serve(FUNCTIONS[setup.load])
    async with ClusterClient(system_name="bench", store=setup.url) as client:
        yield CastyTrioProducer(client, setup)


async def serve(setup: Setup) -> None:
    wait_for_release()
    async with ClusteredActorSystem("bench", store=setup.url) as system:
        system.serve(FUNCTIONS[setup.load])
        await anyio.sleep_forever()


if __name__ == "__main__":
    run(serve, worker_setup(), loop="uvloop")
