"""Loads that are hard for workflows in PostgreSQL. The node is a process of its own.

python -m tests.bench.programs.hard_loads snapshot JOBS    jobs while another session holds an old snapshot
python -m tests.bench.programs.hard_loads rounds           a loop of a step and a short sleep
"""

from __future__ import annotations

import asyncio
import sys

import anyio
import psycopg

from casty_trio import ClusterClient, ClusteredActorSystem, Workflow, step
from tests.bench.programs.jobs_casty_trio import Job
from tests.bench.programs.measuring import LOOP_ROUNDS, Result, check, print_result, run, timed
from tests.bench.programs.serving import new_store, server
from tests.bench.programs.waiting_workflows import for_each

SHORT_SLEEP = 0.01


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


async def measure(store: str, load: str, *arguments: str) -> Result:
    async with ClusterClient(system_name="bench", store=store) as client:
        await client.workflow(Polling, "warm-up", timeout=60).start(10)
        await client.workflow(Polling, "warm-up").result()
        if load == "snapshot":
            return await measure_snapshot(client, store, int(arguments[0]))
        return await measure_rounds(client)


async def serve(store: str) -> None:
    async with ClusteredActorSystem("bench", store=store) as system:
        system.serve(Job)
        system.serve(Polling)
        print("ready", flush=True)
        await anyio.sleep_forever()


def main(load: str, *arguments: str) -> None:
    with new_store("postgres") as store, server("-m", "tests.bench.programs.hard_loads", "serve", store):
        print_result(asyncio.run(measure(store, load, *arguments)))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run(serve, sys.argv[2])
    else:
        main(*sys.argv[1:])
