"""Our side of `ray_side.py`."""

import gc
import os
from collections.abc import Callable

import anyio
import pytest

from casty_trio import Actor, ActorSystem, Behaviors, ClusteredActorSystem, Mailbox, OneForOneStrategy
from casty_trio.errors import ActorFailedError, UnsupportedTypeError
from tests.tools.peers.counter import Counter, RefusedError, new_counter

pytestmark = pytest.mark.anyio


async def test_start_and_call() -> None:
    async with ActorSystem() as system:
        counter = await system.start(Counter, 5)
        assert await counter.add(1) == 6


async def test_call_without_waiting() -> None:
    async with ActorSystem() as system:
        counter = await system.start(Counter)
        system.tell(counter.add, 1)
        assert await counter.add(0) == 1


async def test_restart() -> None:
    async with ActorSystem() as system:
        counter = await system.start(Counter, 5, strategy=OneForOneStrategy(max_restarts=3))
        await counter.add(1)
        with pytest.raises(ActorFailedError):
            await counter.fail()
        assert await counter.add(0) == 5


@pytest.mark.usefixtures("autojump_clock")
async def test_limit_of_waiting_calls() -> None:
    async with ActorSystem() as system:
        counter = await system.start(Counter, mailbox=Mailbox(1))
        system.tell(counter.work, 2)
        await anyio.sleep(1)
        system.tell(counter.add, 1)
        assert await counter.add(1) == 2


async def test_one_actor_for_each_name() -> None:
    async with ClusteredActorSystem("counting") as node:
        node.spawn(Behaviors.sharded(new_counter), "counters")
        counters = [node.proxy(Counter, node.entity_ref("counters", name)) for name in ("ann", "ann", "bob")]
        assert [await counter.add(1) for counter in counters] == [1, 2, 1]


@pytest.mark.usefixtures("autojump_clock")
async def test_pool() -> None:
    async with ActorSystem() as system:
        pool = system.proxy(Counter, system.spawn(Behaviors.pool(Behaviors.of(Counter), 2)))
        with anyio.fail_after(1.5):
            async with anyio.create_task_group() as calls:
                for _ in range(2):
                    calls.start_soon(pool.work, 1)


@pytest.mark.usefixtures("autojump_clock")
async def test_kill() -> None:
    log: list[object] = []
    async with ActorSystem() as system:
        counter = await system.start(Counter, 0, log)
        system.tell(counter.work, 2)
        await anyio.sleep(1)
        await system.stop(counter, grace=0)
    assert "end" not in log


@pytest.mark.usefixtures("autojump_clock")
async def test_two_concurrent_calls() -> None:
    log: list[object] = []
    async with ActorSystem() as system:
        counter = await system.start(Counter, 0, log)
        async with anyio.create_task_group() as calls:
            for _ in range(2):
                calls.start_soon(counter.work, 1)
        assert log == ["on_start", "start", "end", "start", "end"]


async def test_exception_of_a_call() -> None:
    async with ActorSystem() as system:
        counter = await system.start(Counter, strategy=OneForOneStrategy())
        await counter.add(1)
        with pytest.raises(RefusedError):
            await counter.refuse()
        assert await counter.add(0) == 1
        with pytest.raises(ActorFailedError):
            await counter.fail()
        assert await counter.add(0) == 0


async def test_changed_argument() -> None:
    async with ActorSystem() as system:
        counter = await system.start(Counter)
        items = [1]
        await counter.clear(items)
        assert items == []


@pytest.mark.usefixtures("autojump_clock")
async def test_actor_without_a_handle() -> None:
    async with ActorSystem() as system:
        await system.start(Counter, name="counter")
        gc.collect()
        await anyio.sleep(60)
        assert system.actor_at("/counter") is not None


async def test_processes_of_actors() -> None:
    async with ActorSystem() as system:
        counter = await system.start(Counter)
        process, _ = await counter.process_and_thread()
        assert process == os.getpid()


async def test_function_as_an_argument() -> None:
    class Calculator(Actor):
        async def apply(self, function: Callable[[int], int]) -> int:
            return function(5)

    async with ClusteredActorSystem("counting") as node:
        with pytest.raises(UnsupportedTypeError, match="Callable"):
            node.spawn(Behaviors.singleton(Behaviors.of(Calculator)), "calculator")


@pytest.mark.usefixtures("autojump_clock")
async def test_limit_of_concurrent_calls() -> None:
    log: list[object] = []
    async with ActorSystem() as system:
        counter = await system.start(Counter, 0, log)
        for _ in range(3):
            system.tell(counter.work_concurrently, 1)
    assert log[1:4] == ["start", "start", "end"]


@pytest.mark.usefixtures("autojump_clock")
async def test_cancel_a_call() -> None:
    log: list[object] = []
    async with ActorSystem() as system:
        counter = await system.start(Counter, 0, log)
        with anyio.move_on_after(0.5):
            await counter.work_concurrently(1)
        await counter.work_concurrently(1)
        assert log[1:] == ["start", "start", "end"]


async def test_generator() -> None:
    async with ActorSystem() as system:
        counter = await system.start(Counter)
        async with system.stream(counter.count, 3) as numbers:
            assert [number async for number in numbers] == [0, 1, 2]
