"""Client program that uses neither Trio nor asyncio directly. As a script it takes a port and the name of the library to
run on."""

import asyncio
import sys
from collections.abc import Callable
from typing import Any

import anyio
import trio

from casty_trio import ActorRef, ClusterClient, ShardEnvelope
from casty_trio.errors import CastyError
from tests.sim.shop import NAME, SHARDS, Carts, Fail, Fill, GetAll, Ignore, Late, Msg, Name, Put, entity_request


async def program(port: int, prefix: str, report: Callable[..., None]) -> None:
    """Use every feature of a client, and report the results line by line. ``prefix`` separates its entities from those of
    other runs."""
    async with ClusterClient([("127.0.0.1", port)], NAME) as client:
        carts: Carts = client.entity_ref("cart", num_shards=SHARDS)
        entity_id = f"{prefix}-one"
        for number in range(5):
            carts.tell(ShardEnvelope(entity_id, Put(number)))
        await carts.send(ShardEnvelope(entity_id, Fill(bytes(200_000))))
        report("numbers", await client.ask(carts, entity_request(entity_id, GetAll)))
        report("name", (await client.ask(carts, entity_request(f"{prefix}-two", Name))).removeprefix(prefix))
        await report_errors(client, carts, prefix, report)
        await report_concurrent_asks(client, carts, prefix, report)
        with anyio.move_on_after(0.05) as scope:
            await client.ask(carts, entity_request(f"{prefix}-mute", Ignore))
        report("cancelled", scope.cancelled_caught)
        report("asks", client.statistics().asks, "dropped", client.statistics().dropped)
        carts.tell(ShardEnvelope(entity_id, Put(99)))
    async with ClusterClient([("127.0.0.1", port)], NAME) as client:
        report(
            "afterwards", await client.ask(client.entity_ref("cart", num_shards=SHARDS), entity_request(entity_id, GetAll))
        )


async def report_errors(client: ClusterClient, carts: Carts, prefix: str, report: Callable[..., None]) -> None:
    """Report the names and messages of typical errors."""
    basket: ActorRef[ShardEnvelope[Msg]] = client.entity_ref("basket", num_shards=3)
    attempts: list[tuple[Any, Any, float]] = [
        (carts, entity_request(f"{prefix}-bad", Fail, "kaputt"), 5.0),
        (carts, entity_request(f"{prefix}-mute", Ignore), 0.05),
        (carts, entity_request(f"{prefix}-mute", Ignore), -1.0),
        (basket, entity_request("x", GetAll), 5.0),
        (carts, lambda reply_to: ShardEnvelope("x", Fill(bytes(5_000_000))), 5.0),
        (carts, lambda reply_to: Put(1), 5.0),
    ]
    for ref, factory, timeout in attempts:
        try:
            await client.ask(ref, factory, timeout=timeout)
        except CastyError as error:
            text = str(error).partition(" on ")[0] if isinstance(error, TimeoutError) else str(error)  # a report may be late
            report(type(error).__name__, text.replace(prefix, ""))


async def report_concurrent_asks(client: ClusterClient, carts: Carts, prefix: str, report: Callable[..., None]) -> None:
    """Send concurrent asks whose replies arrive in reverse order."""
    order = list[int]()
    reply_refs = dict[int, ActorRef[int]]()
    has_reply = [anyio.Event() for _ in range(10)]

    async def ask(number: int) -> None:
        def request(reply_to: ActorRef[int]) -> ShardEnvelope[Msg]:
            reply_refs[number] = reply_to
            return ShardEnvelope(f"{prefix}-{number}", Ignore(reply_to))

        order.append(await client.ask(carts, request, timeout=30))
        has_reply[number].set()

    async with anyio.create_task_group() as tasks:
        for number in range(10):
            tasks.start_soon(ask, number)
            while number not in reply_refs:
                await anyio.lowlevel.checkpoint()
        for number in reversed(range(10)):
            carts.tell(ShardEnvelope(f"{prefix}-{number}", Late(number, 0, reply_refs[number])))
            await has_reply[number].wait()
    report("crowd", order)


async def main(port: int) -> None:
    await program(port, sys.argv[2], print)


if __name__ == "__main__":
    if sys.argv[2] == "asyncio":
        asyncio.run(main(int(sys.argv[1])))
    else:
        trio.run(main, int(sys.argv[1]))
