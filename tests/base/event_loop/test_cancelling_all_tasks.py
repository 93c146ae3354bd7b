"""L18: a handler of SIGTERM often cancels all tasks of asyncio, also those that have not taken their first step."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from casty_trio import Actor, ActorSystem, resource
from tests.helpers.event_loops import only_on_asyncio

pytestmark = [pytest.mark.anyio, only_on_asyncio, pytest.mark.usefixtures("autojump_clock")]

ROUNDS = 20


class WithTask(Actor):
    async def on_start(self) -> None:
        self.ctx.start_soon(asyncio.sleep, 3600)


class WithResource(Actor):
    open = 0

    @resource
    async def connection(self) -> AsyncIterator[None]:
        WithResource.open += 1
        try:
            yield
        finally:
            WithResource.open -= 1


class WithChild(Actor):
    async def on_start(self) -> None:
        await self.ctx.start(WithResource)


async def hold(cls: type[Actor], started: asyncio.Event) -> None:
    async with ActorSystem() as system:
        await system.start(cls)
        started.set()
        await asyncio.sleep(3600)


@pytest.mark.parametrize("cancels", [1, 2, 100])
@pytest.mark.parametrize("cls", [WithTask, WithResource, WithChild])
async def test_system_ends_if_all_tasks_are_cancelled_in_any_round_of_a_start(cls: type[Actor], cancels: int) -> None:
    """L18"""
    others = asyncio.all_tasks()
    started = asyncio.Event()
    for rounds in range(ROUNDS):
        holder = asyncio.create_task(hold(cls, started))
        for _ in range(rounds):
            await asyncio.sleep(0)

        for _ in range(cancels):
            for task in asyncio.all_tasks() - others:
                task.cancel()
            await asyncio.sleep(0)
        await asyncio.wait([holder], timeout=60)
        assert (holder.cancelled(), WithResource.open) == (True, 0), rounds
    assert started.is_set()  # the rounds have covered the whole start
