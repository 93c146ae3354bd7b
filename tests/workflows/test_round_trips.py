"""The calls of the store that one workflow needs. Each is a round trip to the database."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager

import anyio
import pytest

from casty_trio import ClusteredActorSystem, MemoryStore
from casty_trio._stores.records import StateClaim, StateCommit, StoredMessage, StoredState
from tests.workflows.jobs import Job, Plan

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


class RecordingStore(MemoryStore):
    """Records the calls that concern the workflow ``job``."""

    def __init__(self) -> None:
        super().__init__()
        self.trips: list[str] = []

    async def claim(self, claims: Sequence[StateClaim]) -> list[StoredState | None]:
        self.trips += ["claim" for claim in claims if claim.entity_id == "job"]
        return await super().claim(claims)

    async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
        self.trips += ["commit" for commit in commits if commit.claim.entity_id == "job"]
        return await super().commit(commits)

    async def read_with_mail(self, kind: str, entity_id: str) -> tuple[StoredState | None, bool]:
        self.trips.append("read")
        return await super().read_with_mail(kind, entity_id)

    async def messages(self, keys: Sequence[tuple[str, str]], limit: int) -> list[StoredMessage]:
        self.trips += ["messages" for _, entity_id in keys if entity_id == "job"]
        return await super().messages(keys, limit)

    async def replies(self, ask_ids: Sequence[str]) -> list[bytes | None]:
        self.trips.append("replies")
        return await super().replies(ask_ids)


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


async def test_three_steps_and_their_result_take_a_claim_and_four_commits() -> None:
    store = RecordingStore()
    async with open_node(store, 0.01) as node:
        await node.workflow(Job, "job").start("main")
        assert await node.workflow(Job, "job").result() == ["A", "B", "C"]
        assert store.trips == ["claim", "commit", "commit", "commit", "commit"]


async def test_result_of_a_slow_workflow_in_memory_needs_no_read() -> None:
    store = RecordingStore()
    async with open_node(store, 10) as node:
        await node.workflow(Job, "job").start("main")
        assert await node.workflow(Job, "job").result() == ["A", "B", "C"]
        assert "read" not in store.trips


async def test_result_of_an_ended_workflow_takes_one_read() -> None:
    store = RecordingStore()
    async with open_node(store, 0.01) as node:
        await node.workflow(Job, "job").start("main")
        await node.workflow(Job, "job").result()
        store.trips.clear()
        assert await node.workflow(Job, "job").result() == ["A", "B", "C"]
        assert store.trips == ["read"]
