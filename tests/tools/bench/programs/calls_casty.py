"""Calls from a client to a counter on casty, with ``durable="write"``.

python -m tests.tools.bench.programs.calls_casty {sqlite,postgres}
"""

import asyncio
import importlib
import sys
from dataclasses import dataclass
from typing import Any

from tests.helpers.shared_resources import reserve_port
from tests.tools.bench.programs.calls import measure_counters
from tests.tools.bench.programs.measuring import (
    Result,
    print_result,
)
from tests.tools.bench.programs.serving import new_store, server

casty: Any = importlib.import_module("casty")  # type checkers may run without it
stores: Any = importlib.import_module("casty.stores")


@dataclass(frozen=True)
class Add(casty.Askable[int]):  # type: ignore[misc] # the base class is Any
    amount: int


@casty.actor(initial=0, durable="write")  # type: ignore[untyped-decorator] # the module is Any
async def counter(ctx: casty.Context[int, Add]) -> None:
    async for message in ctx.inbox:
        await ctx.state.set(ctx.state.value + message.amount)
        message.reply_to.tell(ctx.state.value)


async def measure(address: str) -> Result:
    async with casty.Client(seeds=(address,)) as client:
        return await measure_counters({"": lambda name, _: client.ref(counter, name).ask(Add(1))})


async def serve(url: str) -> None:
    """Run the node for the client, and print its address."""
    address = f"127.0.0.1:{reserve_port()}"
    async with stores.SQL(url) as store, casty.ActorSystem(cluster=casty.Cluster(bind=address), store=store):
        print(address, flush=True)
        await asyncio.Event().wait()


def store_url(store: str) -> str:
    """The URL of a store for casty, which requires a host also for a Unix socket."""
    return store.replace("@/", "@localhost/") if "://" in store else f"sqlite://{store}?mode=rwc"


def main(kind: str) -> None:
    with (
        new_store(kind) as store,
        server("-m", "tests.tools.bench.programs.calls_casty", "serve", store_url(store)) as address,
    ):
        print_result(asyncio.run(measure(address)))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        asyncio.run(serve(sys.argv[2]))
    else:
        main(sys.argv[1])
