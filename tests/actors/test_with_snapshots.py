"""`with_snapshots`: a snapshot, and then each change."""

from dataclasses import dataclass

import anyio
import pytest

from casty_trio import Lagged
from casty_trio.cluster import with_snapshots

pytestmark = pytest.mark.anyio


@dataclass
class Snapshot:
    version: int


@dataclass
class Change:
    version: int


async def published(*items):
    for item in items:
        yield item


def loading(*results):
    remaining = list(results)

    async def load():
        result = remaining.pop(0)
        if isinstance(result, Exception):
            raise result
        return result

    return load


async def test_changes_that_the_snapshot_contains_are_skipped():
    updates = with_snapshots(published(Change(1), Change(2), Change(3), Change(4)), loading(Snapshot(2)))
    assert [each async for each in updates] == [Snapshot(2), Change(3), Change(4)]


async def test_snapshot_replaces_changes_that_arrive_out_of_order():
    updates = with_snapshots(published(Change(2), Change(1), Change(3)), loading(Snapshot(0), Snapshot(2)))
    assert [each async for each in updates] == [Snapshot(0), Snapshot(2), Change(3)]


async def test_lagged_brings_a_snapshot_although_no_change_follows():
    updates = with_snapshots(published(Lagged(None)), loading(Snapshot(0), Snapshot(1)))
    assert [each async for each in updates] == [Snapshot(0), Snapshot(1)]


async def test_failed_load_is_raised_and_repeated_by_the_next_read():
    updates = with_snapshots(published(Lagged(1), Change(2)), loading(Snapshot(0), TimeoutError(), Snapshot(1)))
    await anext(updates)
    with pytest.raises(TimeoutError):
        await anext(updates)
    assert [each async for each in updates] == [Snapshot(1), Change(2)]


async def test_cancelled_read_loses_no_change():
    send, receive = anyio.create_memory_object_stream(1)
    with send, receive:
        updates = with_snapshots(receive, loading(Snapshot(0)))
        await anext(updates)
        send.send_nowait(Change(1))
        with anyio.move_on_after(0) as scope:
            await anext(updates)
        assert scope.cancelled_caught
        assert await anext(updates) == Change(1)
