"""Jobs behind each limit of a node. Their functions use files, because some run in a child process."""

import sys
import time
from pathlib import Path
from typing import Any

import anyio

from casty_trio import ClusteredActorSystem, Queue, Rate, job
from casty_trio.settings import WorkflowSettings

OPEN = Queue(name="work")


def record(folder: str, name: str) -> None:
    with Path(folder, "starts").open("a") as file:
        file.write(name)


def is_blocked(folder: str, name: str) -> bool:
    return name == "#" and not Path(folder, "go").exists()


async def work(folder: str, name: str) -> None:
    record(folder, name)
    while is_blocked(folder, name):  # noqa: ASYNC110 - the same signal as for processes
        await anyio.sleep(0.01)


def work_in_thread(folder: str, name: str) -> None:
    record(folder, name)
    while is_blocked(folder, name):
        time.sleep(0.01)


@job(queue=OPEN, process=True, attempts=1)
def work_in_process(folder: str, name: str) -> None:
    work_in_thread(folder, name)


JOBS: dict[str, Any] = {
    "limit": job(queue=Queue(name="work", limit=1), attempts=1)(work),
    "limit_per_key": job(queue=Queue(name="work", limit_per_key=1), attempts=1)(work),
    "max_threads": job(queue=OPEN, attempts=1)(work_in_thread),
    "max_processes": work_in_process,
    "limit_per_node": job(queue=OPEN, limit_per_node=1, attempts=1)(work),
    "rate": job(queue=OPEN, rate=Rate(1, per=1, name="api"), attempts=1)(work),
    "max_steps": job(queue=OPEN, attempts=1)(work),
}


async def serve_sync_jobs(store: str) -> None:
    async with ClusteredActorSystem("app", store=store, settings=WorkflowSettings(max_threads=1, max_processes=1)) as node:
        node.serve(JOBS["max_threads"])
        node.serve(JOBS["max_processes"])
        await anyio.sleep_forever()


def main() -> None:
    """Run a node with one thread and one process. The arguments are its store and its event loop."""
    anyio.run(serve_sync_jobs, sys.argv[1], backend=sys.argv[2])
