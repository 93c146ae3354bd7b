"""The connection pool and the job queue of `docs/how-to/write-an-actor.md` lose nothing when callers are cancelled."""

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeAlias

import anyio
import pytest
from anyio.lowlevel import checkpoint
from trio.testing import MockClock

from casty_trio import Actor, ActorSystem, reentrant
from casty_trio.testing import Simulation, simulate
from tests.actors.objects.desks import Caller
from tests.docs.blocks import blocks
from tests.node.objects.test_other_processes import client_of
from tests.node.test_planned_stop_on_both_loops import node

PAGE = Path(__file__).parents[2] / "docs/how-to/write-an-actor.md"

Check: TypeAlias = Callable[[Caller, Any], Awaitable[None]]


def class_of_page(name: str) -> Any:
    [block] = [each for each in blocks(PAGE) if each.code.startswith(f"class {name}(")]
    module = block.create_module("guide")
    vars(module).update(
        Actor=Actor, AsyncIterator=AsyncIterator, Connection=str, anyio=anyio, deque=deque, reentrant=reentrant
    )
    replace(block, code=block.code.partition("\n\n\n")[0]).run_in(module)  # without the code of its caller
    return getattr(module, name)


async def cancel_at_each_point(use: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Cancel three competing callers after each number of steps, and at each moment of their first round trips."""
    points = [(millisecond / 1000, turns) for millisecond in (0, 5) for turns in range(20)]
    for seconds, turns in [*points, *[(moment / 2000, 0) for moment in range(40)]]:
        async with anyio.create_task_group() as group:
            for _ in range(3):
                group.start_soon(use)
            await anyio.sleep(seconds)
            for _ in range(turns):
                await checkpoint()
            group.cancel_scope.cancel()


async def check_connections(caller: Caller, pool: Any) -> None:
    in_use: set[str] = set()

    async def use() -> None:
        async with caller.stream(pool.lend) as loan:
            connection = await anext(loan)
            assert connection not in in_use
            in_use.add(connection)
            try:
                await anyio.sleep(0.005)
            finally:
                in_use.remove(connection)

    await cancel_at_each_point(use)
    with anyio.fail_after(1):
        async with caller.stream(pool.lend) as first, caller.stream(pool.lend) as second:
            assert {await anext(first), await anext(second)} == {"a", "b"}


async def check_jobs(caller: Caller, queue: Any) -> None:
    """A job may run twice, if its worker is cancelled before it confirms the job."""
    added: set[str] = set()
    done: set[str] = set()

    async def work() -> None:
        added.add(name := str(len(added)))
        caller.tell(queue.put, name)
        async with caller.stream(queue.jobs) as jobs:
            async for name in jobs:
                await anyio.sleep(0.005)
                done.add(name)

    await cancel_at_each_point(work)
    with anyio.move_on_after(5):
        await work()
    assert done == added


each_recipe = pytest.mark.parametrize(
    ("name", "args", "check"),
    [("Connections", ["a", "b"], check_connections), ("JobQueue", [], check_jobs)],
    ids=["pool", "queue"],
)


@each_recipe
@pytest.mark.anyio
async def test_cancelled_local_callers_lose_nothing(
    name: str, args: list[object], check: Check, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """L27."""
    async with ActorSystem() as system:
        await check(system, await system.start(class_of_page(name), *args))
    assert caplog.messages == []


@each_recipe
@pytest.mark.extended
def test_cancelled_callers_in_a_client_lose_nothing(
    name: str, args: list[object], check: Check, caplog: pytest.LogCaptureFixture
) -> None:
    """L27."""

    async def scenario(sim: Simulation) -> None:
        cls = class_of_page(name)
        async with node(sim, "a") as a, client_of(sim) as client:
            a.client_receptionist().register_service((await a.start(cls, *args, name="lender")).ref)
            await check(client, client.proxy(cls, client.service_ref("/lender")))
        assert caplog.messages == []

    simulate(scenario, seed=1)
