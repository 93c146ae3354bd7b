"""The durable counter on casty, with ``durable="write"``. It needs Python 3.12.

python -m tests.bench.programs.casty_durable {sqlite,postgres} [client]
"""

import asyncio
import importlib
import sys
from dataclasses import dataclass
from typing import Any

from tests.bench.programs.measuring import (
    CALLERS,
    DURABLE_ASKS,
    PEER_DURABLE_CALLS,
    Result,
    check,
    print_result,
    timed,
)
from tests.bench.programs.serving import free_ports, new_store, server

casty: Any = importlib.import_module("casty")  # type checkers may run without it
stores: Any = importlib.import_module("casty.stores")


@dataclass(frozen=True)
class Add(casty.Askable[int]):  # type: ignore[misc] # the base class is Any
    amount: int


@casty.actor(initial=0, durable="write")  # type: ignore[untyped-decorator]
async def counter(ctx: casty.Context[int, Add]) -> None:
    async for message in ctx.inbox:
        await ctx.state.set(ctx.state.value + message.amount)
        message.reply_to.tell(ctx.state.value)


async def measure(asker: Any) -> Result:
    result: Result = {}

    async def add(ref: Any, count: int) -> None:
        for _ in range(count):
            await ref.ask(Add(1))

    one, busy, *many = [asker.ref(counter, f"counter-{number}") for number in range(2 + CALLERS)]
    for ref in (one, busy, *many):
        await add(ref, 1)
    for key in ("first_ask_per_s", "ask_per_s"):
        with timed(result, key, DURABLE_ASKS):
            await add(one, DURABLE_ASKS)
    with timed(result, "ask_64_per_s", CALLERS * PEER_DURABLE_CALLS):
        await asyncio.gather(*(add(ref, PEER_DURABLE_CALLS) for ref in many))
    with timed(result, "busy_ask_per_s", CALLERS * PEER_DURABLE_CALLS):
        await asyncio.gather(*(add(busy, PEER_DURABLE_CALLS) for _ in range(CALLERS)))
    check(await busy.ask(Add(0)), 1 + CALLERS * PEER_DURABLE_CALLS)
    return result


async def measure_on_node(url: str) -> Result:
    async with stores.SQL(url) as store, casty.ActorSystem(store=store) as system:
        return await measure(system)


async def measure_from_client(url: str) -> Result:
    with server("-m", "tests.bench.programs.casty_durable", "serve", url) as address:
        async with casty.Client(seeds=(address,)) as client:
            return await measure(client)


async def serve(url: str) -> None:
    """Run the node for the client, and print its address."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    async with stores.SQL(url) as store, casty.ActorSystem(cluster=casty.Cluster(bind=address), store=store):
        print(address, flush=True)
        await asyncio.Event().wait()


def store_url(store: str) -> str:
    """The URL of a store for casty, which requires a host also for a Unix socket."""
    return store.replace("@/", "@localhost/") if "://" in store else f"sqlite://{store}?mode=rwc"


def main(kind: str, place: str = "node") -> None:
    with new_store(kind) as store:
        url = store_url(store)
        print_result(asyncio.run(measure_from_client(url) if place == "client" else measure_on_node(url)))


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        asyncio.run(serve(sys.argv[2]))
    else:
        main(*sys.argv[1:])
