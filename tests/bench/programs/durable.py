"""Asks that change durable entities, from their node or from a client in another process. Each reply waits for a commit.

python -m tests.bench.programs.durable {sqlite,postgres} [client]
"""

from __future__ import annotations

import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import anyio

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
)
from tests.bench.programs.measuring import (
    CALLERS,
    DURABLE_ASKS,
    DURABLE_BUSY_CALLS,
    DURABLE_CALLS,
    Result,
    check,
    print_result,
    run,
    timed,
)
from tests.bench.programs.serving import new_store, server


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


@asynccontextmanager
async def open_node(store: str) -> AsyncGenerator[ClusteredActorSystem]:
    async with ClusteredActorSystem("bench", "127.0.0.1", 0, "node-1", store=store, insecure=True) as system:
        system.spawn(Behaviors.sharded(counter), "counter")
        await system.wait_for(1)
        yield system


async def measure(asker: ClusteredActorSystem | ClusterClient) -> Result:
    result: Result = {}

    async def add(ref: ActorRef[Add], count: int) -> None:
        for _ in range(count):
            await asker.ask(ref, add_one, timeout=60.0)

    refs: list[ActorRef[Add]] = [asker.entity_ref("counter", f"counter-{number}") for number in range(2 + CALLERS)]
    one, busy, *many = refs
    for ref in refs:
        await add(ref, 1)  # loads the state
    for key in ("first_ask_per_s", "ask_per_s"):
        with timed(result, key, DURABLE_ASKS):
            await add(one, DURABLE_ASKS)
    with timed(result, "ask_64_per_s", CALLERS * DURABLE_CALLS):
        async with anyio.create_task_group() as nursery:
            for ref in many:
                nursery.start_soon(add, ref, DURABLE_CALLS)
    with timed(result, "busy_ask_per_s", CALLERS * DURABLE_BUSY_CALLS):
        async with anyio.create_task_group() as nursery:
            for _ in range(CALLERS):
                nursery.start_soon(add, busy, DURABLE_BUSY_CALLS)
    total: int = await asker.ask(busy, lambda reply_to: Add(0, reply_to))
    check(total, 1 + CALLERS * DURABLE_BUSY_CALLS)
    return result


async def measure_on_node(store: str) -> Result:
    async with open_node(store) as system:
        return await measure(system)


async def measure_from_client(store: str) -> Result:
    with server("-m", "tests.bench.programs.durable", "serve", store) as port:
        async with ClusterClient([("127.0.0.1", int(port))], "bench") as client:
            return await measure(client)


async def serve(store: str) -> None:
    """Run the node for the client, and print its port."""
    async with open_node(store) as system:
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


def main(kind: str, place: str = "node") -> None:
    with new_store(kind) as store:
        print_result(run(measure_from_client if place == "client" else measure_on_node, store))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run(serve, sys.argv[2])
    else:
        main(*sys.argv[1:])
