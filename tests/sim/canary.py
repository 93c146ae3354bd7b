"""Simulation of a node and its clients whose digest must be the same in every process. `test_canary` runs it in several.

It contains random tells and asks, sets of message classes, time-outs, failures, and a node that is killed and restarted.
"""

import sys
from collections.abc import Callable
from typing import Any

import trio

from casty_trio import ClusterClient, ShardEnvelope
from casty_trio.errors import CastyError
from casty_trio.events import Event, Lagged
from casty_trio.testing import Conditions, Simulation, simulate
from tests.helpers.internals import message_counts
from tests.sim.shop import (
    Carts,
    Fail,
    Fill,
    GetAll,
    Host,
    Ignore,
    Late,
    Leave,
    Name,
    Put,
    carts_of,
    entity_request,
    make_client,
)

CLIENTS = 8
ROUNDS = 60

KINDS: set[Callable[..., Any]] = {Put, Fill, Late, Name, GetAll, Ignore, Fail, Leave}
"""A set of classes. Its order depends on memory addresses, so iterating over it without sorting changes the digest."""


async def scenario(sim: Simulation) -> None:
    sim.network.set_conditions(Conditions(delay=(0.001, 0.05), cut=0.5, window=4_096))
    async with trio.open_nursery() as nursery:
        host = Host(sim, nursery, messages=KINDS)
        await host.start()
        nursery.start_soon(record_events, sim, host)
        async with trio.open_nursery() as clients:
            for number in range(CLIENTS):
                clients.start_soon(run_client, sim, number)
            await trio.sleep(3)
            await host.kill()
            await trio.sleep(2)
            await host.start()
            await trio.sleep(3)
            await host.stop()
            await trio.sleep(1)
            await host.start()
        sim.record("node", repr(message_counts(host.node)))
        nursery.cancel_scope.cancel()


async def record_events(sim: Simulation, host: Host) -> None:
    """Record the events of the first node."""
    async with host.node.events(Event, capacity=100_000) as events:
        async for event in events:
            sim.record(type(event).__name__, "" if isinstance(event, Lagged) else str(getattr(event, "reason", "")))


async def run_client(sim: Simulation, number: int) -> None:
    """Run one client."""
    rng = sim.rng(f"client {number}")
    async with make_client(sim, number, connect_timeout=60) as client, trio.open_nursery() as nursery:
        carts = carts_of(client)
        for _ in range(ROUNDS):
            await trio.sleep(rng.random() / 3)
            kind = rng.choice(sorted(KINDS, key=lambda each: each.__name__))
            entity_id = f"cart-{rng.randrange(20)}"
            if kind is Put:
                carts.tell(ShardEnvelope(entity_id, Put(rng.randrange(100))))
            elif kind is Fill:
                carts.tell(ShardEnvelope(entity_id, Fill(rng.randbytes(rng.randrange(10_000)))))
            else:
                arguments: tuple[object, ...] = (
                    (number, rng.random()) if kind is Late else ("kaputt",) if kind is Fail else ()
                )
                nursery.start_soon(ask, sim, client, carts, entity_request(entity_id, kind, *arguments))
    sim.record(number, repr(client.statistics().dropped), client.statistics().connections)


async def ask(sim: Simulation, client: ClusterClient, carts: Carts, factory: Callable[..., Any]) -> None:
    """Send one ask, and record its reply or error."""
    try:
        reply = await client.ask(carts, factory, timeout=1.0)
    except CastyError as error:
        sim.record(type(error).__name__, str(error))
    else:
        sim.record(reply)


if __name__ == "__main__":
    result = simulate(scenario, int(sys.argv[1]))
    print(result.digest, result.steps, result.network.bytes)
