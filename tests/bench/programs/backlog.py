"""The costs of a job behind a backlog of ten and of a million, on one node with PostgreSQL.

python -m tests.bench.programs.backlog {one,many} [BACKLOG [JOBS]]

The argument is the number of keys: one for all workflows, or one for each. Both backlogs have a database and a node, and
take turns. The client waits for the oldest workflows, and starts a new one for each that ends.

Starts would take far too long, so both backlogs are written in bulk. A node stores one queued workflow, and SQL copies its
rows with other ids. `DequeueOrder`, which has the rules of a queue, computes the rows of the queue in memory.
The measured jobs are the first of these copies, and each has to return its own id.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from hashlib import md5
from pathlib import Path

import anyio
import psycopg
from msgspec.structs import replace

from casty_trio import ClusterClient, ClusteredActorSystem, Queue, Workflow, step
from casty_trio._workflows.queues.dequeue_order import LANES, DequeueOrder
from casty_trio._workflows.queues.records import QUEUE_TYPE, QueueState
from casty_trio._workflows.queues.row_cache import RowCache
from casty_trio._workflows.records import WorkflowState
from tests.bench.programs.measuring import BACKLOGS, JOBS, Result, check, print_result, resident_kib, run
from tests.bench.programs.serving import server
from tests.stores.postgres import postgres_server, query

LIMIT = 10
CALLERS = LIMIT + BACKLOGS[0]
"""With the short backlog, each caller waits for the workflow that it has just started."""
TURNS = 4

ORIGINAL = "original".ljust(32, "-")
ORIGINAL_KEY = "key".ljust(32, "-")
"""The strings in a copy have the same lengths as those in the original, so they can be replaced in its encoded state."""

COPY_WORKFLOWS = """
WITH copies AS (
    SELECT md5(n::text) AS id, md5('key' || n * %(spread)s) AS key, md5('run' || n) AS run,
        left(%(ticket)s, 12) || lpad(to_hex(n), 16, '0') AS ticket
    FROM generate_series(0, %(count)s - 1) n ORDER BY 1
), entities AS (
    INSERT INTO casty_entity (kind, id, cluster, term, number, claim, revision, state_revision, origin, index_fields, state)
    SELECT kind, c.id, cluster, term, number, claim, revision, state_revision, origin, index_fields,
        {state}
    FROM copies c, (SELECT * FROM casty_entity WHERE id = %(id)s) original
)
INSERT INTO casty_index (kind, id, field, entry)
SELECT kind, c.id, field, substr(entry, 1, 16) || c.id::bytea
FROM copies c, (SELECT * FROM casty_index WHERE id = %(id)s) original
"""


class Job(Workflow[None, str], queue=Queue(limit=LIMIT)):
    @step
    async def name(self) -> str:
        return self.ctx.id

    async def run(self, argument: None) -> str:
        return await self.name()


def id_of(number: int) -> str:
    return md5(str(number).encode()).hexdigest()


def key_of(number: int, *, many_keys: bool) -> str:
    return md5(f"key{number * many_keys}".encode()).hexdigest()


class NewItems(RowCache):
    """The rows of a queue that only grows. `RowCache` keeps its keys sorted, which takes too long for millions."""

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes] = {}
        self._first_in_lane: dict[bytes, tuple[bytes, bytes]] = {}

    async def get(self, key: bytes) -> bytes | None:
        return self.rows.get(key)

    async def first(self, prefix: bytes, after: bytes = b"") -> tuple[bytes, bytes] | None:
        return self._first_in_lane[prefix]

    def put(self, key: bytes, value: bytes) -> None:
        self.rows[key] = value
        if key.startswith(LANES):
            self._first_in_lane.setdefault(key[:-8], (key, value))  # without its sequence number


def copied_state(state: bytes, originals: dict[str, str]) -> str:
    """The SQL for a state in which the columns of a copy replace these strings."""
    expression = f"'\\x{state.hex()}'::bytea"
    for column, text in originals.items():
        check(state.count(text.encode()), 1)
        expression = f"overlay({expression} PLACING c.{column}::bytea FROM {state.index(text.encode()) + 1})"
    return expression


async def fill(store: str, count: int, *, many_keys: bool) -> None:
    """Write a paused queue with the given number of workflows."""
    async with ClusteredActorSystem("bench", store=store) as system:
        system.serve(Job)
        await system.queues.pause(Job)
        await system.workflow(Job, ORIGINAL).start(None, key=ORIGINAL_KEY)
        while not (await system.queues.info(Job)).queued:  # noqa: ASYNC110 - no event announces it
            await anyio.sleep(0.01)
        codec = system._entities.codec
    states = dict(query(store, "SELECT kind, state FROM casty_entity WHERE state IS NOT NULL"))
    workflow, queue = codec.decode(states["Job"]), codec.decode(states[QUEUE_TYPE])
    assert isinstance(workflow, WorkflowState)
    assert isinstance(queue, QueueState)
    assert workflow.place is not None
    ticket, queue.queued = workflow.place.ticket, 0

    def copy_workflows() -> None:
        state = copied_state(
            states["Job"], {"id": ORIGINAL, "key": ORIGINAL_KEY, "run": workflow.run_id, "ticket": ticket.id}
        )
        values = {"id": ORIGINAL, "ticket": ticket.id, "count": count, "spread": int(many_keys)}
        with psycopg.connect(store) as connection:
            connection.execute("SET work_mem = '512MB'")
            connection.execute(COPY_WORKFLOWS.format(state=state).encode(), values)
            connection.execute("DELETE FROM casty_entity WHERE id = %s", [ORIGINAL])
            connection.execute("DELETE FROM casty_index WHERE id = %s", [ORIGINAL])

    copying = asyncio.get_running_loop().run_in_executor(None, copy_workflows)
    items = NewItems()
    line = DequeueOrder(queue, items, time.time())
    for n in range(count):
        key = key_of(n, many_keys=many_keys)
        await line.enqueue(replace(ticket, id=f"{ticket.id[:12]}{n:016x}", workflow_id=id_of(n), key=key))
    with psycopg.connect(store) as connection:
        connection.execute("UPDATE casty_entity SET state = %s WHERE kind = %s", [codec.encode(queue), QUEUE_TYPE])
        connection.execute("TRUNCATE casty_item")
        with connection.cursor().copy("COPY casty_item (kind, id, key, value) FROM STDIN (FORMAT binary, FREEZE)") as copy:
            copy.set_types(["text", "text", "bytea", "bytea"])
            for item in sorted(items.rows):
                copy.write_row((QUEUE_TYPE, ticket.queue, item, items.rows[item]))
    await copying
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
    with server("-m", "tests.bench.programs.backlog", "serve", store) as line:
        port, process = map(int, line.split())
        async with ClusterClient([("127.0.0.1", port)], "bench") as client:
            check((await client.queues.info(Job)).queued, count)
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
    async with ClusteredActorSystem("bench", "127.0.0.1", 0, "node-1", store=store, insecure=True) as system:
        system.serve(Job)
        await system.wait_for(1)
        print(system.address.port, os.getpid(), flush=True)
        await anyio.sleep_forever()


def main(keys: str, backlog: int = BACKLOGS[1], jobs: int = JOBS) -> None:
    with postgres_server() as postgres:
        stores: dict[str, tuple[str, int]] = {}
        gc.disable()  # it would examine the millions of rows again and again
        for name, length in (("short", BACKLOGS[0]), ("long", backlog)):
            query(postgres.get_uri(), f"CREATE DATABASE {name}")
            stores[name] = postgres.get_uri(database=name), LIMIT + length
            asyncio.run(fill(*stores[name], many_keys=keys == "many"))
        gc.enable()
        query(postgres.get_uri(), "CHECKPOINT")
        print_result(asyncio.run(measure(stores, jobs, many_keys=keys == "many")))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run(serve, sys.argv[2])
    else:
        main(sys.argv[1], *map(int, sys.argv[2:]))
