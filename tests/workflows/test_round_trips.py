"""The calls of the store that one workflow needs. Each is a round trip to the database."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import anyio
import pytest

from casty_trio import ClusteredActorSystem
from casty_trio._stores.workflow_commands import stored_command
from casty_trio.stores import MemoryStore
from tests.workflows.office import Approval, Job, Office, Plan, result_of, wait_for_approval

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
        store.trips.clear()
        await node.workflow(Job, "next").start("main")
        assert await node.workflow(Job, "next").result() == ["A", "B", "C"]
        assert store.trips == ["start", "take", "commit", "commit", "commit", "commit"]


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


async def test_result_is_not_that_of_a_replaced_run_whose_end_the_node_learns_late(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    """F2, J15"""
    exchange = office.node.store.runs.exchange
    has_ended = anyio.Event()

    async def reply_late(uid: int, commits: Any, *rest: Any) -> Any:
        result = await exchange(uid, commits, *rest)
        if any(each.outcome for each in commits) and not has_ended.is_set():
            has_ended.set()
            await anyio.sleep(0.5)
        return result

    monkeypatch.setattr(office.node.store.runs, "exchange", reply_late)
    office.plan.scripts |= {"old": lambda job: job.act("old"), "new": lambda job: job.act("new")}
    await office.job.start("old")
    await has_ended.wait()
    assert await office.job.start("new", reuse_id=True)
    assert await office.result() == "NEW"


async def test_result_is_not_that_of_a_run_that_a_start_in_the_outbox_replaces(office: Office) -> None:
    """J10: the old run ends on this node before the next poll of the outbox."""
    office.plan.scripts |= {"old": lambda job: job.act("old"), "new": lambda job: job.act("new")}
    office.plan.actions["old"] = lambda job: anyio.sleep(0.1)
    await anyio.sleep(0.1)
    await office.job.start("old")
    await anyio.sleep(0.05)
    handle: Any = office.job
    await office.node.store.post([stored_command(handle.as_tell("start", ("new",), {"reuse_id": True}))])
    result = await office.result()
    await anyio.sleep(2)
    assert await office.result() == result


async def test_result_of_an_ended_workflow_does_not_wait_for_a_worker_that_hangs(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    await office.run(lambda job: job.act("a"))
    monkeypatch.setattr(office.node.store.runs, "exchange", lambda *_: anyio.sleep(15))
    await anyio.sleep(2)
    with anyio.fail_after(0.3):
        assert await office.result() == "A"
    monkeypatch.undo()


@pytest.mark.parametrize(("head_start", "delay"), [(0.0, 0.3), (0.1, 0.01)])
async def test_result_applies_a_message_in_the_outbox_of_a_run_on_its_node(
    office: Office, head_start: float, delay: float
) -> None:
    """A run that waits already gets it immediately. Neither needs the next poll of the outbox."""
    office.plan.scripts["main"] = wait_for_approval
    await anyio.sleep(0.1)
    await office.job.start("main")
    await anyio.sleep(head_start)
    handle: Any = office.job
    await office.node.store.post([stored_command(handle.as_tell("send", (Approval(),), {}))])
    with anyio.fail_after(delay):
        assert await office.result() == "bob"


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
