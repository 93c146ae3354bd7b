"""Calls from a client to the durable counter on casty, which has no idempotency keys.

python -m tests.bench.programs.calls_casty {sqlite,postgres}
"""

import asyncio
import sys

from tests.bench.programs.calls import measure_counters
from tests.bench.programs.casty_durable import Add, casty, counter, serve, store_url
from tests.bench.programs.measuring import Result, print_result
from tests.bench.programs.serving import new_store, server


async def measure(address: str) -> Result:
    async with casty.Client(seeds=(address,)) as client:
        loads = ["call", "call_64", "busy_call"]
        return await measure_counters({"": lambda name, _: client.ref(counter, name).ask(Add(1))}, loads)


def main(kind: str) -> None:
    with new_store(kind) as store, server("-m", "tests.bench.programs.calls_casty", "serve", store_url(store)) as address:
        print_result(asyncio.run(measure(address)))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        asyncio.run(serve(sys.argv[2]))
    else:
        main(sys.argv[1])
