"""The calls of the store that one workflow needs. Each is a round trip to the database."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import anyio
import pytest

from casty_trio import ClusteredActorSystem
from casty_trio.stores import MemoryStore
from tests.workflows.office import Job, Office, Plan, result_of

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class RecordingStore(MemoryStore):
    """Records the calls that concern the workflow ``job``."""

    def __init__(self) -> None:
        super().__init__()
        self.trips: list[str] = []

        runs: Any = self.runs
        runs.exchange = partial(self._record_exchange, runs.exchange)
        runs.read = partial(self._record, "read", runs.read)
        runs.apply = partial(self._record, "start", runs.apply)
        runs.journal = partial(self._record, "journal", runs.journal)

    async def _record(self, name: str, method: Any, *arguments: object) -> object:
        self.trips.append(name)
        return await method(*arguments)

    async def _record_exchange(self, exchange: Any, *arguments: object) -> object:
        result = await exchange(*arguments)
        self.trips += ["commit"] * len(result.verdicts) + ["take"] * len(result.taken)
        return result


@asynccontextmanager
async def open_node(store: RecordingStore, seconds: float) -> AsyncGenerator[ClusteredActorSystem]:
    """A node whose jobs have three steps. The second one takes so many seconds."""

    async def three_steps(job: Job) -> list[object]:
        return [await job.act(name) for name in "abc"]

    async def wait(job: Job) -> str:
        await anyio.sleep(seconds)
        return "B"

    async with ClusteredActorSystem("office", store=store) as node:
        Plan({"main": three_steps}, {"b": wait}).serve_on(node)
        yield node


async def test_three_steps_and_their_result_need_one_take_and_four_commits() -> None:
    store = RecordingStore()
    async with open_node(store, 0.01) as node:
        await node.workflow(Job, "job").start("main")
        assert await node.workflow(Job, "job").result() == ["A", "B", "C"]
        assert [each for each in store.trips if each != "read"] == ["start", "take", "commit", "commit", "commit", "commit"]


async def test_result_of_a_slow_workflow_needs_one_read_a_second() -> None:
    store = RecordingStore()
    async with open_node(store, 10) as node:
        await node.workflow(Job, "job").start("main")
        assert await node.workflow(Job, "job").result() == ["A", "B", "C"]
        assert store.trips.count("read") <= 11


async def test_result_of_an_ended_workflow_takes_one_read() -> None:
    store = RecordingStore()
    async with open_node(store, 0.01) as node:
        await node.workflow(Job, "job").start("main")
        await node.workflow(Job, "job").result()
        store.trips.clear()
        assert await node.workflow(Job, "job").result() == ["A", "B", "C"]
        assert store.trips == ["read"]


async def test_locked_row_holds_up_only_its_own_workflow(office: Office, monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = office.node.store.runs.exchange

    async def wait_for_the_lock(uid: int, commits: Any, *rest: Any) -> Any:
        if any(each.number == 1 for each in commits):
            await anyio.sleep(2)
            raise TimeoutError
        return await exchange(uid, commits, *rest)

    monkeypatch.setattr(office.node.store.runs, "exchange", wait_for_the_lock)
    await office.start(lambda job: job.act("a"))
    await office.node.workflow(Job, "other").start("main")
    assert await result_of(office.node.workflow(Job, "other")) == "A"
    assert office.plan.attempts == ["a"]
    monkeypatch.undo()
    assert await office.result() == "A"
