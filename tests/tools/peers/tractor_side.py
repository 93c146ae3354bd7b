"""The statements about tractor, run on tractor. Its processes import this module to find the functions."""

import importlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import wraps
from typing import Any

import pytest
import trio

tractor: Any = importlib.import_module("tractor")  # type checkers may run without it

LOG: list[str] = []  # each process has its own


def in_trio(test: Callable[[], Awaitable[None]]) -> Callable[[], None]:
    async def limited() -> None:
        with trio.fail_after(60):
            await test()

    @wraps(test)
    def run() -> None:
        trio.run(limited)

    return run


@asynccontextmanager
async def running_actor() -> AsyncIterator[Any]:
    async with tractor.open_nursery() as nursery:
        portal = await nursery.start_actor("counter", enable_modules=[__name__])
        yield portal
        await portal.cancel_actor()


async def increment(amount: int) -> int:
    return amount + 1


async def process_id() -> int:
    return os.getpid()


async def process_ids_of_a_tree() -> list[int]:
    async with tractor.open_nursery() as nursery:
        portal = await nursery.run_in_actor(process_id)
        return [os.getpid(), await portal.result()]


async def count(limit: int) -> AsyncIterator[int]:
    for number in range(limit):
        yield number


async def work(seconds: float) -> None:
    LOG.append("start")
    await trio.sleep(seconds)
    LOG.append("end")


async def read_log() -> list[str]:
    return LOG


async def fail() -> None:
    raise KeyError


async def echo(ctx: Any) -> None:
    await ctx.started()
    async with ctx.open_stream() as stream:
        async for item in stream:
            await stream.send(item)


async def hang(ctx: Any) -> None:
    await ctx.started()
    try:
        await trio.sleep_forever()
    finally:
        LOG.append("cancelled")


tractor.context(echo)
tractor.context(hang)


@in_trio
async def test_start_and_call() -> None:
    async with running_actor() as portal:
        assert await portal.run(increment, amount=1) == 2


@in_trio
async def test_function_in_another_process() -> None:
    async with tractor.open_nursery() as nursery:
        portal = await nursery.run_in_actor(process_id)
        assert await portal.result() != os.getpid()


@in_trio
async def test_stream_of_replies() -> None:
    async with running_actor() as portal, portal.open_stream_from(count, limit=3) as stream:
        assert [number async for number in stream] == [0, 1, 2]


@in_trio
async def test_lookup() -> None:
    async with running_actor(), tractor.wait_for_actor("counter"), tractor.find_actor("counter") as portal:
        assert await portal.run(increment, amount=1) == 2


@in_trio
async def test_cancel_an_actor() -> None:
    async with tractor.open_nursery() as nursery:
        portal = await nursery.run_in_actor(work, seconds=3600)
        assert await portal.cancel_actor()


@in_trio
async def test_exception_of_a_call() -> None:
    async with running_actor() as portal:
        with pytest.raises(tractor.RemoteActorError) as caught:
            await portal.run(fail)
        assert caught.value.type is KeyError
        assert await portal.run(increment, amount=1) == 2


@in_trio
async def test_two_concurrent_calls() -> None:
    async with running_actor() as portal:
        async with trio.open_nursery() as calls:
            for _ in range(2):
                calls.start_soon(lambda: portal.run(work, seconds=1))
        assert await portal.run(read_log) == ["start", "start", "end", "end"]


@in_trio
async def test_failure_that_nobody_awaits() -> None:
    with pytest.raises(tractor.RemoteActorError):
        async with tractor.open_nursery() as nursery:
            await nursery.run_in_actor(fail)


@in_trio
async def test_end_of_the_block() -> None:
    with trio.CancelScope() as scope:
        async with tractor.open_nursery() as nursery:
            await nursery.start_actor("counter", enable_modules=[__name__])
            scope.deadline = trio.current_time() + 2
    assert scope.cancelled_caught


@in_trio
async def test_processes_of_children() -> None:
    async with running_actor() as portal:
        assert len({os.getpid(), *await portal.run(process_ids_of_a_tree)}) == 3


@in_trio
async def test_cancelled_caller() -> None:
    async with running_actor() as portal:
        with trio.CancelScope() as scope:
            async with portal.open_context(hang):
                scope.cancel()
                await trio.sleep_forever()
        await trio.sleep(0.5)
        assert await portal.run(read_log) == ["cancelled"]


@in_trio
async def test_only_there_stream_in_both_directions() -> None:
    async with running_actor() as portal, portal.open_context(echo) as (ctx, _), ctx.open_stream() as stream:
        await stream.send("hello")
        assert await stream.receive() == "hello"
