"""A job waits in the store, whichever limit holds it up. So each control of a queue works with each bottleneck."""

import sys
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import pytest

from casty_trio import ClusteredActorSystem, Queue, Rate, RetryAfter, Workflow, job, step
from casty_trio.errors import StepFailedError
from casty_trio.settings import WorkflowSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from casty_trio.testing._worker_control import poll_store
from tests.cluster.membership.simulated_clusters import run
from tests.helpers.internals import services_of
from tests.helpers.long_cases import long_after
from tests.stores.postgres import new_database
from tests.workflows.jobs.bottlenecks import JOBS
from tests.workflows.worker.chores import crash_and_restart, eventually, workers


def settings_for(bottleneck: str) -> WorkflowSettings:
    limits: dict[str, Any] = {bottleneck: 1} if bottleneck.startswith("max_") else {}
    return WorkflowSettings(**limits)


class Jam:
    """A node whose only slot belongs to the job ``#``, until `clear`. The name of each job is one character."""

    node: ClusteredActorSystem

    def __init__(self, bottleneck: str, store: str, folder: Path) -> None:
        self.bottleneck = bottleneck
        self.job = JOBS[bottleneck]
        self._store = new_database() if store == "postgres" else MemoryStore()
        self._folder = folder
        self._starts = folder / "starts"
        self._go = folder / "go"
        self._starts.touch()

    @asynccontextmanager
    async def open(self) -> AsyncGenerator[None]:
        async with ClusteredActorSystem("app", store=self._store, settings=settings_for(self.bottleneck)) as self.node:
            rates = services_of(self.node).workflows.service.limits.rates
            rates.clock = lambda: 10.0 * len(self._starts.read_text()) * self._go.exists()  # a period for each start
            self.node.serve(self.job)
            if self.bottleneck == "rate":
                await (await self.start("-")).result()  # uses the permit
                await eventually(lambda: not rates.lines)
            await self.start("#")
            try:
                await eventually(lambda: rates.lines or "#" in self._starts.read_text())
                yield
            finally:
                self._go.touch()

    async def start(self, name: str, key: str = "k", **options: Any) -> Any:
        """Start a job, and give the node a chance to take it."""
        starter: Any = self.node.job(self.job, key=key, **options)
        handle = await starter.start(str(self._folder), name)
        await self.poll()
        return handle

    async def poll(self) -> None:
        worker = services_of(self.node).workflows.service.worker
        assert worker is not None
        await poll_store(worker)

    async def clear(self, count: int) -> str:
        """End the jam, and return the next ``count`` starts."""
        self._go.touch()
        for line in services_of(self.node).workflows.service.limits.rates.lines.values():
            line.wake()
        await eventually(lambda: len(self._starts.read_text().lstrip("-")) > count, within=30)
        return self._starts.read_text().lstrip("-#")[:count]


async def priority(jam: Jam) -> None:
    await jam.start("a")
    await jam.start("U", key="other", priority=1)
    assert await jam.clear(2) == "Ua"


async def order_of_a_key(jam: Jam) -> None:
    for number, name in enumerate("abc"):
        await jam.start(name, priority=number)
    assert await jam.clear(3) == "abc"


async def turns_of_keys(jam: Jam) -> None:
    for name in "aabb":
        await jam.start(name, key=name)
    assert await jam.clear(4) == "abab"


async def pause(jam: Jam) -> None:
    handle = await jam.start("a")
    await jam.node.queues.pause("work")
    await jam.clear(0)
    while (await jam.node.queues.info("work")).running:
        await jam.poll()
    await jam.poll()
    assert (await handle.info()).status == "queued"
    await jam.node.queues.resume("work")
    assert await jam.clear(1) == "a"


async def unique(jam: Jam) -> None:
    for name in "aaab":
        await jam.start(name, unique=name)
    assert await jam.clear(2) == "ab"


async def counts_and_reason(jam: Jam) -> None:
    await jam.start("a")
    handle = await jam.start("b")
    queue = await jam.node.queues.info("work")
    assert (queue.running, queue.queued) == (1, 2)
    slots = {"max_threads": "a thread", "max_processes": "a process", "limit_per_node": "limit_per_node", "rate": "rate api"}
    assert (await handle.info()).waits_for[-1] == slots.get(jam.bottleneck, "a place in the queue work")


async def cancel_all_queued(jam: Jam) -> None:
    for name in "ab":
        await jam.start(name)
    assert await jam.node.find(jam.job, status="queued").cancel() == 2
    await jam.start("c")
    assert await jam.clear(1) == "c"


TABLE = [
    (bottleneck, control)
    for bottleneck in JOBS
    for control in (priority, order_of_a_key, turns_of_keys, pause, unique, counts_and_reason, cancel_all_queued)
    if (bottleneck, control) != ("limit_per_key", turns_of_keys)  # other keys do not wait for this limit
]


@pytest.mark.parametrize(("store", "backend"), [("sqlite", "trio"), ("postgres", "asyncio")])
@pytest.mark.parametrize(("bottleneck", "control"), TABLE)
def test_control_reaches_the_waiting_jobs(bottleneck: str, control: Any, store: str, backend: str, tmp_path: Path) -> None:
    """J17"""
    jam = Jam(bottleneck, store, tmp_path)

    async def main() -> None:
        async with jam.open():
            await control(jam)

    anyio.run(main, backend=backend)


@pytest.mark.parametrize("bottleneck", ["limit", "limit_per_key", "limit_per_node", "rate", "max_steps"])
def test_kill_fails_no_waiting_job_with_one_attempt(bottleneck: str, tmp_path: Path) -> None:
    """J17"""
    work = JOBS[bottleneck]

    async def scenario(sim: Simulation) -> None:
        async with workers(sim, lambda node: node.serve(work), "n1", settings=settings_for(bottleneck)) as (nodes, client):
            starter: Any = client.job(work, key="k")
            blocker, *others = [await starter.start(str(tmp_path), name) for name in "#abc"]
            await eventually((tmp_path / "starts").exists)
            await crash_and_restart(nodes, "n1")
            await blocker.cancel()
            for handle in others:
                await handle.result()

    run(scenario)
    assert sorted((tmp_path / "starts").read_text()) == [*"#abc"]


@pytest.mark.parametrize(("store", "backend"), long_after(1, [("postgres", "asyncio"), ("sqlite", "trio")]))
def test_killed_process_fails_no_job_that_waits_for_a_thread_or_a_process(store: str, backend: str, tmp_path: Path) -> None:
    """J17"""
    url = new_database() if store == "postgres" else str(tmp_path / "store.db")
    jobs = {tmp_path / name: JOBS[name] for name in ("max_threads", "max_processes")}
    command = [sys.executable, "-c", "from tests.workflows.jobs.bottlenecks import main; main()", url, backend]

    async def main() -> None:
        ids: dict[tuple[Path, str], str] = {}
        node: Any
        async with ClusteredActorSystem("app", store=url) as node:
            for folder, work in jobs.items():
                folder.mkdir()
                for name in "#ab":
                    ids[folder, name] = (await node.job(work, key="k").start(str(folder), name)).id
        async with await anyio.open_process(command, cwd=Path(__file__).parents[3], stderr=None) as process:
            try:
                await eventually(
                    lambda: all((each / "starts").exists() and (each / "starts").read_text() for each in jobs), 60
                )
            finally:
                process.kill()
        async with ClusteredActorSystem("app", store=url) as node:
            assert (await node.queues.info("work")).queued >= 4
            for folder, work in jobs.items():
                (folder / "go").touch()
                node.serve(work)
            with anyio.fail_after(60):
                for folder, work in jobs.items():
                    with pytest.raises(StepFailedError, match="interrupted"):
                        await node.workflow(work, ids[folder, "#"]).result()
                    for name in "ab":
                        await node.workflow(work, ids[folder, name]).result()

    anyio.run(main, backend=backend)
    assert [sorted((each / "starts").read_text()) for each in jobs] == [[*"#ab"]] * 2


@pytest.mark.parametrize(("count", "names"), [(1, "a"), (1, "ab"), (10, "a")])
@pytest.mark.parametrize(("job_priority", "expected"), [(0, 0), (1, 10), (2, 20)])
def test_shared_rate_goes_by_priority_and_then_in_turns(job_priority: int, expected: int, count: int, names: str) -> None:
    """J5, J17. The first node serves the workflows, and the last one the jobs."""
    rate = Rate(count, per=1, name="api")
    starts: list[str] = []

    class Import(Workflow[int, None], queue=Queue()):
        @step(rate=rate)
        async def fetch(self) -> None:
            starts.append("step")

        async def run(self, pages: int) -> None:
            for _ in range(pages):
                await self.fetch()

    @job(rate=rate, queue=Queue())
    async def send() -> None:
        starts.append("job")

    async def scenario(sim: Simulation) -> None:
        async with workers(sim, lambda _: None, *names) as (nodes, client):
            for number in range(10):
                await client.workflow(Import, str(number)).start(9, priority=1)
            await client.job(send, priority=job_priority).start_many([send.arguments()] * 30)
            nodes.systems[names[0]].serve(Import)
            nodes.systems[names[-1]].serve(send)
            await eventually(lambda: len(starts) >= 25, 35 / count + 2)

    run(scenario)
    assert abs(starts[5:25].count("job") - expected) <= 1


@pytest.mark.parametrize("queue", [None, Queue()], ids=["no queue", "queue"])
@pytest.mark.parametrize("bottleneck", ["limit_per_node", "rate", "max_steps"])
def test_retries_that_are_always_due_leave_new_jobs_half_of_the_starts(bottleneck: str, queue: Queue | None) -> None:
    """J4, J17"""
    starts: list[str] = []
    options: dict[str, Any] = {"limit_per_node": {"limit_per_node": 1}, "rate": {"rate": Rate(1, per=1)}}

    @job(queue=queue, **options.get(bottleneck, {}))
    async def send(name: str) -> None:
        starts.append(name)
        await anyio.sleep(0.1)
        if name == "bad":
            raise RetryAfter(0.01)

    async def scenario(sim: Simulation) -> None:
        async with workers(sim, lambda node: node.serve(send), "n1", settings=settings_for(bottleneck)) as (_, client):
            await client.job(send).start_many(map(send.arguments, ["bad"] * 5 + ["new"] * 30))
            await eventually(lambda: len(starts) >= 40)

    run(scenario)
    assert 9 <= Counter(starts[20:40])["new"] <= 11


def test_burst_within_a_rate_starts_immediately_and_the_rest_stays_queued() -> None:
    """J17"""
    times: list[float] = []

    @job(queue=Queue(), rate=Rate(200, per=3_600))
    async def send() -> None:
        times.append(anyio.current_time())

    async def scenario(sim: Simulation) -> None:
        async with workers(sim, lambda node: node.serve(send), "n1", "n2") as (_, client):
            await client.job(send).start_many([send.arguments()] * 300)
            await anyio.sleep(10)
            assert (await client.queues.info(send)).queued >= 98  # one job on each node asks for permits

    run(scenario)
    assert len(times) == 200
    assert times[-1] - times[0] < 0.5


def test_jobs_of_an_exhausted_rate_leave_their_queue_to_other_types() -> None:
    """J17"""
    queue = Queue(limit=3, name="notify")

    @job(queue=queue, rate=Rate(30, per=10))
    async def sms() -> None: ...

    async def scenario(sim: Simulation) -> None:
        async with workers(sim, lambda node: node.serve(sms), "n1") as (_, client):
            await client.job(sms).start_many([sms.arguments()] * 40)
            await anyio.sleep(5)
            info = await client.queues.info("notify")
            assert (info.running, info.queued) == (1, 9)

    run(scenario)


@pytest.mark.anyio
async def test_urgent_jobs_keep_their_thread_while_they_wait_for_permits() -> None:
    """J17"""
    starts: list[str] = []

    @job
    def export() -> None:
        starts.append("export")

    @job(queue=Queue(), rate=Rate(1, per=0.1))
    def mail() -> None:
        starts.append("mail")

    async with ClusteredActorSystem("app", store=MemoryStore(), settings=settings_for("max_threads")) as node:
        await node.job(export).start()
        await node.job(mail, priority=1).start_many([mail.arguments()] * 15)  # they outlast a poll
        node.serve(mail)
        node.serve(export)
        await eventually(lambda: "export" in starts)
    assert starts.index("export") == 15
