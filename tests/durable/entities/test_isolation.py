"""A method has its own context variables and cancel scopes, and may clean up when it is cancelled (E9)."""

import asyncio
from contextlib import AsyncExitStack, ExitStack, suppress
from contextvars import ContextVar
from typing import Any

import anyio
import pytest

from casty_trio import ApplicationError, Entity
from casty_trio._base.event_loop.clean_up import CLEAN_UP_TIME
from casty_trio.errors import ActorFailedError
from casty_trio.testing import TestSystem
from tests.durable.entities.notebooks import TIME_LIMIT, Notebook, open_desk
from tests.helpers.event_loops import only_on_asyncio

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

user: ContextVar[str] = ContextVar("user", default="nobody")


class Document(Entity[None]):
    async def edit(self, name: str) -> None:
        user.set(name)

    async def edit_slowly(self, name: str) -> None:
        user.set(name)
        await anyio.sleep(1)
        raise ApplicationError

    async def editor(self) -> str:
        return user.get()

    async def keep_a_timeout(self) -> None:
        self.stack = ExitStack()
        self.stack.enter_context(anyio.move_on_after(1))


@pytest.mark.parametrize("method", ["edit", "edit_slowly"])
async def test_context_variable_of_a_call_reaches_neither_the_next_call_nor_the_caller(method: str) -> None:
    """E9."""
    async with TestSystem() as system:
        system.serve(Document)
        document = system.entity(Document, "a")
        await document.editor()
        with suppress(ApplicationError):
            await getattr(document, method)("admin")
        assert (await document.editor(), user.get()) == ("nobody", "nobody")


# --- Scopes that are left open ----------------------------------------------------------------------------------------


async def test_task_group_that_is_left_open_fails_its_method_and_is_cancelled() -> None:
    """E9."""
    ended = anyio.Event()

    async def read() -> None:
        try:
            await anyio.sleep_forever()
        finally:
            ended.set()

    async def keep_a_session(self: Any) -> None:
        self.stack = AsyncExitStack()
        (await self.stack.enter_async_context(anyio.create_task_group())).start_soon(read)
        self.state.lines.append("lost")
        await anyio.sleep(1)

    async with open_desk() as desk:
        with pytest.raises(ActorFailedError, match=r"has left a task group or a cancel scope open.*@resource"):
            await desk.run(keep_a_session)
        with anyio.fail_after(1):
            await ended.wait()
        assert await desk.ann.read() == []


async def test_scope_that_a_method_without_await_leaves_open_does_not_cancel_its_caller() -> None:
    async with TestSystem() as system:
        system.serve(Document)
        document = system.entity(Document, "a")
        await document.editor()
        with pytest.raises(ActorFailedError, match="cancel scope open"):
            await document.keep_a_timeout()
        await anyio.sleep(5)
        assert await document.editor() == "nobody"


# --- Cancellation -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ending", [None, ApplicationError()])
async def test_method_that_swallows_its_cancellation_is_not_committed(ending: Exception | None) -> None:
    """E9."""

    async def swallow(self: Notebook) -> None:
        with suppress(anyio.get_cancelled_exc_class()):
            await anyio.sleep_forever()
        self.state.lines.append("half")
        if ending is not None:
            raise ending

    async with open_desk() as desk:
        with pytest.raises(ActorFailedError, match="took more than"):
            await desk.run(swallow)
        assert await desk.ann.read() == []


async def test_method_that_swallows_the_stop_of_its_node_is_not_committed() -> None:
    async def swallow(self: Notebook) -> None:
        with suppress(anyio.get_cancelled_exc_class()):
            await anyio.sleep_forever()
        self.state.lines.append("half")

    async with open_desk() as desk:
        with anyio.move_on_after(1):
            await desk.run(swallow)
    assert await desk.stored_lines() == []


async def clean_up_slowly(steps: list[str]) -> None:
    try:
        await asyncio.sleep(3600)
    finally:
        await asyncio.sleep(1)
        steps.append("cleaned up")


@only_on_asyncio
@pytest.mark.parametrize("in_a_task", [False, True])
async def test_clean_up_may_await_after_the_time_limit(in_a_task: bool) -> None:
    """E9."""
    steps: list[str] = []
    async with open_desk() as desk:
        with pytest.raises(ActorFailedError, match="took more than"):
            await desk.run(lambda _: asyncio.create_task(clean_up_slowly(steps)) if in_a_task else clean_up_slowly(steps))
    assert steps == ["cleaned up"]


@only_on_asyncio
async def test_clean_up_may_await_when_the_node_stops() -> None:
    steps: list[str] = []
    async with open_desk() as desk:
        with anyio.move_on_after(1):
            await desk.run(lambda _: clean_up_slowly(steps))
    assert steps == ["cleaned up"]


@only_on_asyncio
async def test_clean_up_has_a_deadline() -> None:
    async def never_end(self: Notebook) -> None:
        for _ in range(5):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(3600)

    async with open_desk() as desk:
        await desk.ann.read()
        started_at = anyio.current_time()
        with pytest.raises(ActorFailedError, match="took more than"):
            await desk.run(never_end)
        assert anyio.current_time() - started_at == pytest.approx(TIME_LIMIT + CLEAN_UP_TIME, abs=0.1)


async def test_time_limit_respects_a_shield_of_the_method() -> None:
    steps: list[str] = []

    async def finish_first(self: Notebook) -> None:
        with anyio.CancelScope(shield=True):
            await anyio.sleep(TIME_LIMIT + 1)
            steps.append("shielded")
        await anyio.sleep(1)
        steps.append("not cancelled")

    async with open_desk() as desk:
        with pytest.raises(ActorFailedError, match="took more than"):
            await desk.run(finish_first)
    assert steps == ["shielded"]
