"""Context managers around attempts, and the values that starts carry to them."""

import sqlite3
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from secrets import token_urlsafe
from typing import Any, TypeAlias

import anyio
import pytest

from casty_trio import ClusteredActorSystem, SyncClient, Workflow, step
from casty_trio.errors import InvalidCallError, SettingsError, StepFailedError, UnknownWorkflowError
from casty_trio.sql import Outbox
from casty_trio.workflows import StepAttempt, add_middleware
from tests.helpers.event_loops import long_on_asyncio
from tests.workflows.office import DeclinedError, Job, Office, fail, hang

pytestmark = pytest.mark.anyio

Add: TypeAlias = Callable[..., object]

SECRET = token_urlsafe(32)

tenant = ContextVar("tenant", default="nobody")
local = threading.local()


@pytest.fixture
def add() -> Iterator[Add]:
    with ExitStack() as stack:
        yield lambda around, **keywords: stack.callback(add_middleware(around, **keywords))


@contextmanager
def as_tenant(attempt: StepAttempt) -> Iterator[None]:
    token = tenant.set(attempt.carried["tenant"])
    try:
        yield
    finally:
        tenant.reset(token)


async def read_tenant(_: Job) -> str:
    return tenant.get()


async def test_middleware_surrounds_each_attempt_in_the_order_of_adding(office: Office, add: Add) -> None:
    seen: list[tuple[str, StepAttempt]] = []

    def note(name: str, attempt: StepAttempt) -> nullcontext[None]:
        seen.append((name, attempt))
        return nullcontext()

    for name in ("outer", "inner"):
        add(partial(note, name))
    with pytest.raises(StepFailedError):
        await office.run(lambda job: job.risk("a"), a=fail)
    attempts = [StepAttempt("Job", "job", "risk", number, office.plan.call_ids[0], {}) for number in (1, 2, 3)]
    assert seen == [(name, attempt) for attempt in attempts for name in ("outer", "inner")]


@long_on_asyncio
@pytest.mark.parametrize("way", ["step", "lambda", "child", "independent", "from a step"])
async def test_values_are_carried_from_the_start(office: Office, add: Add, way: str) -> None:
    async def independent(job: Job) -> Any:
        await job.ctx.workflow(Job, "other").start("step")
        return await job.ctx.workflow(Job, "other").result()

    office.plan.scripts |= {
        "step": lambda job: job.act("read"),
        "lambda": lambda job: job.ctx.step("read", lambda: read_tenant(job), replay_key=""),
        "child": lambda job: job.ctx.child(Job, "step"),
        "independent": independent,
        "from a step": lambda job: job.act("start"),
    }
    add(as_tenant, carry=lambda: {"tenant": tenant.get()})
    tenant.set("acme")
    assert await office.run(office.plan.scripts[way], read=read_tenant, start=independent) == "acme"


@long_on_asyncio
@pytest.mark.parametrize("error", [KeyError, SystemExit])
@pytest.mark.parametrize("where", ["entry", "exit"])
async def test_error_of_middleware_fails_one_attempt(
    office: Office, add: Add, where: str, error: type[BaseException]
) -> None:
    @contextmanager
    def broken(attempt: StepAttempt) -> Iterator[None]:
        if (where, attempt.number) == ("entry", 1):
            raise error
        yield
        if attempt.number == 1:
            raise error

    add(broken)
    assert await office.run(lambda job: job.act("a")) == "A"
    assert (await office.job.info()).attempts == 2


async def test_middleware_cannot_suppress_a_failure(office: Office, add: Add) -> None:
    add(lambda _: suppress(BaseException))
    with pytest.raises(StepFailedError, match="no route"):
        await office.run(lambda job: job.risk("a"), a=fail)


async def test_middleware_cannot_suppress_a_cancellation(office: Office, add: Add) -> None:
    add(lambda _: suppress(BaseException))
    await office.start(lambda job: job.act("a"), a=hang)
    await office.job.cancel()
    await office.wait_until_cancelled()


@long_on_asyncio
async def test_middleware_can_replace_the_error_of_a_time_limit(office: Office, add: Add) -> None:
    @contextmanager
    def give_up(_: StepAttempt) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            raise DeclinedError(1) from None

    add(give_up)
    with pytest.raises(DeclinedError):
        await office.run(lambda job: job.act("a"), a=hang)


@long_on_asyncio
@pytest.mark.parametrize("values", [None, {"tenant": 7}, {"tenant": "x" * 9_000}], ids=["none", "number", "large"])
async def test_nothing_starts_with_values_that_cannot_be_carried(office: Office, add: Add, values: object) -> None:
    add(as_tenant, carry=lambda: values)
    with pytest.raises(InvalidCallError, match="middleware"):
        await office.job.start("main")
    with pytest.raises(UnknownWorkflowError):
        await office.job.info()


def test_middleware_that_is_async_or_a_bare_generator_is_refused(add: Add) -> None:
    def bare(_: StepAttempt) -> Iterator[None]:
        yield

    @asynccontextmanager
    async def awaiting(_: StepAttempt) -> AsyncIterator[None]:
        yield

    for around in (bare, awaiting):
        with pytest.raises(SettingsError, match="a plain def with @contextmanager"):
            add(around)


class Blocking(Workflow[None, str]):
    @step(attempts=1)
    def read(self) -> str:
        return str(local.user)

    async def run(self, _: None) -> str:
        return await self.read()


async def test_values_get_from_the_thread_of_the_caller_to_that_of_the_step(tmp_path: Path, add: Add) -> None:
    store = tmp_path / "shop.db"

    @contextmanager
    def as_user(attempt: StepAttempt) -> Iterator[None]:
        local.user = attempt.carried["user"]
        yield
        del local.user

    def start_and_wait(port: int) -> list[str]:
        with (
            SyncClient(system_name="shop", secret=SECRET, contact_points=[("127.0.0.1", port)]) as client,
            closing(sqlite3.connect(store)) as database,
        ):
            local.user = "ann"
            client.workflow(Blocking, "1").start()
            local.user = "cy"
            client.start_workflows(Blocking, [("3", None)])
            local.user = "bob"
            with database:
                database.execute("BEGIN IMMEDIATE")
                Outbox(store).start_sync(database, Blocking, "2")
                Outbox(store).start_many_sync(database, Blocking, [("4", None)])
            del local.user
            with pytest.raises(AttributeError):
                client.workflow(Blocking, "without a user").start()
            return [client.workflow(Blocking, each).result(timeout=60) for each in "1234"]

    add(as_user, carry=lambda: {"user": local.user})
    async with ClusteredActorSystem("shop", store=store, secret=SECRET) as node:
        node.serve(Blocking)
        assert await anyio.to_thread.run_sync(start_and_wait, node.self_node.port) == ["ann", "bob", "cy", "bob"]
