"""Large asks from an entity's own node keep its default mailbox full, while a client uses `send`."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem
from casty_trio.errors import MailboxFullError
from casty_trio.testing import Simulation, simulate
from tests.node.test_planned_stop_on_both_loops import node

CHUNK = bytes(2**20)


@dataclass(frozen=True)
class Upload:
    chunk: bytes
    reply_to: ActorRef[None]


def upload(reply_to: ActorRef[None]) -> Upload:
    return Upload(CHUNK, reply_to)


async def keep_uploading(system: ClusteredActorSystem) -> None:
    while True:
        try:
            await system.ask(system.entity_ref("files", "a"), upload, timeout=20)
        except MailboxFullError:
            await trio.sleep(1)


@pytest.mark.parametrize("uploaders", [40, 200])
def test_sends_are_neither_lost_nor_starved(uploaders: int) -> None:
    """S9."""
    handled = list[int]()

    async def handle(ctx: ActorContext[Upload | int], message: Upload | int) -> None:
        if isinstance(message, Upload):
            await trio.sleep(0.02)
            message.reply_to.tell(None)
        else:
            handled.append(message)

    def file(_: str) -> Behavior[Upload | int]:
        return Behaviors.receive(handle)

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system, ClusterClient([("a", 1)], "shop", env=sim.env("client")) as client:
            system.spawn(Behaviors.sharded(file), "files")
            await trio.sleep(1)  # the client learns the type
            await client.entity_ref("files", "a").send(0)
            await trio.sleep(1)

            async with trio.open_nursery() as tasks:
                for _ in range(uploaders):
                    tasks.start_soon(keep_uploading, system)
                with trio.fail_after(10):
                    for number in range(1, 300):
                        await client.entity_ref("files", "a").send(number)
                tasks.cancel_scope.cancel()

    simulate(scenario, seed=1)
    assert handled == list(range(300))


async def flood(system: ClusteredActorSystem, turns: Iterator[int]) -> None:
    """The task that runs first sends the tells, and each later one an ask."""
    ref = system.entity_ref("files", "a")
    if next(turns) == 0:
        for number in range(100_000):
            ref.tell("fast" if number else "slow")
    else:
        with suppress(MailboxFullError):
            await system.ask(ref, partial(Upload, b""))


def test_burst_of_small_asks_leaves_room_for_sends() -> None:
    """S9: the asks arrive in the same round as 100 000 tells, so no handler runs yet."""
    handled = list[int]()

    async def handle(ctx: ActorContext[Upload | int | str], message: Upload | int | str) -> None:
        if message == "slow":
            await trio.sleep(1)
        elif isinstance(message, Upload):
            message.reply_to.tell(None)
        elif isinstance(message, int):
            handled.append(message)

    def file(_: str) -> Behavior[Upload | int | str]:
        return Behaviors.receive(handle)

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as system, ClusterClient([("a", 1)], "shop", env=sim.env("client")) as client:
            system.spawn(Behaviors.sharded(file), "files")
            await trio.sleep(1)
            await client.entity_ref("files", "a").send(0)
            await trio.sleep(1)

            turns = count()
            async with trio.open_nursery() as tasks:
                for _ in range(10_001):
                    tasks.start_soon(flood, system, turns)
                await trio.sleep(0.1)
                for number in range(1, 10):
                    await client.entity_ref("files", "a").send(number)
            await trio.sleep(5)

    simulate(scenario, seed=1)
    assert handled == list(range(10))
