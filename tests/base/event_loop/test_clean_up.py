"""L19: on asyncio, cancelled code of the program may await its clean-up for three seconds."""

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import anyio
import asyncpg
import psycopg
import pytest
from sqlalchemy import NullPool, text
from sqlalchemy.ext.asyncio import create_async_engine

from casty_trio import ActorSystem, Behavior, Behaviors, Directive, OneForOneStrategy, Workflow, step
from casty_trio.errors import StepFailedError
from casty_trio.leases import Lease
from casty_trio.settings import ActorSettings, SingletonSettings
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.actors.helpers import Ctx
from tests.durable.engine.tills import Sold, sell, till
from tests.helpers.event_loops import only_on_asyncio, only_on_trio
from tests.stores.postgres import new_database

pytestmark = pytest.mark.anyio
virtual_time = pytest.mark.usefixtures("autojump_clock")

Work = Callable[[], Awaitable[object]]


class Job:
    """Waits until it is cancelled, and then awaits a clean-up in two steps."""

    def __init__(self, clean_up_seconds: float = 0.5) -> None:
        self.started = anyio.Event()
        self.is_clean = False
        self.cleaned_for = -1.0
        self._seconds = clean_up_seconds

    async def run(self) -> None:
        try:
            self.started.set()
            await anyio.sleep_forever()
        finally:
            started_at = anyio.current_time()
            try:
                await anyio.sleep(self._seconds / 2)
                await anyio.sleep(self._seconds / 2)
                self.is_clean = True
            finally:
                self.cleaned_for = anyio.current_time() - started_at


def in_handler(work: Work) -> Behavior[Any]:
    async def receive(ctx: Ctx, message: object) -> None:
        await work()

    return Behaviors.receive(receive)


def in_setup(work: Work) -> Behavior[Any]:
    async def setup(ctx: Ctx) -> Behavior[Any]:
        await work()
        return Behaviors.ignore()

    return Behaviors.setup(setup)


def in_task_behavior(work: Work) -> Behavior[Any]:
    async def run(ctx: Ctx, mailbox: object) -> None:
        await work()

    return Behaviors.task(run)


def in_background(work: Work) -> Behavior[Any]:
    return Behaviors.receive(lambda ctx, message: ctx.start_soon(work))


def in_pipe(work: Work) -> Behavior[Any]:
    return Behaviors.receive(lambda ctx, message: ctx.pipe_to_self(work()))


def in_child(work: Work) -> Behavior[Any]:
    return Behaviors.receive(lambda ctx, message: ctx.spawn(in_handler(work)).tell(message))


Place = Callable[[Work], Behavior[Any]]
everywhere = pytest.mark.parametrize("place", [in_handler, in_setup, in_task_behavior, in_background, in_pipe, in_child])


@asynccontextmanager
async def running(behavior: Behavior[Any], job: Job) -> AsyncGenerator[ActorSystem]:
    async with ActorSystem() as system:
        system.spawn(behavior).tell(None)
        await job.started.wait()
        yield system


@only_on_asyncio
@virtual_time
@everywhere
async def test_code_cleans_up_after_its_grace_period(place: Place) -> None:
    """L19."""
    job = Job()
    async with running(place(job.run), job):
        pass
    assert job.is_clean


@only_on_trio
@virtual_time
@everywhere
async def test_each_await_of_cancelled_code_is_cancelled_on_trio(place: Place) -> None:
    job = Job()
    async with running(place(job.run), job):
        pass
    assert (job.is_clean, job.cleaned_for) == (False, 0)


@only_on_asyncio
@virtual_time
@everywhere
async def test_clean_up_ends_after_three_seconds(place: Place) -> None:
    """L19."""
    job = Job(math.inf)
    async with running(place(job.run), job):
        pass
    assert job.cleaned_for == pytest.approx(3)
    assert not job.is_clean


@only_on_asyncio
@virtual_time
@everywhere
@pytest.mark.parametrize(("seconds", "cleaned_for"), [(0.5, 0.5), (math.inf, 3)])
async def test_code_cleans_up_when_a_scope_cancels_the_block(place: Place, seconds: float, cleaned_for: float) -> None:
    job = Job(seconds)
    with anyio.CancelScope() as scope:
        async with running(place(job.run), job):
            scope.cancel()
    assert job.cleaned_for == pytest.approx(cleaned_for)


@only_on_asyncio
@virtual_time
@everywhere
async def test_code_cleans_up_when_an_escalated_failure_ends_the_system(place: Place) -> None:
    async def escalate() -> None:
        failing: Behavior[int] = Behaviors.receive(lambda ctx, number: print(1 / number))
        async with running(place(job.run), job) as system:
            system.spawn(Behaviors.supervise(failing, OneForOneStrategy(decider=lambda _: Directive.escalate))).tell(0)
            await anyio.sleep_forever()

    job = Job()
    with pytest.raises(ZeroDivisionError):
        await escalate()
    assert job.is_clean


@only_on_asyncio
@virtual_time
@everywhere
async def test_tasks_of_gather_clean_up(place: Place) -> None:
    """The cancelled task continues only after them."""
    one, other = Job(), Job()

    async def work() -> None:
        await asyncio.gather(one.run(), other.run(), return_exceptions=True)

    async with running(place(work), one):
        pass
    assert one.is_clean
    assert other.is_clean


@only_on_asyncio
@virtual_time
@everywhere
async def test_shield_of_the_program_holds_and_the_clean_up_follows_it(place: Place) -> None:
    job, slept = Job(), list[float]()

    async def work() -> None:
        job.started.set()
        with anyio.CancelScope(shield=True):
            await anyio.sleep(20)
            slept.append(20)
        await job.run()

    async with running(place(work), job):
        pass
    assert (slept, job.is_clean) == ([20], True)


@only_on_asyncio
@virtual_time
async def test_tasks_of_a_task_group_of_asyncio_clean_up_when_a_scope_cancels_the_block() -> None:
    job = Job()

    async def work() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(job.run())

    with anyio.CancelScope() as scope:
        async with running(in_handler(work), job):
            scope.cancel()
    assert job.is_clean


@only_on_asyncio
@virtual_time
async def test_scope_of_the_program_still_cancels_each_await() -> None:
    job = Job()

    async def work() -> None:
        with anyio.move_on_after(1):
            await job.run()

    async with running(in_handler(work), job):
        await anyio.sleep(2)
    assert (job.is_clean, job.cleaned_for) == (False, 0)


@only_on_asyncio
@virtual_time
async def test_actor_that_has_swallowed_the_end_of_its_system_does_not_wait_for_messages() -> None:
    job = Job(0)

    async def work() -> None:
        with suppress(asyncio.CancelledError):
            await job.run()

    started_at = anyio.current_time()
    with anyio.CancelScope() as scope:
        async with running(in_handler(work), job):
            scope.cancel()
    assert anyio.current_time() == started_at


@only_on_asyncio
@virtual_time
async def test_result_of_a_pipe_that_has_swallowed_its_cancellation_is_dropped() -> None:
    job = Job()

    async def work() -> None:
        with suppress(asyncio.CancelledError):
            await job.run()

    async with running(in_pipe(work), job) as system:
        pass
    assert (job.is_clean, system.report().dead_letters) == (True, 0)


@only_on_asyncio
@virtual_time
async def test_entity_cleans_up_after_its_handler_timeout_and_continues() -> None:
    job, handled = Job(), anyio.Event()

    async def work() -> None:
        if job.started.is_set():
            await anyio.sleep(0.5)
            handled.set()
        else:
            await job.run()

    behavior = Behaviors.supervise(in_handler(work), OneForOneStrategy(decider=lambda _: Directive.resume))
    async with TestSystem(messages=[Sold]) as system:
        system.spawn(Behaviors.sharded(lambda _: behavior, handler_timeout=1), "jobs")
        system.entity_ref("jobs", "a").tell("first")
        await anyio.sleep(10)  # the deadline of the clean-up must not hit the next handler
        system.entity_ref("jobs", "a").tell("second")
        await handled.wait()
    assert job.is_clean


@only_on_asyncio
@virtual_time
async def test_projection_cleans_up_when_it_stops() -> None:
    job = Job()
    async with ActorSystem(store=MemoryStore()) as system:
        system.spawn(Behaviors.projection(lambda event: job.run(), Sold), "sales")
        sell(system.spawn(till("a")), 1, 1)
        await job.started.wait()
    assert job.is_clean


@only_on_asyncio
@virtual_time
async def test_step_cleans_up_after_its_timeout() -> None:
    job = Job()

    class Report(Workflow[int, None]):
        async def run(self, argument: int) -> None:
            await self.build()

        @step(attempts=1, timeout=1, on_failure="raise")
        async def build(self) -> None:
            await job.run()

    async with TestSystem() as system:
        system.serve(Report)
        await system.workflow(Report, "a").start(0)
        with pytest.raises(StepFailedError, match="took more than 1 s"):
            await system.workflow(Report, "a").result()
    assert job.is_clean


class LosableLease(Lease):
    is_free = True

    async def acquire(self, holder: str) -> bool:
        return self.is_free

    async def release(self, holder: str) -> None:
        pass


@only_on_asyncio
@virtual_time
@pytest.mark.parametrize(("place", "cleaned_for"), [(in_handler, 0), (in_background, 1), (in_child, 0)])
async def test_singleton_that_has_lost_its_lease_ends_its_clean_up_within_a_second(place: Place, cleaned_for: float) -> None:
    """S8: the next node does not wait longer."""
    job, lease = Job(math.inf), LosableLease()
    settings = SingletonSettings(lease_interval=1, lease_timeout=0.5, lease_lost_after=4)
    async with TestSystem(messages=[Sold], settings=settings) as system:
        system.spawn(Behaviors.singleton(place(job.run), lease=lease), "boss").tell("work")
        await job.started.wait()
        lease.is_free = False
        await anyio.sleep(10)
        assert job.cleaned_for == pytest.approx(cleaned_for)


# --- Real drivers -----------------------------------------------------------------------------------------------------

UPDATE, SLEEP = "UPDATE stock SET count = 0", "SELECT pg_sleep(100)"


async def with_psycopg(url: str) -> None:
    async with await psycopg.AsyncConnection.connect(url) as connection:
        await connection.execute(UPDATE)
        await connection.execute(SLEEP)


async def with_asyncpg(url: str) -> None:
    async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as connection, connection.transaction():
        await connection.execute(UPDATE)
        await connection.execute(SLEEP)


async def with_sqlalchemy(url: str) -> None:
    engine = create_async_engine("postgresql+asyncpg://", async_creator=partial(asyncpg.connect, url), poolclass=NullPool)
    async with engine.begin() as connection:
        await connection.execute(text(UPDATE))
        await connection.execute(text(SLEEP))


@only_on_asyncio
@pytest.mark.parametrize("place", [in_handler, in_background])
@pytest.mark.parametrize("update", [with_psycopg, with_asyncpg, with_sqlalchemy])
async def test_driver_cancels_its_query_and_frees_its_rows(place: Place, update: Callable[[str], Awaitable[None]]) -> None:
    """L19."""
    url = new_database()
    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as database:
        await database.execute("CREATE TABLE stock AS SELECT 5 AS count")
        async with ActorSystem(settings=ActorSettings(grace=0)) as system:
            system.spawn(place(partial(update, url))).tell(None)
            sleeping = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = current_database()"
            while not (await database.execute(sleeping)).rowcount:
                pass
        await database.execute("SET lock_timeout = '10s'")
        assert await (await database.execute("SELECT count FROM stock FOR UPDATE")).fetchall() == [(5,)]
