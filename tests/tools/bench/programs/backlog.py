"""The costs of a job behind a backlog of ten and of a million, on one node with PostgreSQL.

python -m tests.tools.bench.programs.backlog {one,many,waiting} [BACKLOG [JOBS]]

The queued workflows have one key, or a key each. With ``waiting``, the backlog consists of started workflows that wait for a
message, and the queue is short. Both backlogs have a database and a node, and take turns. The client waits for the oldest
jobs, and starts a new one for each that ends.

Starts would take too long, so a node stores one workflow, and SQL copies its rows with other ids. The measured jobs are the
first of these copies, and each has to return its own id.
"""

import asyncio
import os
import sys
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import anyio
import psycopg

from casty_trio import ClusterClient, ClusteredActorSystem, Queue, Workflow, step
from tests.stores.postgres import postgres_server, query
from tests.tools.bench.programs.measuring import BACKLOGS, JOBS, Result, check, print_result, resident_kib, run
from tests.tools.bench.programs.serving import SECRET, server
from tests.tools.bench.programs.waiting_workflows import Approval, Waiting

LIMIT = 10
CALLERS = LIMIT + BACKLOGS[0]
"""With the short backlog, each caller waits for the workflow that it has just started."""
TURNS = 4

ORIGINAL = "original"


class Job(Workflow[None, str], queue=Queue(limit=LIMIT)):
    @step
    async def name(self) -> str:
        return self.ctx.id

    async def run(self, argument: None) -> str:
        return await self.name()


def id_of(number: int) -> str:
    return f"job-{number:09}"


def key_of(number: int, *, many_keys: bool) -> str:
    return f"key-{number * many_keys}"


def copy_original(store: str, kind: str, count: int, **changes: str) -> None:
    """Replace the only run of a type with copies. ``changes`` has SQL for columns, in which ``n`` numbers the copies."""
    changes |= {"id": "'job-' || lpad(n::text, 9, '0')", "run_id": "md5(n::text)"}
    with psycopg.connect(store) as connection:
        found = connection.execute("SELECT * FROM casty_run LIMIT 0").description or ()
        columns = [column.name for column in found if column.name != "number"]
        statement = f"""
        WITH original AS (DELETE FROM casty_run WHERE kind = %s RETURNING *),
        journal AS (DELETE FROM casty_journal WHERE run = (SELECT number FROM original) RETURNING *),
        copies AS (
            INSERT INTO casty_run ({", ".join(columns)}) SELECT {", ".join(changes.get(name, name) for name in columns)}
            FROM original, generate_series(0, {count - 1}) AS n RETURNING number
        )
        INSERT INTO casty_journal SELECT number, position, entries FROM copies, journal
        """
        connection.execute(statement.encode(), [kind])


async def fill(store: str, queued: int, waiting: int, *, many_keys: bool) -> None:
    """Write a paused queue with jobs, and workflows that wait for a message."""
    async with ClusteredActorSystem("bench", store=store) as system:
        system.serve(Job)
        system.serve(Waiting)
        await system.queues.pause(Job)
        await system.workflow(Job, ORIGINAL).start(None, key=key_of(0, many_keys=many_keys))
        await system.workflow(Waiting, ORIGINAL).start(0)
        while not (await system.workflow(Waiting, ORIGINAL).info()).waits_for:  # noqa: ASYNC110 - no event announces it
            await anyio.sleep(0.01)
    if many_keys:
        copy_original(store, "Job", queued, key="'key-' || n", turn="n")
    else:
        copy_original(store, "Job", queued, stage="CASE n WHEN 0 THEN 'first' ELSE 'behind' END")
    copy_original(store, "Waiting", waiting)
    query(store, "VACUUM ANALYZE")  # or else it would run during the measurement


class Backlog:
    """The client of a node whose queue has the workflows from 0 to ``count``."""

    def __init__(self, client: ClusterClient, process: int, count: int, *, many_keys: bool) -> None:
        self._client = client
        self._process = process
        self._count = count
        self._many_keys = many_keys
        self._done = 0

    async def work(self, jobs: int) -> float:
        """Let the queue run for the given number of jobs, and return the seconds."""
        numbers, start = range(self._done, self._done + jobs), time.perf_counter()
        await self._client.queues.resume(Job)
        await asyncio.gather(*(self._replace_jobs(numbers[first::CALLERS]) for first in range(CALLERS)))
        await self._client.queues.pause(Job)
        self._done += jobs
        return time.perf_counter() - start

    async def _replace_jobs(self, numbers: range) -> None:
        for number in numbers:
            check(await self._client.workflow(Job, id_of(number)).result() == id_of(number), True)
            new = number + self._count
            check(await self._client.workflow(Job, id_of(new)).start(None, key=key_of(new, many_keys=self._many_keys)), True)

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self._process}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def mib(self) -> float:
        return resident_kib(self._process) / 1024


@asynccontextmanager
async def open_backlog(store: str, count: int, *, many_keys: bool) -> AsyncGenerator[Backlog]:
    with server("-m", "tests.tools.bench.programs.backlog", "serve", store) as line:
        port, process = map(int, line.split())
        async with ClusterClient([("127.0.0.1", port)], "bench", secret=SECRET) as client:
            check((await client.queues.info(Job)).queued, count)
            await client.workflow(Waiting, id_of(0)).send(Approval(10))  # the copies are real workflows
            check(await client.workflow(Waiting, id_of(0)).result(), 11)
            yield Backlog(client, process, count, many_keys=many_keys)


async def measure(stores: dict[str, tuple[str, int]], jobs: int, *, many_keys: bool) -> Result:
    async with AsyncExitStack() as stack:
        backlogs: dict[str, Backlog] = {}
        for name, (store, count) in stores.items():
            backlogs[name] = await stack.enter_async_context(open_backlog(store, count, many_keys=many_keys))
            await backlogs[name].work(jobs // TURNS)  # a warm-up
        seconds, cpu = dict.fromkeys(stores, 0.0), {name: each.cpu_seconds() for name, each in backlogs.items()}
        for _ in range(TURNS):
            for name, backlog in backlogs.items():
                seconds[name] += await backlog.work(jobs // TURNS)
        result: Result = {}
        for name, backlog in backlogs.items():
            result[f"{name}_job_ms"] = 1000 * seconds[name] / jobs
            result[f"{name}_cpu_ms"] = 1000 * (backlog.cpu_seconds() - cpu[name]) / jobs
            result[f"{name}_node_mib"] = backlog.mib()
        return result


async def serve(store: str) -> None:
    """Run the node, and print its port and its process id."""
    async with ClusteredActorSystem("bench", "127.0.0.1", 0, "node-1", store=store, secret=SECRET) as system:
        system.serve(Job)
        system.serve(Waiting)
        await system.wait_for(1)
        print(system.address.port, os.getpid(), flush=True)
        await anyio.sleep_forever()


def main(shape: str, backlog: int = BACKLOGS[1], jobs: int = JOBS) -> None:
    with postgres_server() as postgres:
        stores: dict[str, tuple[str, int]] = {}
        for name, length in (("short", BACKLOGS[0]), ("long", backlog)):
            query(postgres.get_uri(), f"CREATE DATABASE {name}")
            queued, waiting = (BACKLOGS[0], length) if shape == "waiting" else (length, 1)
            stores[name] = postgres.get_uri(database=name), LIMIT + queued
            asyncio.run(fill(*stores[name], waiting, many_keys=shape == "many"))
        query(postgres.get_uri(), "CHECKPOINT")
        print_result(asyncio.run(measure(stores, jobs, many_keys=shape == "many")))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run(serve, sys.argv[2])
    else:
        main(sys.argv[1], *map(int, sys.argv[2:]))
