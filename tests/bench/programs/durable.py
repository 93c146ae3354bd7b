"""Asks that change durable entities on one node. Each reply waits until the new state is stored.

python -m tests.bench.programs.durable {sqlite,postgres}
"""

from __future__ import annotations

import sys
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import trio

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
    PostgresStore,
    SqliteStore,
    StateStore,
)
from tests.bench.programs.measuring import (
    CALLERS,
    DURABLE_ASKS,
    DURABLE_BUSY_CALLS,
    DURABLE_CALLS,
    Result,
    check,
    print_result,
    timed,
)
from tests.persistence.postgres import postgres_server


@dataclass(frozen=True)
class Add:
    amount: int
    reply_to: ActorRef[int]


def counter(entity_id: str) -> Behavior[Add]:
    def on_command(ctx: ActorContext[Add], total: int, message: Add) -> int:
        total += message.amount
        message.reply_to.tell(total)
        return total

    return Behaviors.durable_state(initial_state=0, on_command=on_command)


def add_one(reply_to: ActorRef[int]) -> Add:
    return Add(1, reply_to)


async def measure(store: StateStore) -> Result:
    result: Result = {}
    async with ClusteredActorSystem("bench", "127.0.0.1", 0, "node-1", store=store) as system:
        system.spawn(Behaviors.sharded(counter), "counter")

        async def add(ref: ActorRef[Add], count: int) -> None:
            for _ in range(count):
                await system.ask(ref, add_one, timeout=60.0)

        refs: list[ActorRef[Add]] = [system.entity_ref("counter", f"counter-{number}") for number in range(2 + CALLERS)]
        one, busy, *many = refs
        for ref in refs:
            await add(ref, 1)  # loads the state
        for key in ("first_ask_per_s", "ask_per_s"):
            with timed(result, key, DURABLE_ASKS):
                await add(one, DURABLE_ASKS)
        with timed(result, "ask_64_per_s", CALLERS * DURABLE_CALLS):
            async with trio.open_nursery() as nursery:
                for ref in many:
                    nursery.start_soon(add, ref, DURABLE_CALLS)
        with timed(result, "busy_ask_per_s", CALLERS * DURABLE_BUSY_CALLS):
            async with trio.open_nursery() as nursery:
                for _ in range(CALLERS):
                    nursery.start_soon(add, busy, DURABLE_BUSY_CALLS)
        total: int = await system.ask(busy, lambda reply_to: Add(0, reply_to))
        check(total, 1 + CALLERS * DURABLE_BUSY_CALLS)
    return result


def main(kind: str) -> None:
    with ExitStack() as stack:
        store: StateStore
        if kind == "sqlite":
            store = SqliteStore(Path(stack.enter_context(tempfile.TemporaryDirectory())) / "state.db")
        else:
            store = PostgresStore(stack.enter_context(postgres_server()).get_uri())
        print_result(trio.run(measure, store))


if __name__ == "__main__":
    main(sys.argv[1])
