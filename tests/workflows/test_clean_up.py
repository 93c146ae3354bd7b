"""A clean-up in a saga is not cancelled, except by its own scopes."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Any

import anyio
import pytest

from casty_trio import WorkflowCancelled
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.office import DAY, DeclinedError, Job, Office, Script, decline, hang, take_a_while, wait_for_approval

pytestmark = [pytest.mark.anyio, long_on_asyncio]


def with_clean_up(clean_up: Script, work: Script = wait_for_approval) -> Script:
    async def script(job: Job) -> None:
        async with job.ctx.saga() as saga:
            saga.always(job.act, "end")
            saga.always(clean_up, job)
            await work(job)

    return script


async def undo_in_a_group(job: Job) -> None:
    async with anyio.create_task_group() as group:
        group.start_soon(job.act, "slow")
        group.start_soon(anyio.sleep, 1)


async def undo_through_a_stream(job: Job) -> None:
    async def send() -> None:
        await sender.send(await job.act("slow"))

    sender, receiver = anyio.create_memory_object_stream[object]()
    with sender, receiver:
        async with anyio.create_task_group() as group:
            group.start_soon(send)
            await receiver.receive()


CLEAN_UPS: dict[str, Script] = {
    "step": lambda job: job.act("slow"),
    "call": lambda job: job.ledger.add("line", 3),
    "sleep": lambda job: anyio.sleep(3),
    "child": lambda job: job.ctx.child(Job, "child"),
    "group": undo_in_a_group,
    "stream": undo_through_a_stream,
    "gather": lambda job: asyncio.gather(job.act("slow"), asyncio.sleep(1)),
}


@pytest.mark.parametrize("kind", CLEAN_UPS)
async def test_clean_up_ignores_the_scope_that_has_caused_it(office: Office, kind: str) -> None:
    """F6."""

    async def script(job: Job) -> bool:
        with anyio.move_on_after(1) as scope:
            await with_clean_up(CLEAN_UPS[kind])(job)
        return scope.cancelled_caught

    office.plan.scripts["child"] = CLEAN_UPS["step"]
    assert await office.run_twice(script, slow=take_a_while)
    assert office.plan.attempts[-1] == "end"


@pytest.mark.parametrize("kind", CLEAN_UPS)
async def test_cancellation_does_not_interrupt_the_clean_up_of_an_error(office: Office, kind: str) -> None:
    """F6."""
    office.plan.scripts["child"] = CLEAN_UPS["step"]
    await office.start(with_clean_up(CLEAN_UPS[kind], decline), slow=take_a_while)
    await office.job.cancel()
    with pytest.raises(DeclinedError):
        await office.result()
    assert office.plan.attempts[-1] == "end"


async def test_shielded_step_that_is_declined_after_the_cancellation_is_compensated(office: Office) -> None:
    """F6."""

    async def decline_late(job: Job) -> None:
        await anyio.sleep(2)
        await decline(job)

    await office.start(with_clean_up(lambda job: job.ledger.add("release"), lambda job: job.pay("card")), card=decline_late)
    await office.job.cancel()
    with pytest.raises(DeclinedError):
        await office.result()
    assert await office.ledger.read() == ["release"]


async def test_cancellation_that_a_clean_up_has_held_comes_after_it(office: Office) -> None:
    """F6."""

    async def script(job: Job) -> None:
        with suppress(DeclinedError):
            await with_clean_up(CLEAN_UPS["step"], decline)(job)
        await job.act("next")

    await office.start(script, slow=take_a_while)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["slow", "end"]


async def test_failure_of_a_sibling_lets_a_task_compensate(office: Office) -> None:
    """F6."""

    async def sibling(job: Job) -> None:
        await with_clean_up(CLEAN_UPS["step"])(job)

    async def script(job: Job) -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(sibling, job)
            await job.act("card")

    with pytest.raises(DeclinedError):
        await office.run(script, card=decline, slow=take_a_while)
    assert office.plan.attempts == ["card", "slow", "end"]


async def limit_with_anyio(job: Job) -> None:
    with anyio.move_on_after(2):
        await job.act("hang")


async def limit_with_asyncio(job: Job) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(2):
            await job.act("hang")


@pytest.mark.parametrize("clean_up", [limit_with_anyio, limit_with_asyncio])
async def test_timeout_inside_a_clean_up_works(office: Office, clean_up: Script) -> None:
    """F6."""
    await office.start(with_clean_up(clean_up), hang=hang)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["hang", "end"]


@pytest.mark.parametrize("inner", [anyio.fail_after, asyncio.timeout], ids=["anyio inside", "asyncio inside"])
@pytest.mark.parametrize("outer", [anyio.fail_after, asyncio.timeout], ids=["anyio outside", "asyncio outside"])
async def test_timeout_inside_a_clean_up_works_after_an_outer_one_has_expired(
    office: Office, outer: Any, inner: Any
) -> None:
    """F6: the inner one withdraws its own request, and not the one that the clean-up holds back."""

    async def run_with(timeout: Any, seconds: float, work: Callable[[], Awaitable[object]]) -> None:
        with suppress(TimeoutError):
            async with AsyncExitStack() as stack:
                limit = timeout(seconds)
                await stack.enter_async_context(limit) if timeout is asyncio.timeout else stack.enter_context(limit)
                await work()

    async def clean_up(job: Job) -> None:
        await anyio.sleep(2)
        await run_with(inner, 1, lambda: anyio.sleep(DAY))

    async def script(job: Job) -> None:
        with suppress(DeclinedError):
            await run_with(outer, 1, lambda: with_clean_up(clean_up, decline)(job))

    await office.start(script)
    await office.job.result()
    assert office.plan.attempts == ["end"]


@pytest.mark.parametrize("kind", ["step", "sleep", "child"])
async def test_second_cancellation_changes_nothing(office: Office, kind: str) -> None:
    """F6."""
    office.plan.scripts["child"] = CLEAN_UPS["step"]
    await office.start(with_clean_up(CLEAN_UPS[kind]), slow=take_a_while)
    await office.job.cancel()
    await anyio.sleep(2)
    await office.job.cancel()
    assert await office.job.status() == "running"
    await office.wait_until_cancelled()
    assert office.plan.attempts[-1] == "end"


async def test_forced_cancellation_ends_a_clean_up_that_waits_for_ever(office: Office) -> None:
    await office.start(with_clean_up(wait_for_approval, decline))
    await office.job.cancel(force=True)
    await office.wait_until_cancelled()
    assert office.plan.attempts == []


async def test_shielded_scope_puts_the_cancellation_off(office: Office) -> None:
    """F6."""

    async def script(job: Job) -> None:
        with anyio.CancelScope(shield=True):
            await job.act("slow")
            await job.act("end")
        await job.act("next")

    await office.start(script, slow=take_a_while)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["slow", "end"]


async def test_except_exception_does_not_swallow_the_cancellation(office: Office) -> None:
    """F6."""

    async def script(job: Job) -> None:
        for name in ("hang", "next"):
            with suppress(Exception):
                await job.act(name)

    await office.start(script, hang=hang)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["hang"]


async def test_cancellation_reaches_tasks_of_all_kinds(office: Office) -> None:
    """F6."""

    async def wait(job: Job, name: str) -> None:
        try:
            await anyio.sleep(DAY)
        except WorkflowCancelled:
            await job.act(name)
            raise

    async def script(job: Job) -> None:
        task = asyncio.create_task(wait(job, "alone"))
        async with anyio.create_task_group() as outer, asyncio.TaskGroup() as inner:
            outer.start_soon(wait, job, "anyio")
            inner.create_task(wait(job, "asyncio"))
        await task

    await office.start(script)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert sorted(office.plan.attempts) == ["alone", "anyio", "asyncio"]


@pytest.mark.parametrize("cancels", [1, 2])
async def test_timeout_that_has_expired_does_not_swallow_the_cancellation(office: Office, cancels: int) -> None:
    """F6: both arrive while the task waits for the clean-up of its child."""

    async def script(job: Job) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await job.ctx.child(Job, "child")
        await job.act("next")

    office.plan.scripts["child"] = with_clean_up(CLEAN_UPS["sleep"])
    await office.start(script)
    await anyio.sleep(2)
    for _ in range(cancels):
        await office.job.cancel()
    await office.wait_until_cancelled()
    assert "next" not in office.plan.attempts


async def test_error_of_a_task_group_does_not_swallow_the_cancellation(office: Office) -> None:
    """F6: the group raises the error in its place, so the cancellation comes at the next wait."""

    async def decline_late(job: Job) -> None:
        await anyio.sleep(3)
        await decline(job)

    async def script(job: Job) -> None:
        try:
            async with anyio.create_task_group() as group:
                group.start_soon(job.pay, "card")
        except* DeclinedError:
            await job.act("apologize")
        await job.act("next")

    await office.start(script, card=decline_late)
    await anyio.sleep(1)
    await office.job.cancel()
    await office.wait_until_cancelled()
    assert office.plan.attempts == ["card"]


async def test_wait_for_a_memory_stream_is_cancelled_without_a_warning(office: Office) -> None:
    """anyio waits in ``except WouldBlock``."""

    async def script(job: Job) -> None:
        sender, receiver = anyio.create_memory_object_stream[None]()
        with sender, receiver:
            async with anyio.create_task_group() as group:
                group.start_soon(wait_for_approval, job)
                await receiver.receive()

    await office.start(script)
    await office.job.cancel()
    await office.node.settle()
    assert await office.job.status() == "cancelled"
    assert (await office.job.info()).warnings == ()
