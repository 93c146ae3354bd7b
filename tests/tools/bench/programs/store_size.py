"""The bytes of an entity, an event, a reply and a workflow in PostgreSQL, and the memory and connections of their node.

python -m tests.tools.bench.programs.store_size

Sizes include indexes. They are taken after ``VACUUM FULL``, so they do not depend on the speed of the machine.
"""

import gc
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import psycopg
from anyio.to_thread import run_sync

from casty_trio import ClusteredActorSystem, Entity, Passivation
from tests.tools.bench.programs.measuring import WORKFLOW_STEPS, Result, check, print_result, resident_kib, run
from tests.tools.bench.programs.serving import new_store
from tests.tools.bench.programs.waiting_workflows import for_each
from tests.tools.bench.programs.workflows import Steps

ENTITIES = 5_000
WORKFLOWS = 1_000
TEXT = "x" * 100

SIZES = r"SELECT relname, pg_total_relation_size(oid) FROM pg_class WHERE relname LIKE 'casty\_%' AND relkind = 'r'"
CONNECTIONS = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"


@dataclass
class Note:
    text: str = ""
    owner: int = 0


class Plain(Entity[Note], passivation=Passivation(idle=3_600.0)):
    async def write(self, owner: int) -> None:
        self.state = Note(TEXT, owner)

    async def announce(self) -> None:
        self.ctx.emit(self.state)


class Indexed(Plain, index=["owner"]): ...


def id_of(number: int) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_OID, str(number)))


def table_sizes(store: str) -> dict[str, int]:
    with psycopg.connect(store, autocommit=True) as database:
        database.execute("VACUUM FULL")
        return dict(database.execute(SIZES).fetchall())


async def growth(store: str, count: int, call: Callable[[int], Awaitable[None]]) -> tuple[float, float]:
    """The bytes that each call adds: without stored replies, and for them."""
    before = await run_sync(table_sizes, store)
    await for_each(range(count), call)
    after = await run_sync(table_sizes, store)
    added = {table: (size - before[table]) / count for table, size in after.items()}
    replies = added.pop("casty_reply")
    return sum(added.values()), replies


async def measure(store: str) -> Result:
    result: Result = {}
    async with ClusteredActorSystem("bench", store=store) as system:
        for cls in (Plain, Indexed, Steps):
            system.serve(cls)
        await system.wait_for(1)

        async def run_workflow(number: int) -> None:
            workflow = system.workflow(Steps, id_of(number))
            await workflow.start(0)
            check(await workflow.result(), WORKFLOW_STEPS)

        result["indexed_entity_bytes"], _ = await growth(
            store, ENTITIES, lambda n: system.entity(Indexed, id_of(n)).write(n)
        )
        gc.collect()
        before = resident_kib()  # the first type has filled the caches
        result["entity_bytes"], _ = await growth(store, ENTITIES, lambda n: system.entity(Plain, id_of(n)).write(n))
        gc.collect()
        result["running_entity_kib"] = (resident_kib() - before) / ENTITIES
        check(system.report().type("Plain").running, ENTITIES)
        result["event_bytes"], result["reply_bytes"] = await growth(
            store, ENTITIES, lambda n: system.entity(Plain, id_of(n), idempotency_key=id_of(-n)).announce()
        )
        result["ended_workflow_bytes"], _ = await growth(store, WORKFLOWS, run_workflow)
        with psycopg.connect(store) as database:
            [(result["connections"],)] = database.execute(CONNECTIONS)
    return result


if __name__ == "__main__":
    with new_store("postgres") as url:
        print_result(run(measure, url))
