"""Loads that are hard for workflows in PostgreSQL. Each node is a process.

python -m tests.bench.programs.hard_loads snapshot JOBS    jobs while another session holds an old snapshot
python -m tests.bench.programs.hard_loads rounds           a loop of a step and a short sleep
python -m tests.bench.programs.hard_loads uneven           short and long jobs on four nodes, three of which join late
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
import time
from contextlib import ExitStack

import anyio
import psycopg

from casty_trio import ClusterClient, ClusteredActorSystem, Queue, Workflow, step
from tests.bench.programs.jobs_casty_trio import Job
from tests.bench.programs.measuring import LOOP_ROUNDS, Result, check, print_result, run, timed
from tests.bench.programs.serving import new_store, server
from tests.bench.programs.waiting_workflows import for_each

SHORT_SLEEP = 0.01
NODES = 4
SLOTS = 2
DURATIONS = {0.1: 56, 0.5: 16, 2.0: 6, 3.0: 2}
"""The number of uneven jobs for each duration in seconds."""


class Polling(Workflow[int, int]):
    @step
    async def increment(self, number: int) -> int:
        return number + 1

    async def run(self, rounds: int) -> int:
        number = 0
        for _ in range(rounds):
            number = await self.increment(number)
            await anyio.sleep(SHORT_SLEEP)
        return number


class Uneven(Workflow[float, float], queue=Queue(limit=NODES * SLOTS)):
    @step(limit_per_node=SLOTS)
    async def work(self, seconds: float) -> float:
        await anyio.sleep(seconds)
        return time.monotonic()

    async def run(self, seconds: float) -> float:
        return await self.work(seconds)


async def measure_snapshot(client: ClusterClient, store: str, jobs: int) -> Result:
    async def run_job(number: int) -> None:
        check(await client.workflow(Job, str(number)).start(None), True)
        await client.workflow(Job, str(number)).result()

    result: Result = {}
    last_tenth = range(jobs - jobs // 10, jobs)
    with psycopg.connect(store) as session:
        session.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        session.execute("SELECT count(*) FROM pg_class")
        with timed(result, "jobs_per_s", jobs):
            await for_each(range(last_tenth.start), run_job)
            with timed(result, "last_jobs_per_s", len(last_tenth)):
                await for_each(last_tenth, run_job)
    return result


async def measure_rounds(client: ClusterClient) -> Result:
    result: Result = {}
    with timed(result, "rounds_per_s", LOOP_ROUNDS):
        await client.workflow(Polling, "measured").start(LOOP_ROUNDS)
        check(await client.workflow(Polling, "measured").result(), LOOP_ROUNDS)
    return result


async def measure_uneven(client: ClusterClient, name: str, late_nodes: list[int]) -> Result:
    """The late nodes join after the last start. In the ideal time, a free slot takes the oldest job without any delay."""
    durations = random.Random(1).sample(list(DURATIONS), sum(DURATIONS.values()), counts=list(DURATIONS.values()))
    handles = [client.workflow(Uneven, f"{name}-{number}") for number in range(len(durations))]
    start = time.monotonic()
    for handle, seconds in zip(handles, durations, strict=True):
        await handle.start(seconds)
    free_at = SLOTS * ([0.0] * (NODES - len(late_nodes)) + [time.monotonic() - start] * len(late_nodes))
    for process in late_nodes:
        os.kill(process, signal.SIGUSR1)
    for seconds in durations:
        free_at[free_at.index(min(free_at))] += seconds
    end = max([await handle.result() for handle in handles])
    return {f"{name}_s": end - start, f"ideal_{name}_s": max(free_at)}


async def measure(store: str, nodes: list[int], load: str, *arguments: str) -> Result:
    os.kill(nodes[0], signal.SIGUSR1)
    async with ClusterClient(system_name="bench", store=store) as client:
        await client.workflow(Polling, "warm-up", timeout=60).start(10)
        await client.workflow(Polling, "warm-up").result()
        if load == "snapshot":
            return await measure_snapshot(client, store, int(arguments[0]))
        if load == "rounds":
            return await measure_rounds(client)
        return await measure_uneven(client, "joining", nodes[1:]) | await measure_uneven(client, "uneven", [])


async def serve(store: str) -> None:
    """Print the process id, and run the node after a signal. So the time of the imports does not count."""
    with anyio.open_signal_receiver(signal.SIGUSR1) as signals:
        print(os.getpid(), flush=True)
        await anext(signals)
    async with ClusteredActorSystem("bench", store=store) as system:
        system.serve(Job)
        system.serve(Polling)
        system.serve(Uneven)
        await anyio.sleep_forever()


def main(load: str, *arguments: str) -> None:
    with new_store("postgres") as store, ExitStack() as stack:
        command = "-m", "tests.bench.programs.hard_loads", "serve", store
        nodes = [int(stack.enter_context(server(*command))) for _ in range(NODES if load == "uneven" else 1)]
        print_result(asyncio.run(measure(store, nodes, load, *arguments)))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run(serve, sys.argv[2])
    else:
        main(*sys.argv[1:])
