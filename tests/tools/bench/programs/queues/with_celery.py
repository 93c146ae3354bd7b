"""Celery with Redis, without results. Tuned, it has two child processes, late acks, and no messages between workers."""

import importlib
import os
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from tests.tools.bench.programs.queues.work import (
    SLOTS,
    Job,
    Producer,
    Setup,
    perform,
    wait_for_release,
    worker_setup,
)

celery: Any = importlib.import_module("celery")  # type checkers may run without it
signals: Any = importlib.import_module("celery.signals")

PROCESSES = 2


def create_app(setup: Setup) -> Any:
    app = celery.Celery("bench", broker=setup.url)
    if setup.load != "default":
        app.conf.update(
            task_acks_late=True,
            task_ignore_result=True,
            worker_concurrency=PROCESSES,
            worker_prefetch_multiplier=SLOTS[setup.load] // PROCESSES,
        )
    app.task(name="job")(perform)
    return app


class CeleryProducer:
    def __init__(self, task: Any, producer: Any) -> None:
        self._task = task
        self._producer = producer

    async def start(self, job: Job) -> None:
        self._task.apply_async(tuple(job), producer=self._producer)

    async def start_many(self, jobs: Sequence[Job]) -> None:
        for job in jobs:  # Celery has no call for many
            await self.start(job)

    async def count_unfinished(self) -> int:
        redis = self._producer.channel.client
        return int(redis.llen("celery") + redis.hlen("unacked"))


@asynccontextmanager
async def open_producer(setup: Setup) -> AsyncGenerator[Producer]:
    with create_app(setup) as app, app.producer_or_acquire() as producer:
        yield CeleryProducer(app.tasks["job"], producer)


def serve(setup: Setup) -> None:
    signals.worker_ready.connect(lambda **_: wait_for_release(), weak=False)
    tuning = [] if setup.load == "default" else ["--without-gossip", "--without-mingle", "--without-heartbeat"]
    create_app(setup).worker_main(["--quiet", "worker", f"--hostname=worker-{os.getpid()}", *tuning])


if __name__ == "__main__":
    serve(worker_setup())
