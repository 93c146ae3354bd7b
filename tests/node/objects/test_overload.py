"""L42: in each place, an actor that refuses excess calls keeps working at its capacity."""

from collections.abc import AsyncIterator

import anyio
import pytest

from casty_trio import (
    Actor,
    ActorSystem,
    Behaviors,
    Call,
    ClusterClient,
    ClusteredActorSystem,
    Mailbox,
    ServiceKey,
    reentrant,
    resource,
)
from casty_trio.errors import MailboxFullError
from casty_trio.testing import Simulation, simulate
from tests.actors.objects.desks import outcomes

MAILBOX = Mailbox(16, overflow="reject")
CALL_SECONDS = 0.1
TIMEOUT = 32 * CALL_SECONDS
CAPACITY = 60
"""The number of calls that an actor can finish during a test."""


class Oven(Actor):
    def __init__(self, started: list[int]) -> None:
        self._started = started

    async def bake(self, number: int, seconds: float) -> None:
        self._started.append(number)
        await anyio.sleep(seconds)

    @reentrant(limit=2)
    async def bake_two(self, number: int, seconds: float) -> None:
        await self.bake(number, seconds)


OVENS: ServiceKey[Call[Oven]] = ServiceKey("ovens")


async def start_in(place: str, node: ClusteredActorSystem, client: ClusterClient, started: list[int]) -> Oven:
    """Start an oven, and return its proxy. The client calls a service and a sharded actor, and the node calls the others."""
    oven = Behaviors.of(Oven, started)
    if place == "sharded":
        node.spawn(Behaviors.sharded(oven, mailbox=MAILBOX))
        return client.proxy(Oven, "left", call_timeout=TIMEOUT)
    if place == "service":
        node.spawn(Behaviors.discoverable(oven, key=OVENS), mailbox=MAILBOX)
        await anyio.sleep(2)
        [instance] = client.lookup(OVENS).instances
        return client.proxy(Oven, instance.ref, call_timeout=TIMEOUT)
    ref = node.spawn(Behaviors.pool(oven, 2) if place == "pool" else oven, mailbox=MAILBOX)
    return node.proxy(Oven, ref, call_timeout=TIMEOUT)


@pytest.mark.parametrize("load", [2, 10])
@pytest.mark.parametrize("place", ["ordinary", "limit", "pool", "service", "sharded"])
def test_overloaded_actor_works_at_its_capacity(place: str, load: int, caplog: pytest.LogCaptureFixture) -> None:
    started: list[int] = []
    succeeded: list[int] = []
    refused: list[int] = []

    async def call(oven: Oven, number: int) -> None:
        method = oven.bake_two if place == "limit" else oven.bake
        try:
            await method(number, CALL_SECONDS * (2 if place in ("limit", "pool") else 1))
        except MailboxFullError:
            refused.append(number)
        else:
            succeeded.append(number)

    async def scenario(sim: Simulation) -> None:
        async with (
            ClusteredActorSystem("bakery", "node", env=sim.env("node"), insecure=True) as node,
            ClusterClient([node.address], "bakery", env=sim.env("client")) as client,
            anyio.create_task_group() as group,
        ):
            oven = await start_in(place, node, client, started)
            await anyio.sleep(2)
            caplog.clear()
            for number in range(load * CAPACITY):
                group.start_soon(call, oven, number)
                await anyio.sleep(CALL_SECONDS / load)
            assert len(succeeded) >= 0.9 * CAPACITY

    simulate(scenario, 1)
    assert refused
    assert sorted(started) == sorted(succeeded)
    [warning] = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert "refuses calls" in warning


def test_default_mailbox_takes_a_burst_of_calls() -> None:
    started: list[int] = []

    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(env=sim.env("node")) as system, anyio.create_task_group() as group:
            oven = await system.start(Oven, started)
            for number in range(10_000):
                group.start_soon(oven.bake, number, 0)

    simulate(scenario, 1)
    assert len(started) == 10_000


class CoolingOven(Oven):
    @resource
    async def heat(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            await anyio.sleep(1)

    async def switch_off(self) -> None:
        self.ctx.passivate()


def test_sharded_actor_refuses_calls_while_it_passivates() -> None:
    started: list[int] = []

    async def scenario(sim: Simulation) -> None:
        async with ClusteredActorSystem("bakery", "node", env=sim.env("node"), insecure=True) as node:
            node.spawn(Behaviors.sharded(Behaviors.of(CoolingOven, started), mailbox=MAILBOX))
            oven = node.proxy(CoolingOven, "left")
            await oven.switch_off()
            assert await outcomes(*[oven.bake(number, 0) for number in range(17)]) == [*[None] * 16, MailboxFullError]

    simulate(scenario, 1)
    assert started == list(range(16))
