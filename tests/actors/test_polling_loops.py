"""L22: the warning at the end of a block counts the next call of an endless loop only if that call may carry something."""

import anyio
import pytest

from casty_trio import Actor, ActorSystem
from tests.node.test_planned_stop_on_both_loops import warnings_in

pytestmark = pytest.mark.anyio


class Source(Actor):
    async def poll(self) -> int:
        await anyio.sleep(0.1)
        return 1

    async def store(self, item: int) -> int:
        return await self.poll()

    async def count(self) -> None:
        await self.poll()


class Worker(Actor):
    def __init__(self, call) -> None:
        self._call = call

    async def on_start(self) -> None:
        self.ctx.start_soon(self._work)

    async def _work(self) -> None:
        while True:
            await self._call()


async def run_loop(choose_call, source=Source):
    for _ in range(20):  # the scheduler decides whether the loop makes another call before it is cancelled
        async with ActorSystem() as system:
            await system.start(Worker, choose_call(await system.start(source)))
            await anyio.sleep(0.15)


async def test_loop_that_only_fetches_causes_no_warning(autojump_clock, caplog):
    """L22."""
    await run_loop(lambda source: source.poll)
    assert not warnings_in(caplog)


@pytest.mark.parametrize(
    "call", [lambda source: lambda: source.store(1), lambda source: source.count], ids=["item", "count"]
)
async def test_loop_that_passes_something_on_is_warned_of_its_lost_call(autojump_clock, caplog, call):
    """L22."""
    await run_loop(call)
    assert "unhandled messages" in warnings_in(caplog)[-1]
