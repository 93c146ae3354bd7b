"""Calls from a client to a counter: as an entity with a method, and as a hand-written durable behaviour on the same node.

python -m tests.bench.programs.calls_casty_trio {sqlite,postgres}
"""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass

import anyio.lowlevel

from casty_trio import ActorRef, ClusterClient, Entity
from tests.bench.programs import durable
from tests.bench.programs.calls import measure_counters
from tests.bench.programs.measuring import Result, print_result, run
from tests.bench.programs.serving import new_store, server


@dataclass
class Total:
    value: int = 0


class Counter(Entity[Total]):
    async def add(self, amount: int) -> int:
        self.state.value += amount
        return self.state.value

    async def add_with_await(self, amount: int) -> int:
        await anyio.lowlevel.checkpoint_if_cancelled()
        self.state.value += amount
        return self.state.value


async def measure(port: int) -> Result:
    async with ClusterClient([("127.0.0.1", port)], "bench") as client:

        async def call_method(counter: str, key: str | None) -> int:
            return await client.entity(Counter, counter, idempotency_key=key).add(1)

        async def call_with_await(counter: str, key: str | None) -> int:
            return await client.entity(Counter, counter, idempotency_key=key).add_with_await(1)

        async def ask_behavior(counter: str, key: str | None) -> int:
            ref: ActorRef[durable.Add] = client.entity_ref("counter", counter)
            return await client.ask(ref, durable.add_one, timeout=60.0, idempotency_key=key)

        result = await measure_counters({"": call_method, "behavior_": ask_behavior})
        return result | await measure_counters({"await_": call_with_await, "behavior_await_": ask_behavior}, ["call_64"])


async def serve(store: str) -> None:
    """Run the node, and print its port."""
    async with durable.open_node(store) as system:
        system.serve(Counter)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


def main(kind: str) -> None:
    with new_store(kind) as store, server("-m", "tests.bench.programs.calls_casty_trio", "serve", store) as port:
        print_result(asyncio.run(measure(int(port))))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run(serve, sys.argv[2])
    else:
        main(sys.argv[1])
