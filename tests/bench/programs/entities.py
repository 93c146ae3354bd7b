"""Tells to a local actor, to an entity through its own ref, and to an entity in envelopes, in turns.

python -m tests.bench.programs.entities
"""

from __future__ import annotations

import time
from collections.abc import Callable

from casty_trio import ActorRef, Behaviors, ClusteredActorSystem, ShardEnvelope
from tests.bench.programs.counting import NUM_SHARDS, SHARD_TYPE, SYSTEM, Add, Get, Message, counter
from tests.bench.programs.measuring import ENTITY_TURNS, TELLS, Result, check, print_result, run

TURN = TELLS // ENTITY_TURNS
"""Tells in a turn. Turns are short, so that changes of the load affect all three alike."""

SendTurn = Callable[[], None]


def plain_messages(ref: ActorRef[Message]) -> SendTurn:
    """Sends a turn of plain messages."""

    def send() -> None:
        for _ in range(TURN):
            ref.tell(Add(1))

    return send


def envelopes(counters: ActorRef[ShardEnvelope[Message]], entity_id: str) -> SendTurn:
    """Sends a turn of messages in envelopes."""

    def send() -> None:
        for _ in range(TURN):
            counters.tell(ShardEnvelope(entity_id, Add(1)))

    return send


async def measure(system: ClusteredActorSystem) -> Result:
    counters = system.spawn(Behaviors.sharded(counter, num_shards=NUM_SHARDS), SHARD_TYPE)
    await system.wait_for(1)
    plain: ActorRef[Message] = system.spawn(counter("plain"))
    entity: ActorRef[Message] = system.entity_ref(SHARD_TYPE, "a")
    other: ActorRef[Message] = system.entity_ref(SHARD_TYPE, "b")
    variants: dict[str, tuple[ActorRef[Message], SendTurn]] = {
        "plain_tell_per_s": (plain, plain_messages(plain)),
        "entity_tell_per_s": (entity, plain_messages(entity)),
        "envelope_tell_per_s": (other, envelopes(counters, "b")),
    }
    seconds = dict.fromkeys(variants, 0.0)
    for turn in range(1 + ENTITY_TURNS):  # the first turn is the warm-up
        for key, (ref, send) in variants.items():
            start = time.perf_counter()
            send()
            total: int = await system.ask(ref, Get, timeout=60.0)
            seconds[key] += (time.perf_counter() - start) if turn else 0.0
            check(total, TURN * (turn + 1))
    return {key: TELLS / spent for key, spent in seconds.items()}


async def main() -> None:
    async with ClusteredActorSystem(name=SYSTEM, host="127.0.0.1", port=0, node_id="node-1") as system:
        result = await measure(system)
    print_result(result)


if __name__ == "__main__":
    run(main)
