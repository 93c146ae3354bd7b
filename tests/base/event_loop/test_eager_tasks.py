"""L18: with the eager task factory of asyncio, ``create_task`` runs a task up to its first wait."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from casty_trio import ActorRef, ActorSystem, Behavior, Behaviors, ClusterClient, ClusteredActorSystem
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, Get, counter
from tests.helpers.event_loops import only_on_asyncio

pytestmark = [pytest.mark.anyio, only_on_asyncio]


@dataclass(frozen=True)
class Name:
    reply_to: ActorRef[str]


def echo(entity_id: str) -> Behavior[Name]:
    return Behaviors.receive(lambda ctx, message: message.reply_to.tell(entity_id))


async def test_actor_does_not_start_within_spawn() -> None:
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    log: list[str] = []

    def setup(ctx: Ctx) -> Behavior[Any]:
        log.append("started")
        return counter()

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.setup(setup))
        log.append("spawned")
        assert await system.ask(ref, Get) == 0
    assert log == ["spawned", "started"]


async def test_handler_gathers_asks_of_its_children() -> None:
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)

    async def receive(ctx: Ctx, message: Any) -> None:
        message.reply_to.tell(await asyncio.gather(*(ctx.ask(ctx.spawn(counter(n)), Get) for n in range(3))))

    async with ActorSystem() as system:
        assert await system.ask(system.spawn(Behaviors.receive(receive)), Get) == [0, 1, 2]


async def test_client_asks_an_actor_of_a_node() -> None:
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "n1") as node:
        node.spawn(Behaviors.sharded(echo, num_shards=2), "echo")
        async with ClusterClient([node.self_node.address], "shop") as client:
            assert await client.ask(client.entity_ref("echo", "ann"), Name) == "ann"


async def test_task_that_a_handler_starts_can_ask_its_actor() -> None:
    """The task asks before the handler has returned, and gets its reply afterwards."""
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
    asks: list[asyncio.Future[str]] = []

    def receive(ctx: Ctx, message: Any) -> None:
        if isinstance(message, Get):
            asks.append(asyncio.ensure_future(ctx.ask(ctx.self, Name)))
        message.reply_to.tell(type(message).__name__)

    async with ActorSystem() as system:
        ref = system.spawn(Behaviors.receive(receive))
        await wait_all_tasks_blocked()
        assert await system.ask(ref, Get) == "Get"
        assert await asks[0] == "Name"
