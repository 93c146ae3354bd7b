"""The other tasks of a node get their turn, however many of its actors are ready to run (C5)."""

import time
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import anyio
import pytest

from casty_trio import Actor, ActorRef, Behavior, Behaviors, ClusteredActorSystem, resource
from casty_trio.settings import ActorSettings
from casty_trio.testing import wait_all_tasks_blocked
from tests.actors.helpers import Ctx, silent

pytestmark = pytest.mark.anyio

JOBS = 60
SECONDS = 0.01


class Jobs:
    """Calculations that block the event loop for a moment each."""

    def __init__(self, total: int = JOBS) -> None:
        self.done = 0
        self.total = total
        self.finished = anyio.Event()

    def work(self) -> None:
        time.sleep(SECONDS)
        self.done += 1
        if self.done == self.total:
            self.finished.set()

    async def work_at(self, deadline: float) -> None:
        await anyio.sleep_until(deadline)
        self.work()


async def plain_handlers(system: ClusteredActorSystem, jobs: Jobs) -> None:
    behavior: Behavior[str] = Behaviors.receive(lambda ctx, message: jobs.work())
    for _ in range(jobs.total):
        system.spawn(behavior).tell("go")


async def resumed_handlers(system: ClusteredActorSystem, jobs: Jobs) -> None:
    behavior: Behavior[float] = Behaviors.receive(lambda ctx, deadline: jobs.work_at(deadline))
    deadline = anyio.current_time() + 0.1
    for _ in range(jobs.total):
        system.spawn(behavior).tell(deadline)


async def handlers_after_a_timeout(system: ClusteredActorSystem, jobs: Jobs) -> None:
    async def receive(ctx: Ctx, deadline: float) -> None:
        with anyio.move_on_at(deadline):
            await anyio.sleep_forever()
        jobs.work()

    deadline = anyio.current_time() + 0.1
    for _ in range(jobs.total):
        system.spawn(Behaviors.receive(receive)).tell(deadline)


async def setups(system: ClusteredActorSystem, jobs: Jobs) -> None:
    def setup(ctx: Ctx) -> Behavior[Any]:
        jobs.work()
        return silent()

    for _ in range(jobs.total):
        system.spawn(Behaviors.setup(setup))


class Document(Actor):
    def __init__(self, jobs: Jobs, deadline: float) -> None:
        self._jobs = jobs
        self._deadline = deadline

    @resource
    async def _content(self) -> AsyncIterator[None]:
        await self._jobs.work_at(self._deadline)
        yield


async def resources(system: ClusteredActorSystem, jobs: Jobs) -> None:
    deadline = anyio.current_time() + 0.2
    for _ in range(jobs.total):
        system.spawn(Behaviors.of(Document, jobs, deadline))


async def background_tasks(system: ClusteredActorSystem, jobs: Jobs) -> None:
    def receive(ctx: Ctx, deadline: float | None) -> None:
        if deadline is None:  # a result of `pipe_to_self`
            return
        for _ in range(jobs.total // 2):
            ctx.start_soon(jobs.work_at, deadline)
            ctx.pipe_to_self(jobs.work_at(deadline))

    system.spawn(Behaviors.receive(receive)).tell(anyio.current_time() + 0.1)


async def one_long_batch(system: ClusteredActorSystem, jobs: Jobs) -> None:
    ref: ActorRef[bool] = system.spawn(Behaviors.receive(lambda ctx, is_job: jobs.work() if is_job else None))
    for is_job in [False] * (8 + 16 + 32) + [True] * jobs.total:  # the batches grow while messages are cheap
        ref.tell(is_job)


async def asks_of_idle_actors(system: ClusteredActorSystem, jobs: Jobs) -> None:
    def receive(ctx: Ctx, reply_to: ActorRef[None]) -> None:
        jobs.work()
        reply_to.tell(None)

    refs = [system.spawn(Behaviors.receive(receive)) for _ in range(jobs.total)]
    await anyio.sleep(0.05)
    async with anyio.create_task_group() as nursery:
        for ref in refs:
            nursery.start_soon(system.ask, ref, lambda reply_to: reply_to)


@pytest.mark.parametrize(
    "start",
    [
        plain_handlers,
        resumed_handlers,
        handlers_after_a_timeout,
        setups,
        resources,
        background_tasks,
        one_long_batch,
        asks_of_idle_actors,
    ],
)
async def test_other_tasks_run_between_the_jobs_of_actors(
    start: Callable[[ClusteredActorSystem, Jobs], Coroutine[Any, Any, None]],
) -> None:
    """C5: jobs are counted instead of seconds, because the machine may be slow."""
    jobs, max_in_a_row = Jobs(), 0
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "one") as system, anyio.create_task_group() as nursery:
        nursery.start_soon(start, system, jobs)
        with anyio.fail_after(30):
            while not jobs.finished.is_set():
                before = jobs.done
                await anyio.sleep(0.001)
                max_in_a_row = max(max_in_a_row, jobs.done - before)
    assert max_in_a_row <= JOBS // 3


async def test_resource_that_opens_overtakes_the_waiting_actors() -> None:
    """C5: otherwise, each ``await`` of the opening would wait for one job of each busy actor."""
    jobs, awaits = Jobs(total=-1), 3

    class Busy(Actor):
        async def on_start(self) -> None:
            self.ctx.start_soon(self._work)

        async def _work(self) -> None:
            while not jobs.finished.is_set():
                jobs.work()
                await anyio.lowlevel.checkpoint()

    class Room(Actor):
        @resource
        async def _row(self) -> AsyncIterator[None]:
            before = jobs.done
            for _ in range(awaits):
                await anyio.sleep(0.001)
            jobs_meanwhile.append(jobs.done - before)
            jobs.finished.set()
            yield

    jobs_meanwhile: list[int] = []
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "one") as system:
        for _ in range(JOBS):
            system.spawn(Behaviors.of(Busy))
        await system.start(Room)
    assert jobs_meanwhile[0] < awaits * JOBS / 2


async def test_handler_that_is_cancelled_while_it_waits_for_its_turn_keeps_what_it_has_received() -> None:
    jobs, received = Jobs(), list[int]()
    sender, receiver = anyio.create_memory_object_stream[int](0)
    scopes = [anyio.CancelScope() for _ in range(JOBS)]

    async def receive(ctx: Ctx, own: anyio.CancelScope) -> None:
        with own:
            received.append(await receiver.receive())
        jobs.work()
        if jobs.done == JOBS // 2:  # the other half waits for its turn
            for scope in scopes:
                scope.cancel()

    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "one") as system:
        for scope in scopes:
            system.spawn(Behaviors.receive(receive)).tell(scope)
        await wait_all_tasks_blocked()
        for number in range(JOBS):
            sender.send_nowait(number)
        with anyio.fail_after(30):
            await jobs.finished.wait()
    sender.close()
    receiver.close()
    assert sorted(received) == list(range(JOBS))


@pytest.mark.parametrize("cause", ["cancellation", "end of grace"])
async def test_actors_do_not_wait_for_a_turn_once_all_are_cancelled(cause: str) -> None:
    """C5."""
    jobs = Jobs(24)
    per_round: list[int] = []

    async def hang(ctx: Ctx, message: str) -> None:
        try:
            await anyio.sleep_forever()
        finally:
            jobs.work()

    async def observe() -> None:
        while (before := jobs.done) < jobs.total:
            await anyio.lowlevel.checkpoint()
            per_round.append(jobs.done - before)

    async with anyio.create_task_group() as group:
        with anyio.CancelScope() as scope:
            async with ClusteredActorSystem("shop", "127.0.0.1", 0, settings=ActorSettings(grace=0.02)) as system:
                for _ in range(jobs.total):
                    system.spawn(Behaviors.receive(hang)).tell("go")
                await wait_all_tasks_blocked()
                group.start_soon(observe)
                if cause == "cancellation":
                    scope.cancel()
                    await anyio.sleep_forever()
    assert max(per_round) > 8  # a turn has time for five
