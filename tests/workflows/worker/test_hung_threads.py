"""Threads cannot be interrupted, so a node works around them. The tests run in real time."""

import threading
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import anyio.to_thread
import pytest

from casty_trio import Backoff, ClusteredActorSystem, Every, Queue, Workflow, step
from casty_trio._workflows.steps import limits
from casty_trio._workflows.worker.exchange import stopping
from casty_trio.settings import WorkflowSettings
from casty_trio.testing import TestSystem
from casty_trio.workflows import WorkflowContext
from tests.workflows.worker.chores import eventually

pytestmark = pytest.mark.anyio

SHORT = 0.05


class Downloads:
    """A workflow class whose threads block until `may_end` is set. Its argument chooses the step."""

    def __init__(self, queue: Queue | None = None) -> None:
        self.may_end = threading.Event()
        self.started: list[str] = []
        self.cancelled: set[str] = set()
        started = self.started
        block = self.block

        class Download(Workflow[str, None], queue=queue):
            @step(timeout=SHORT, backoff=Backoff(0.01, 0.01))
            def hung(self) -> None:
                block(self.ctx)

            @step(timeout=SHORT, backoff=Backoff(0.01, 0.01))
            async def abandoned(self) -> None:
                await anyio.to_thread.run_sync(block, self.ctx, abandon_on_cancel=True)

            @step
            def slow(self) -> None:
                block(self.ctx)

            @step(attempts=1, timeout=SHORT, on_failure="raise")
            def quick(self) -> None:
                started.append(self.ctx.id)

            async def run(self, kind: str) -> None:
                await getattr(self, kind)()

        self.cls: type[Workflow[str, None]] = Download

    def block(self, ctx: WorkflowContext) -> None:
        self.started.append(ctx.id)
        while not self.may_end.wait(0.01):
            if ctx.is_cancelled:
                self.cancelled.add(ctx.id)

    @asynccontextmanager
    async def served_by(self, node: ClusteredActorSystem) -> AsyncGenerator[ClusteredActorSystem]:
        async with node:
            node.serve(self.cls)
            try:
                yield node
            finally:
                self.may_end.set()

    async def run(self, node: ClusteredActorSystem, name: str, kind: str) -> None:
        """Start a workflow, and wait for its thread."""
        await node.workflow(self.cls, name).start(kind)
        await eventually(lambda: name in self.started, 20)

    async def wait_for(self, node: ClusteredActorSystem, name: str, text: str) -> None:
        with anyio.fail_after(20):
            while text not in (await node.workflow(self.cls, name).info()).waits_for:  # noqa: ASYNC110 - there is no event
                await anyio.sleep(0.02)


@pytest.mark.parametrize("kind", ["hung", "abandoned"])
async def test_hung_thread_frees_its_place_and_delays_only_its_own_next_attempt(kind: str) -> None:
    """F9, F19, J4"""
    downloads = Downloads(Queue(limit=1))
    async with downloads.served_by(TestSystem(settings=WorkflowSettings(max_steps=1))) as node:
        await downloads.run(node, "a", kind)
        await downloads.run(node, "b", "quick")
        await downloads.wait_for(node, "a", f"the end of an earlier attempt of {kind}")
        assert downloads.started == ["a", "b"]
        downloads.may_end.set()
        await eventually(lambda: downloads.started.count("a") > 1)


async def test_limited_number_of_hung_threads_leave_the_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_HUNG_THREADS", 2)
    downloads = Downloads()
    async with downloads.served_by(TestSystem(settings=WorkflowSettings(max_threads=1))) as node:
        for name in "abc":
            await downloads.run(node, name, "hung")
        await eventually(lambda: "c" in downloads.cancelled)
        await node.workflow(downloads.cls, "d").start("quick")
        await downloads.wait_for(node, "d", "a thread")


async def test_wait_for_a_thread_is_no_attempt() -> None:
    """J5"""
    downloads = Downloads()
    async with downloads.served_by(TestSystem(settings=WorkflowSettings(max_threads=1))) as node:
        await downloads.run(node, "export", "slow")
        await node.workflow(downloads.cls, "mail").start("quick")
        await downloads.wait_for(node, "mail", "a thread")
        await anyio.sleep(3 * SHORT)  # longer than its timeout
        downloads.may_end.set()
        await eventually(lambda: "mail" in downloads.started)


@pytest.mark.parametrize("kind", ["hung", "abandoned"])
async def test_thread_sees_the_end_of_its_time_limit(kind: str) -> None:
    downloads = Downloads()
    async with downloads.served_by(TestSystem()) as node:
        await downloads.run(node, "a", kind)
        await eventually(lambda: downloads.cancelled)


@pytest.mark.parametrize("force", [False, True])
async def test_thread_sees_the_cancellation_of_its_workflow(force: bool) -> None:
    downloads = Downloads()
    async with downloads.served_by(TestSystem()) as node:
        await downloads.run(node, "other", "slow")
        await downloads.run(node, "a", "slow")
        await node.workflow(downloads.cls, "a").cancel(force=force)
        await eventually(lambda: downloads.cancelled)
        assert downloads.cancelled == {"a"}


async def test_hung_thread_is_no_overlap_for_its_schedule() -> None:
    """J4"""
    downloads = Downloads()

    class Sync(Workflow[None, None], schedule=Every(seconds=1)):
        @step(timeout=SHORT)
        def fetch(self) -> None:
            downloads.block(self.ctx)

        async def run(self, _: None) -> None:
            await self.fetch()

    async with downloads.served_by(TestSystem()) as node:
        node.serve(Sync)
        await eventually(lambda: len(downloads.started) >= 2)


async def test_drained_node_keeps_a_workflow_until_its_thread_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """F13"""
    downloads = Downloads()
    node = ClusteredActorSystem("app", store=str(tmp_path / "app.db"), settings=WorkflowSettings(stop_timeout=0))
    async with downloads.served_by(node):
        await downloads.run(node, "a", "slow")
        with monkeypatch.context() as patch:
            patch.setattr(stopping, "RELEASE_TIMEOUT", SHORT)
            with anyio.move_on_after(0):
                await node.leave()
            await eventually(lambda: "stays a member" in caplog.text and downloads.cancelled)
        with anyio.move_on_after(0.5):
            await node.leave()
        assert node.health == "leaving"
        downloads.may_end.set()
        await node.leave()
        assert (await node.workflow(downloads.cls, "a").status(), downloads.started) == ("completed", ["a"])
