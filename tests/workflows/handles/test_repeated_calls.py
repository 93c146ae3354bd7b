"""Calls that a method or a job repeats, and the errors and results that they get."""

from contextlib import suppress
from enum import Enum
from typing import Any

import anyio
import pydantic
import pytest

from casty_trio import (
    ApplicationError,
    ClusterClient,
    ClusteredActorSystem,
    Entity,
    RetryAfter,
    Workflow,
    current_workflow,
    job,
)
from casty_trio.errors import ActorFailedError, CastyError, WorkflowPausedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import ActorFailures, Simulation, TestSystem, UnexpectedFailureError, simulate

pytestmark = pytest.mark.anyio


class Status(Enum):
    EMPTY = "empty"


class SoldOutError(ApplicationError):
    args: tuple[Status, int]


class Limited(pydantic.BaseModel):
    count: int = pydantic.Field(default=0, le=10)


class Seats(Entity[int]):
    async def take(self) -> int:
        self.state += 1
        return self.state

    async def refuse(self) -> None:
        raise SoldOutError(Status.EMPTY, 17)

    async def old_value(self) -> Limited:
        return Limited.model_construct(count=12)


async def test_call_that_a_method_repeats_is_a_new_call(entity_system: TestSystem, actor_failures: ActorFailures) -> None:
    """E2: an equal call for the next guest must not get the seat of the failed one."""
    printed: list[int] = []

    class Printer(Entity[None]):
        async def print_ticket(self) -> None:
            printed.append(await self.ctx.entity(Seats, "tonight").take())
            if len(printed) == 1:
                raise ConnectionError

    class Party(Entity[None]):
        async def book(self) -> None:
            for _ in range(3):
                with suppress(ActorFailedError):
                    await self.ctx.entity(Printer, "1").print_ticket()

    actor_failures.allow(ConnectionError)
    for each in (Seats, Printer, Party):
        entity_system.serve(each)
    await entity_system.entity(Party, "1").book()
    assert printed == [1, 2, 3]


@pytest.mark.parametrize(("waits", "warnings"), [(1, 0), (4, 1)])
async def test_attempt_that_waits_after_a_stored_refusal_gets_one_warning(
    entity_system: TestSystem, caplog: pytest.LogCaptureFixture, waits: int, warnings: int
) -> None:
    """E3: the first refusal causes none, and neither does one after which the attempt succeeds."""
    left = [RetryAfter(1)] * waits

    @job
    async def book() -> None:
        with suppress(SoldOutError):
            await current_workflow().entity(Seats, "tonight", idempotency_key="order-17").refuse()
        if left:
            raise left.pop()

    entity_system.serve(Seats)
    entity_system.serve(book)
    await entity_system.job(book).start()
    await entity_system.advance(10)
    assert not left
    assert caplog.text.count("each call with the key 'order-17' will") == warnings


async def test_failure_that_a_retry_has_repaired_does_not_fail_the_test(entity_system: TestSystem) -> None:
    outages = [ConnectionError()]

    @job(attempts=1)
    async def welcome() -> None:
        if outages:
            raise outages.pop()

    entity_system.serve(welcome)
    handle = await entity_system.job(welcome).start()
    await entity_system.settle()
    assert await handle.retry()
    await entity_system.settle()


async def test_result_of_a_method_is_not_validated_again(entity_system: TestSystem) -> None:
    """W15: it may be a state that was stored under an earlier rule."""
    entity_system.serve(Seats)
    assert (await entity_system.entity(Seats, "tonight").old_value()).count == 12


def test_new_client_waits_for_a_starting_node_and_gets_the_annotated_args() -> None:
    """K4."""

    async def scenario(sim: Simulation) -> None:
        async def call() -> None:
            with pytest.raises(SoldOutError) as raised:
                await client.entity(Seats, "tonight").refuse()
            assert raised.value.args == (Status.EMPTY, 17)

        async with (
            ClusteredActorSystem("shop", "a", 1, env=sim.env("a"), insecure=True, store=MemoryStore()) as a,
            ClusterClient([("a", 1)], "shop", env=sim.env("client")) as client,
            anyio.create_task_group() as group,
        ):
            group.start_soon(call)
            await anyio.sleep(2)
            a.serve(Seats)

    simulate(scenario, seed=1)


async def test_retry_of_a_method_is_refused_if_a_failed_call_may_have_got_the_reply_of_the_next(
    entity_system: TestSystem, actor_failures: ActorFailures
) -> None:
    """E2."""
    outages = [ConnectionError(), ConnectionError()]

    class FlakySeats(Seats):
        async def take(self) -> int:
            if len(outages) == 2:
                raise outages.pop()
            return await super().take()

    class Party(Entity[None]):
        async def book(self) -> None:
            for _guest in ("ann", "bob"):
                with suppress(ActorFailedError):
                    await self.ctx.entity(FlakySeats, "tonight").take()
            if outages:
                raise outages.pop()

    actor_failures.allow(ConnectionError, CastyError)
    entity_system.serve(FlakySeats)
    entity_system.serve(Party)
    party = entity_system.entity(Party, "1", idempotency_key="once")
    with pytest.raises(ActorFailedError):
        await party.book()
    with pytest.raises(ActorFailedError, match="of which one has failed"):
        await party.book()


async def test_reused_call_id_pauses_a_job_that_swallows_the_error(
    entity_system: TestSystem, actor_failures: ActorFailures
) -> None:
    """F1: as ``asyncio.gather(..., return_exceptions=True)`` does."""

    @job
    async def book() -> None:
        ctx = current_workflow()
        for _ in range(2):
            with suppress(BaseException):
                await ctx.entity(Seats, "tonight", idempotency_key=ctx.call_id).take()

    actor_failures.allow(WorkflowPausedError)
    entity_system.serve(Seats)
    entity_system.serve(book)
    with pytest.raises(WorkflowPausedError, match="twice with the same key"):
        await (await entity_system.job(book).start()).result()


async def test_job_and_child_take_an_old_value_that_run_passes_on(entity_system: TestSystem) -> None:
    """W15."""

    @job
    async def count(value: Limited) -> int:
        return value.count

    class Child(Workflow[Limited, int]):
        async def run(self, value: Limited) -> int:
            return value.count

    class Flow(Workflow[None, int]):
        async def run(self, _: None) -> int:
            value = await self.ctx.entity(Seats, "tonight").old_value()
            return await self.ctx.child(Child, value) + await (await self.ctx.job(count).start(value)).result()

    served: list[Any] = [Seats, count, Child, Flow]
    for each in served:
        entity_system.serve(each)
    await entity_system.workflow(Flow, "a").start()
    assert await entity_system.workflow(Flow, "a").result() == 24


async def test_failure_counts_if_another_start_reuses_its_id() -> None:
    @job(attempts=1)
    async def sync(page: int) -> float:
        return 1 / page

    with pytest.raises(UnexpectedFailureError), ActorFailures():  # noqa: PT012 - the end of the block raises
        async with TestSystem() as system:
            system.serve(sync)
            for page in (0, 1):
                await system.job(sync, id="catalog", reuse_id=True).start(page)
                await system.advance(60)
