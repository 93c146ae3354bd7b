"""Common parts of the measured programs: the amount of work, time and memory, and the printed result."""

import gc
import json
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar, TypeVarTuple

import anyio

TELLS = 200_000
ASKS = 50_000
MANY_ACTORS = 20_000
CALLERS = 64
CALLS = 1_000
REMOTE_ASKS = 2_500
REMOTE_CALLS = 500
REMOTE_TELLS = 100_000
WARM_UP = 200

NODES = 3

IDLE_SECONDS = 30.0
TURNS = 8

CROWD = 1_000
CROWD_PROCESSES = 4
CROWD_ENTITIES = 64
CROWD_ASKS = 20


CALL_TURNS = 6
TURN_SECONDS = 0.2

WORKFLOW_STEPS = 3
WORKFLOW_WARM_UP_SECONDS = 1.0
WORKFLOW_SECONDS = {1: 1.5, CALLERS: 5.0}
"""Seconds for each number of callers. Many callers need longer, so that the work after the end of a workflow counts."""

JOBS = 600
JOB_LIMIT = 50
QUEUED_JOBS = 3_000
SINGLE_STARTS = 400
BACKLOGS = (10, 1_000_000)

PEER_TELLS = 50_000
PEER_ASKS = 10_000
PEER_REMOTE_TELLS = 10_000
PEER_REMOTE_ASKS = 2_000
PEER_REMOTE_CALLS = 30

KIB_PER_PAGE = 4

LOOP_VARIABLE = "BENCH_LOOP"
"""The environment variable with the event loop of a program and of its other processes: trio, asyncio or uvloop."""

Period = tuple[float, float]
"""A start and an end on the monotonic clock, which all processes of a machine share."""

Result = dict[str, float]
T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


def run(main: Callable[[*Arguments], Awaitable[T]], *arguments: *Arguments, loop: str = "") -> T:
    """Run a program on an event loop; by default on the one in `LOOP_VARIABLE`, or else on Trio."""
    loop = loop or os.environ.get(LOOP_VARIABLE, "trio")
    if loop == "uvloop":
        return anyio.run(main, *arguments, backend="asyncio", backend_options={"use_uvloop": True})
    return anyio.run(main, *arguments, backend=loop)


@contextmanager
def timed(result: Result, key: str, count: int) -> Iterator[None]:
    """Add the rate per second to ``result``, for a block that does something ``count`` times."""
    start = time.perf_counter()
    yield
    result[key] = count / (time.perf_counter() - start)


@contextmanager
def measure_seconds(result: Result, key: str) -> Iterator[None]:
    """Add the duration of the block in seconds to ``result``."""
    start = time.perf_counter()
    yield
    result[key] = time.perf_counter() - start


def resident_kib(process: int | None = None) -> float:
    """The resident memory of this process or another one, in KiB."""
    return int(Path(f"/proc/{process or 'self'}/statm").read_text(encoding="ascii").split()[1]) * KIB_PER_PAGE


def record_full_collections() -> list[Period]:
    """Return a list that gets each further full garbage collection of this process."""
    collections: list[Period] = []

    def on_collection(phase: str, info: dict[str, int]) -> None:
        if info["generation"] == 2:
            started = time.monotonic() if phase == "start" else collections.pop()[0]
            collections.append((started, time.monotonic()))

    gc.callbacks.append(on_collection)
    return collections


def check(handled: int, expected: int) -> None:
    """Fail if the program has not done exactly the expected work.

    Raises:
        AssertionError: the numbers differ.
    """
    if handled != expected:
        raise AssertionError(f"{handled} messages were handled, of {expected}")


def print_result(result: Result) -> None:
    print(json.dumps({key: round(value, 2) for key, value in result.items()}))
