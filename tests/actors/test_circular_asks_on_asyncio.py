"""L34: an asyncio task closes a circle only if the handler awaits it."""

import asyncio

import anyio
import pytest

from casty_trio import Actor, ActorSystem
from casty_trio.errors import CircularAskError
from tests.helpers.event_loops import only_on_asyncio

pytestmark = [pytest.mark.anyio, only_on_asyncio]


async def in_task_group(call):
    async with asyncio.TaskGroup() as group:
        group.create_task(call())


async def in_anyio_group(call):
    async with anyio.create_task_group() as group:
        group.start_soon(call)


WAITS = {
    "task": lambda call: asyncio.create_task(call()),
    "gather": lambda call: asyncio.gather(call()),
    "shield": lambda call: asyncio.shield(call()),
    "task group": in_task_group,
    "anyio": in_anyio_group,
    "nested": lambda call: asyncio.gather(in_anyio_group(call)),
}


class Echo(Actor):
    async def ping(self) -> str:
        return "pong"

    async def wait_for(self, me: Echo, way: str) -> None:
        with pytest.RaisesGroup(CircularAskError, allow_unwrapped=True):
            await WAITS[way](me.ping)

    async def start_task(self, me: Echo, tasks: list[asyncio.Task[str]]) -> None:
        tasks.append(asyncio.create_task(me.ping()))
        await asyncio.sleep(0)


@pytest.mark.parametrize("way", WAITS)
async def test_ask_of_an_awaited_task_raises(way):
    async with ActorSystem() as system:
        echo = await system.start(Echo)
        await echo.wait_for(echo, way)


async def test_ask_of_a_task_that_the_handler_does_not_await_gets_its_reply():
    async with ActorSystem() as system:
        echo = await system.start(Echo)
        tasks = []
        await echo.start_task(echo, tasks)
        assert await tasks[0] == "pong"
