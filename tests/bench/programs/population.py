"""Many entities on one node: the entities that start per second, and the memory of an idle one.

python -m tests.bench.programs.population
"""

from __future__ import annotations

import gc
import sys

import trio

from casty_trio import ActorRef, Behaviors, ClusteredActorSystem, ShardEnvelope
from tests.bench.programs.counting import NUM_SHARDS, SHARD_TYPE, SYSTEM, Add, Get, Message, counter
from tests.bench.programs.measuring import MANY_ENTITIES, Result, check, print_result, resident_kib, timed
from tests.bench.programs.remote_calls import BURST

MAX_KIB = 1024 * 1024
"""Limit of memory for the whole process."""

Counters = ActorRef[ShardEnvelope[Message]]


async def start_entities(system: ClusteredActorSystem, counters: Counters, count: int) -> None:
    """Send each entity its first message, and wait until all have handled it."""
    for number in range(count):
        entity_id = f"entity-{number}"
        counters.tell(ShardEnvelope(entity_id, Add(1)))
        if number % BURST == BURST - 1 or number == count - 1:
            total: int = await system.ask(counters, lambda r, one=entity_id: ShardEnvelope(one, Get(r)), timeout=60.0)
            check(total, 1)


async def main(count: int) -> None:
    result: Result = {}
    async with ClusteredActorSystem(name=SYSTEM, host="127.0.0.1", port=0, node_id="node-1") as system:
        counters: Counters = system.spawn(Behaviors.sharded(counter, num_shards=NUM_SHARDS), SHARD_TYPE)
        await system.wait_for(1)
        gc.collect()
        before = resident_kib()
        with timed(result, "entities_per_s", count):
            await start_entities(system, counters, count)
        check(system.report().type(SHARD_TYPE).running, count)
        after = resident_kib()
        result["entity_kib_per_actor"] = (after - before) / count
        if after > MAX_KIB:
            raise AssertionError(f"{count} entities take {after / 1024:.0f} MiB")
        print_result(result)  # before the shutdown, which is not measured


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]) if len(sys.argv) > 1 else MANY_ENTITIES)
