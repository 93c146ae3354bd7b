"""The task group of a public block, on Trio and asyncio."""

from __future__ import annotations

import asyncio

import anyio
import pytest
from anyio.abc import TaskGroup

from casty_trio.event_loop import BlockTaskGroup

pytestmark = pytest.mark.anyio


async def fail() -> None:
    raise KeyError("background")


async def test_failure_cancels_the_code_in_the_block() -> None:
    with pytest.raises(BaseExceptionGroup) as caught:  # noqa: PT012 - the block is what raises
        async with BlockTaskGroup() as group:
            group.start_soon(fail)
            await anyio.sleep_forever()
    assert caught.group_contains(KeyError)
    await anyio.sleep(0.001)  # raises if this task is still cancelled


async def test_timeout_around_the_block_ends_it() -> None:
    with anyio.move_on_after(0.01) as scope:
        async with BlockTaskGroup() as group:
            group.start_soon(anyio.sleep_forever)
            await anyio.sleep_forever()
    assert scope.cancelled_caught
    await anyio.sleep(0.001)


async def test_task_that_is_cancelled_while_it_enters_leaves_no_task() -> None:
    with anyio.CancelScope() as scope:
        scope.cancel()
        async with BlockTaskGroup():
            await anyio.sleep_forever()
    assert scope.cancelled_caught


@pytest.mark.parametrize("loop_name", ["asyncio"])
async def test_other_task_can_leave_the_block_on_asyncio(loop_name: str) -> None:
    """Fixtures of pytest-asyncio do this."""
    manager = BlockTaskGroup()
    ended = anyio.Event()

    async def enter() -> TaskGroup:
        return await manager.__aenter__()

    async def run() -> None:
        try:
            await anyio.sleep_forever()
        finally:
            ended.set()

    group = await asyncio.create_task(enter())
    group.start_soon(run)
    await anyio.wait_all_tasks_blocked()
    assert not ended.is_set()
    group.cancel_scope.cancel()
    await manager.__aexit__(None, None, None)
    assert ended.is_set()
