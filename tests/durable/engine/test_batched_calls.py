"""Batched calls of the store."""

from collections.abc import Sequence

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorSystem
from casty_trio._base.refs.entity import ShardClaim
from casty_trio._durable.engine.remembered_entity_store import DurableEntityStore
from casty_trio._durable.engine.service import PersistenceService
from casty_trio._durable.engine.store_calls import BatchedCalls
from casty_trio.stores import MemoryStore
from tests.helpers.internals import runtime_of

pytestmark = pytest.mark.anyio


async def test_concurrent_calls_with_the_same_argument_all_return() -> None:
    async def double(numbers: list[int]) -> list[int]:
        return [2 * number for number in numbers]

    calls = BatchedCalls(double, lambda number: number)
    results: list[int] = []

    async def call() -> None:
        results.append(await calls.get(4))

    with anyio.fail_after(5):
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(call)
            nursery.start_soon(call)
    assert results == [8, 8]


async def test_next_caller_makes_the_call_if_the_first_one_is_cancelled(autojump_clock: MockClock) -> None:
    async def double(numbers: list[int]) -> list[int]:
        await anyio.sleep(2)
        return [2 * number for number in numbers]

    calls = BatchedCalls(double, lambda number: number)
    results: list[int] = []

    async def call(number: int, timeout: float) -> None:
        with anyio.move_on_after(timeout):
            results.append(await calls.get(number))

    async with anyio.create_task_group() as nursery:
        for number, timeout in enumerate((1, 0.9, 60, 60)):
            nursery.start_soon(call, number, timeout)
            await anyio.sleep(0.1)
    assert sorted(results) == [4, 6]


async def test_shards_that_start_together_do_not_read_the_remembered_entities_one_by_one(
    autojump_clock: MockClock,
) -> None:
    calls: list[Sequence[int]] = []

    class RecordingStore(MemoryStore):
        async def running(self, kind: str, shards: Sequence[int], num_shards: int) -> list[list[str]]:
            calls.append(shards)
            await anyio.sleep(1)  # there are many entities
            return await super().running(kind, shards, num_shards)

    async with ActorSystem("shop", store=RecordingStore()) as system:
        actors = runtime_of(system).persistence
        assert isinstance(actors, PersistenceService)
        entities = DurableEntityStore(actors._runtime.log, actors.calls, "cart", 20)
        async with anyio.create_task_group() as nursery:
            for shard in range(20):
                nursery.start_soon(entities.claim, ShardClaim(shard, 1, (1, 1)))
    assert len(calls) <= 2
