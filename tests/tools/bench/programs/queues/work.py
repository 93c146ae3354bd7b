"""What all queues share: the job, which sleeps and appends a line to a file, and the setup of a measurement."""

import asyncio
import os
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Literal, NamedTuple, Protocol

import msgspec

from tests.tools.bench.programs.measuring import JOB_LIMIT

Load = Literal["tuned", "default", "uneven"]

SLOTS: dict[Load, int] = {"tuned": JOB_LIMIT, "uneven": 2}
"""The number of jobs that a worker holds at once. The load "default" changes no setting."""
UNEVEN_WORKERS = 4
READY = b"ready\n"


@dataclass(frozen=True)
class Setup:
    """The load, the URL of the database or broker, and the file in which the jobs record their runs."""

    load: Load
    url: str
    log: str


class Job(NamedTuple):
    number: int
    seconds: float


class Run(NamedTuple):
    """One run of a job. The times are those of the monotonic clock, which all processes share."""

    number: int
    start: float
    end: float


class Producer(Protocol):
    """The client of one queue."""

    async def start(self, job: Job) -> None: ...

    async def start_many(self, jobs: Sequence[Job]) -> None: ...

    async def count_unfinished(self) -> int: ...


def worker_setup() -> Setup:
    """The setup on the command line of this worker."""
    return msgspec.json.decode(sys.argv[1], type=Setup)


def wait_for_release() -> None:
    """Block a worker until it may take jobs, so that its imports are not measured."""
    os.write(1, READY)  # Celery replaces sys.stdout
    os.read(0, 1)


def perform(number: int, seconds: float) -> None:
    start = time.monotonic()
    if seconds:
        time.sleep(seconds)
    _record(number, start)


async def perform_async(number: int, seconds: float) -> None:
    start = time.monotonic()
    if seconds:
        await asyncio.sleep(seconds)
    _record(number, start)


def _record(number: int, start: float) -> None:
    os.write(_open_log(), msgspec.json.encode(Run(number, start, time.monotonic())) + b"\n")


@cache
def _open_log() -> int:
    return os.open(worker_setup().log, os.O_WRONLY | os.O_APPEND)
