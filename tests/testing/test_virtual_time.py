"""`virtual_time` and `wait_all_tasks_blocked` behave alike on Trio and on asyncio."""

import asyncio
import threading
import time

import anyio
import pytest
from trio.testing import MockClock

from casty_trio.errors import UsageError
from casty_trio.testing import virtual_time, wait_all_tasks_blocked
from tests.helpers.event_loops import run

pytestmark = pytest.mark.anyio


async def test_time_starts_at_zero_and_jumps_to_each_deadline(autojump_clock: MockClock) -> None:
    expected = 0.0
    for seconds in (0.1, 0.2, 1e-12, 1e9, 0.5):
        assert anyio.current_time() == expected
        await anyio.sleep(seconds)
        expected += seconds


async def test_deadlines_that_differ_by_a_rounding_error_stay_apart(autojump_clock: MockClock) -> None:
    with anyio.move_on_at(0.1 + 0.2) as later:
        with anyio.move_on_at(0.3) as earlier:
            await anyio.sleep_forever()
        await anyio.sleep_forever()
    assert earlier.cancelled_caught
    assert later.cancelled_caught


async def test_waiting_for_other_tasks_does_not_move_the_time(autojump_clock: MockClock) -> None:
    steps: list[int] = []

    async def work() -> None:
        for step in range(100):
            await anyio.lowlevel.checkpoint()
            steps.append(step)
        await anyio.sleep(1)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(work)
        await wait_all_tasks_blocked()
        assert (len(steps), anyio.current_time()) == (100, 0)


async def test_clock_without_autojump_moves_only_by_hand(mock_clock: MockClock) -> None:
    with anyio.move_on_after(5) as scope:
        await anyio.to_thread.run_sync(time.sleep, 0.01)
        assert anyio.current_time() == 0
        mock_clock.jump(5)
        await anyio.sleep_forever()
    assert scope.cancelled_caught


async def test_time_stands_still_while_only_a_thread_is_awaited(autojump_clock: MockClock) -> None:
    assert await anyio.to_thread.run_sync(threading.get_ident) != threading.get_ident()
    assert anyio.current_time() == 0


def test_unknown_backend_is_refused() -> None:
    with pytest.raises(UsageError, match="'trio' or 'asyncio'"):
        virtual_time("curio")


def test_task_that_is_left_on_asyncio_fails_our_tests() -> None:
    tasks: list[asyncio.Task[None]] = []

    async def program() -> None:
        tasks.append(asyncio.create_task(asyncio.sleep(5)))

    with pytest.raises(AssertionError, match="tasks are left"):
        run(program, "asyncio")


def test_exception_that_nobody_retrieved_fails_our_tests() -> None:
    async def program() -> None:
        asyncio.get_running_loop().create_future().set_exception(ValueError())

    with pytest.raises(AssertionError, match="never retrieved"):
        run(program, "asyncio")
