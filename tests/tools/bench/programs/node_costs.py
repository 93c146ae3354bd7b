"""Figures for sizing a node: its memory, a full garbage collection, and the start of remembered actors.

python -m tests.tools.bench.programs.node_costs

Memory is resident memory, which needs Linux, of a node without a store. The entities and the remembered actors use SQLite.
Only ``remembered_starts_per_s`` needs an idle machine: the other times are processor time.
The node may warn that the collection has blocked it.
"""

import gc
import time

import anyio

from casty_trio import Actor, Behaviors, ClusteredActorSystem, Entity, Passivation
from tests.tools.bench.programs.measuring import Result, check, print_result, resident_kib, run, timed
from tests.tools.bench.programs.serving import new_store
from tests.tools.bench.programs.waiting_workflows import for_each

SHARED_VALUES = 5_000
STOPPED_TYPES = 200
ENTITIES = 10_000
REMEMBERED = 1_000
IDLE_SECONDS = 2.0
REVIVE_TIMEOUT = 60.0


class Device(Actor):
    async def ping(self) -> None: ...


class Counter(Entity[int], passivation=Passivation(idle=3_600.0)):
    async def add(self) -> None:
        self.state += 1


def kept_kib() -> float:
    gc.collect()
    return resident_kib()


async def measure_memory() -> Result:
    """Run this first: memory that an earlier node has freed would hide the growth."""
    result: Result = {}
    async with ClusteredActorSystem("bench") as system:
        await system.wait_for(1)
        idle = kept_kib()
        result["idle_node_mib"] = idle / 1024

        for number in range(SHARED_VALUES):
            await system.data.counter(f"counter-{number}").add(1)
        with_values = kept_kib()
        result["shared_value_kib"] = (with_values - idle) / SHARED_VALUES

        for number in range(STOPPED_TYPES):
            await system.stop(system.spawn(Behaviors.sharded(Device), f"type-{number}"))
        result["stopped_type_kib"] = (kept_kib() - with_values) / STOPPED_TYPES
        start = time.process_time()
        await anyio.sleep(IDLE_SECONDS)
        result["stopped_types_core_percent"] = 100 * (time.process_time() - start) / IDLE_SECONDS
    return result


async def measure_collection(store: str) -> Result:
    async with ClusteredActorSystem("bench", store=store) as system:
        system.serve(Counter)
        await system.wait_for(1)
        gc.collect()
        before = len(gc.get_objects())
        await for_each(range(ENTITIES), lambda n: system.entity(Counter, str(n)).add())
        gc.collect()  # the next one visits only what stays
        start = time.process_time()
        gc.collect()
        seconds = time.process_time() - start
        check(system.report().type("Counter").running, ENTITIES)
        return {"objects_per_entity": (len(gc.get_objects()) - before) / ENTITIES, "full_collection_s": seconds}


async def measure_remembered(store: str) -> Result:
    result: Result = {}
    devices = Behaviors.sharded(Device, remember_entities=True)
    async with ClusteredActorSystem("bench", store=store) as system:
        region = system.spawn(devices)
        await for_each(range(REMEMBERED), lambda n: system.proxy(Device, str(n)).ping())
        await system.stop(region)
        with anyio.fail_after(REVIVE_TIMEOUT), timed(result, "remembered_starts_per_s", REMEMBERED):
            system.spawn(devices)
            while system.report().type("Device").running < REMEMBERED:  # noqa: ASYNC110 - a report has no event
                await anyio.sleep(0.05)
    return result


if __name__ == "__main__":
    figures = run(measure_memory)
    for measure in (measure_collection, measure_remembered):
        with new_store("sqlite") as path:
            figures |= run(measure, path)
    print_result(figures)
