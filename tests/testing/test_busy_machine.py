"""Under a virtual clock, the real time that code takes changes nothing that a test can see.

The calls of `time.sleep` stand for a busy machine. They wait for nothing.
"""

import time
from collections.abc import Callable

import anyio
import pytest
from anyio.lowlevel import checkpoint

from casty_trio import Actor, Behaviors, ClusteredActorSystem
from casty_trio._actors.diagnostics.watchdog import CLUSTERED_LIMIT
from casty_trio._actors.fairness_gate import TURN
from casty_trio.testing import TestSystem
from tests.helpers.event_loops import run


class Till(Actor):
    def __init__(self, order: list[str]) -> None:
        self._order = order

    async def pay(self, real_seconds: float) -> None:
        time.sleep(real_seconds)  # noqa: ASYNC251 - see the docstring of the module
        self._order.append("paid")


def real_node() -> ClusteredActorSystem:
    return ClusteredActorSystem("shop")


@pytest.mark.parametrize("new_system", [TestSystem, real_node])
def test_slow_calls_keep_the_order_of_tasks(new_system: Callable[[], ClusteredActorSystem]) -> None:
    async def order_of_tasks(real_seconds: float) -> list[str]:
        order: list[str] = []
        async with new_system() as system:
            till = await system.start(Till, order)
            await anyio.sleep(1)
            for _ in range(3):
                system.tell(till.pay, real_seconds)
            for _ in range(20):
                await checkpoint()
                order.append("other task")
        return order

    # Trio runs the ready tasks in a random order, and asyncio does not.
    assert run(lambda: order_of_tasks(1.2 * TURN), "asyncio") == run(lambda: order_of_tasks(0), "asyncio")


def test_slow_call_causes_no_warning(loop_name: str, caplog: pytest.LogCaptureFixture) -> None:
    async def program() -> None:
        async with real_node() as system:
            till = await system.start(Till, [])
            await till.pay(1.6 * CLUSTERED_LIMIT)

    run(program, loop_name)
    assert "blocked" not in caplog.text


class Sleeper(Actor):
    async def start_task(self) -> None:
        self.ctx.start_soon(anyio.sleep_forever)

    async def retire(self) -> None:
        self.ctx.passivate()


def test_passivation_of_a_busy_actor_takes_virtual_seconds(loop_name: str, caplog: pytest.LogCaptureFixture) -> None:
    """Its warning is logged once a minute, and those are virtual minutes, too."""

    async def program() -> None:
        async with TestSystem() as system:
            system.spawn(Behaviors.sharded(Sleeper))
            sleeper = system.proxy(Sleeper, "a")
            for _ in range(2):
                caplog.clear()
                await sleeper.start_task()
                await sleeper.retire()
                await anyio.sleep(75)
                assert "its work was cancelled" in caplog.text

    run(program, loop_name)
