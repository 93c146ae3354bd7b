"""A cancellation of asyncio arrives while an actor waits for its turn (C5)."""

import asyncio
import time
from collections.abc import Awaitable, Callable

import pytest

from casty_trio import Actor, ClusteredActorSystem
from casty_trio._actors.fairness_gate import TURN
from casty_trio.testing import wait_all_tasks_blocked
from tests.helpers.event_loops import only_on_asyncio

pytestmark = [pytest.mark.anyio, only_on_asyncio]


async def outcome_on_a_busy_node(
    work: Callable[[], Awaitable[str]], wake: Callable[[], object], limit: asyncio.Timeout
) -> str:
    """Run ``work`` in an actor. Another actor uses up the turn, and calls ``wake``. Then ``limit`` expires."""

    class Worker(Actor):
        async def run(self) -> str:
            try:
                return await work()
            except TimeoutError:
                return "timeout"

        async def compute(self) -> None:
            time.sleep(TURN)  # noqa: ASYNC251 - the node has to be busy
            wake()
            limit.reschedule(0)

    async with ClusteredActorSystem("shop", "127.0.0.1", 0) as system:
        first, second = await system.start(Worker), await system.start(Worker)
        outcome = asyncio.ensure_future(first.run())
        await wait_all_tasks_blocked()
        await second.compute()
        return await outcome


async def test_result_that_was_ready_before_the_timeout_is_returned() -> None:
    """C5. The timeout does not cancel the code behind its block either."""
    limit, connected = asyncio.timeout(None), asyncio.Future[str]()

    async def work() -> str:
        async with limit:
            connection = await connected
        await asyncio.sleep(0)
        return connection

    assert await outcome_on_a_busy_node(work, lambda: connected.set_result("connection"), limit) == "connection"


async def test_timeout_still_cancels_the_next_await_of_its_block() -> None:
    limit, connected = asyncio.timeout(None), asyncio.Event()

    async def work() -> str:
        async with limit:
            await connected.wait()
            await asyncio.sleep(2)
        return "not cancelled"

    assert await outcome_on_a_busy_node(work, connected.set, limit) == "timeout"


async def test_timeout_does_not_interrupt_the_clean_up_of_an_earlier_cancellation() -> None:
    limit, query, log = asyncio.timeout(None), asyncio.Future[str](), list[str]()

    async def work() -> str:
        async with limit:
            try:
                return await query
            finally:
                await asyncio.sleep(0)
                log.append("rolled back")

    assert await outcome_on_a_busy_node(work, query.cancel, limit) == "timeout"
    assert log == ["rolled back"]
