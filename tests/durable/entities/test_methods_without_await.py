"""A method without an ``await`` runs immediately, outside the task of its entity. Every way to wait keeps the time limit."""

import functools
import inspect
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio
import pytest

from casty_trio import Entity, step
from casty_trio.errors import ActorFailedError
from casty_trio.testing import TestSystem

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


async def slow_numbers() -> AsyncIterator[int]:
    await anyio.sleep(60)
    yield 1


class Waiter(Entity[None], timeout=1):
    async def reply(self) -> int:
        return 1

    async def enter(self) -> int:
        async with asynccontextmanager(slow_numbers)() as number:
            return number

    async def iterate(self) -> int:
        return sum([number async for number in slow_numbers()])


@pytest.mark.parametrize("name", ["enter", "iterate"])
async def test_method_that_waits_without_the_word_await_has_the_time_limit(name: str) -> None:
    async with TestSystem() as system:
        system.serve(Waiter)
        with pytest.raises(ActorFailedError, match="took more than 1 s"):
            await getattr(system.entity(Waiter, "one"), name)()


async def test_replacement_of_a_method_without_await_may_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    async def reply_later(self: Waiter) -> int:
        await anyio.sleep(0.5)
        return 2

    async with TestSystem() as system:
        system.serve(Waiter)
        assert await system.entity(Waiter, "one").reply() == 1
        monkeypatch.setattr(Waiter, "reply", reply_later)
        assert await system.entity(Waiter, "one").reply() == 2


async def test_plain_function_that_is_marked_as_a_coroutine_function_may_wait() -> None:
    async def reply_later(self: Waiter) -> int:
        await anyio.sleep(0.5)
        return 2

    @functools.wraps(reply_later)
    def wrapper(self: Waiter) -> object:
        return reply_later(self)

    class Decorated(Waiter):
        later = inspect.markcoroutinefunction(wrapper)

    async with TestSystem() as system:
        system.serve(Decorated)
        assert await system.entity(Decorated, "one").later() == 2


async def test_method_that_is_a_step_may_wait() -> None:
    class Fetcher(Entity[None]):
        @step
        async def fetch(self) -> int:
            await anyio.sleep(0.5)
            return 2

    async with TestSystem() as system:
        system.serve(Fetcher)
        assert await system.entity(Fetcher, "one").fetch() == 2
