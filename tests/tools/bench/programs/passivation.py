"""A million entities on one node, of which 50 000 can run at a time: memory, speed, and the collector's longest pause.

python -m tests.tools.bench.programs.passivation [ENTITIES [LIMIT]]
"""

import gc
import sys
import time

import trio

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    Passivation,
    ShardEnvelope,
)
from tests.tools.bench.programs.counting import NUM_SHARDS, SHARD_TYPE, SYSTEM, Add, Get, Message
from tests.tools.bench.programs.measuring import Result, check, print_result, resident_kib, timed
from tests.tools.bench.programs.remote_calls import BURST

ENTITIES = 1_000_000
LIMIT = 50_000
MAX_KIB = 1024 * 1024
"""Memory that only a leak can exceed. The running entities need less than half of it."""


class Totals:
    """Totals over all entities.

    Attributes:
        messages: number of handled messages.
        started: number of started entities.
    """

    def __init__(self) -> None:
        self.messages: int = 0
        self.started: int = 0

    def entity(self, entity_id: str) -> Behavior[Message]:
        """An entity without state."""
        self.started += 1

        def receive(ctx: ActorContext[Message], message: Message) -> None:
            match message:
                case Add(amount):
                    self.messages += amount
                case Get(reply_to):
                    reply_to.tell(self.messages)

        return Behaviors.receive(receive)


class CollectorPauses:
    """Times the runs of the garbage collector.

    Attributes:
        longest: the longest run so far, in seconds.
    """

    def __init__(self) -> None:
        self.longest: float = 0.0
        self._started_at = 0.0

    def record(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._started_at = time.perf_counter()
        else:
            self.longest = max(self.longest, time.perf_counter() - self._started_at)


async def main(entities: int, limit: int) -> None:
    result: Result = {}
    totals = Totals()
    async with ClusteredActorSystem(name=SYSTEM, host="127.0.0.1", port=0, node_id="node-1") as system:
        sharded = Behaviors.sharded(totals.entity, num_shards=NUM_SHARDS, passivation=Passivation(limit=limit))
        counters: ActorRef[ShardEnvelope[Message]] = system.spawn(sharded, SHARD_TYPE)
        await system.wait_for(1)
        gc.collect()
        pauses = CollectorPauses()
        gc.callbacks.append(pauses.record)
        memory = running = 0.0
        with timed(result, "entities_per_s", entities):
            for number in range(entities):
                entity_id = f"entity-{number}"
                counters.tell(ShardEnvelope(entity_id, Add(1)))
                if number % BURST == BURST - 1 or number == entities - 1:
                    await system.ask(counters, lambda r, one=entity_id: ShardEnvelope(one, Get(r)), timeout=60.0)
                    running = max(running, system.report().type(SHARD_TYPE).running)
                    memory = max(memory, resident_kib())
        result["max_live"], result["max_mib"] = running, memory / 1024
        result["longest_pause_s"] = pauses.longest
    check(totals.messages, entities)  # only after the block: the last ask may overtake the messages for other entities
    check(totals.started, entities)
    if memory > MAX_KIB:
        raise AssertionError(f"{entities} entities, {limit} at a time, take {memory / 1024:.0f} MiB")
    print_result(result)


if __name__ == "__main__":
    entities = int(sys.argv[1]) if len(sys.argv) > 1 else ENTITIES
    limit = int(sys.argv[2]) if len(sys.argv) > 2 else LIMIT
    trio.run(main, entities, limit)
