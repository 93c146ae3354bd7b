"""Calls from a client to a counter that is an entity.

python -m tests.tools.bench.programs.calls_casty_trio {sqlite,postgres}
"""

import asyncio
import sys
from dataclasses import dataclass

import anyio.lowlevel

from casty_trio import ClusterClient, ClusteredActorSystem, Entity
from tests.tools.bench.programs.calls import measure_counters
from tests.tools.bench.programs.measuring import Result, print_result, run
from tests.tools.bench.programs.serving import SECRET, new_store, server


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


async def measure(port: int, *, with_options: bool) -> Result:
    async with ClusterClient([("127.0.0.1", port)], "bench", secret=SECRET) as client:

        async def call_method(counter: str, key: str | None) -> int:
            return await client.entity(Counter, counter, idempotency_key=key).add(1)

        async def call_with_await(counter: str, key: str | None) -> int:
            return await client.entity(Counter, counter, idempotency_key=key).add_with_await(1)

        result = await measure_counters({"": call_method})
        if with_options:
            result |= await measure_counters({"": call_method}, ["keyed_call_64"])
            result |= await measure_counters({"await_": call_with_await}, ["call_64"])
        return result


async def serve(store: str) -> None:
    """Run the node, and print its port."""
    async with ClusteredActorSystem("bench", "127.0.0.1", 0, "node-1", store=store, secret=SECRET) as system:
        system.serve(Counter)
        await system.wait_for(1)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


def main(kind: str) -> None:
    with new_store(kind) as store, server("-m", "tests.tools.bench.programs.calls_casty_trio", "serve", store) as port:
        print_result(asyncio.run(measure(int(port), with_options=kind == "postgres")))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run(serve, sys.argv[2])
    else:
        main(sys.argv[1])
