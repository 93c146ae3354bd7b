"""The log warns if a job keeps a place, a thread or a slot while it waits for work that stays queued."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import anyio
import pytest

from casty_trio import Actor, Behaviors, ClusteredActorSystem, Queue, current_workflow, job
from casty_trio.settings import WorkflowSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate

MEDIA = Queue(limit=2, name="media")
SLOW = Queue(limit=1, name="slow")


@job(queue=MEDIA, other_queues=[SLOW])
async def thumbnail(seconds: float) -> None:
    await anyio.sleep(seconds)


async def wait_for_thumbnail(queue: str, seconds: float, delay: float) -> None:
    child = await current_workflow().job(thumbnail, queue=queue, delay=delay).start(seconds)
    await child.result()


@job(queue=MEDIA)
async def album_with_place(queue: str, seconds: float = 0, delay: float = 0) -> None:
    await wait_for_thumbnail(queue, seconds, delay)


@job(limit_per_node=2)
async def album_with_slot(queue: str, seconds: float) -> None:
    await wait_for_thumbnail(queue, seconds, 0)


@job
async def album_without_limits(queue: str, seconds: float) -> None:
    await wait_for_thumbnail(queue, seconds, 0)


@job
def plain_thumbnail() -> None:
    pass


@job
def plain_album() -> None:
    child = anyio.from_thread.run(current_workflow().job(plain_thumbnail).start)
    anyio.from_thread.run(child.result)


@asynccontextmanager
async def gallery(sim: Simulation, *jobs: Any) -> AsyncIterator[ClusteredActorSystem]:
    async with ClusteredActorSystem("gallery", "n1", env=sim.env("n1"), store=MemoryStore(), insecure=True) as node:
        for each in jobs:
            node.serve(each)
        yield node


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [line for line in caplog.messages if "has been queued for" in line]


def test_parents_that_have_all_places_are_logged_once_after_thirty_seconds(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with gallery(sim, thumbnail, album_with_place) as node:
            await node.job(album_with_place).start_many(album_with_place.arguments("media") for _ in range(2))
            await anyio.sleep(29)
            assert warnings_in(caplog) == []
            await anyio.sleep(100)

    simulate(scenario, seed=1)
    [warning] = warnings_in(caplog)
    assert "album_with_place waits for the result of thumbnail/" in warning
    assert "may be only a backlog" in warning
    assert "ctx.child" in warning


@pytest.mark.parametrize(("album", "is_logged"), [(album_with_slot, True), (album_without_limits, False)])
def test_wait_behind_a_backlog_is_logged_only_if_the_parent_keeps_something(
    album: Any, is_logged: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(sim: Simulation) -> None:
        async with gallery(sim, thumbnail, album) as node:
            starter: Any = node.job(album)
            handles = [await starter.start("slow", 40) for _ in range(2)]
            for handle in handles:
                await handle.result()

    simulate(scenario, seed=1)
    assert len(warnings_in(caplog)) == is_logged


@pytest.mark.parametrize(("seconds", "delay"), [(60, 0), (0, 60)], ids=["runs long", "is not due"])
def test_wait_for_a_job_that_nothing_blocks_is_not_logged(
    seconds: float, delay: float, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(sim: Simulation) -> None:
        async with gallery(sim, thumbnail, album_with_place) as node:
            await (await node.job(album_with_place).start("media", seconds, delay)).result()

    simulate(scenario, seed=1)
    assert warnings_in(caplog) == []


def test_wait_for_a_job_that_no_node_serves_gets_only_that_warning(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with gallery(sim, album_with_place) as node:
            await node.job(album_with_place).start("media")
            await anyio.sleep(40)

    simulate(scenario, seed=1)
    assert "no node serves thumbnail" in caplog.text
    assert warnings_in(caplog) == []


def test_job_that_has_ended_is_not_blamed_for_the_wait_of_its_actor(caplog: pytest.LogCaptureFixture) -> None:
    class Viewer(Actor):
        def __init__(self, node: Any) -> None:
            self._node = node

        async def on_start(self) -> None:
            await anyio.sleep(1)
            handles = [await self._node.job(thumbnail, queue="slow").start(40) for _ in range(2)]
            await handles[-1].result()

    @job(queue=MEDIA, name="open_viewer")
    async def open_viewer() -> None:
        current_workflow().system.spawn(Behaviors.of(Viewer, current_workflow().system))

    async def scenario(sim: Simulation) -> None:
        async with gallery(sim, thumbnail, open_viewer) as node:
            await (await node.job(open_viewer).start()).result()
            await anyio.sleep(90)
            assert [info.status async for _, info in node.find(thumbnail)] == ["completed"] * 2

    simulate(scenario, seed=1)
    assert warnings_in(caplog) == []


@pytest.mark.anyio
async def test_plain_parent_that_has_the_last_thread_is_logged(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Threads need real time, so the test shortens the waits."""
    for name in ("STALL_TIME", "UNSERVED_TIME", "POLL_INTERVAL"):
        monkeypatch.setattr(f"casty_trio._workflows.handles.stored_runs.{name}", 0.05)

    async with ClusteredActorSystem("gallery", store=MemoryStore(), settings=WorkflowSettings(max_threads=1)) as node:
        node.serve(plain_thumbnail)
        node.serve(plain_album)
        album = await node.job(plain_album).start()
        with anyio.fail_after(30):
            while not warnings_in(caplog):  # noqa: ASYNC110 - the log has no event
                await anyio.sleep(0.01)
        await node.find(plain_thumbnail).cancel()
        await album.cancel()
    assert "plain_album waits for the result of plain_thumbnail/" in caplog.text
