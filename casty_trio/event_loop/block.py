"""The task group of a public block, such as that of a client."""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any

import anyio
from anyio.abc import TaskGroup
from trio.lowlevel import in_trio_task

from casty_trio.model.failures import exit_nursery


class BlockTaskGroup(AbstractAsyncContextManager[TaskGroup]):
    """The task group of a public block. Its tasks run until the end of the block, also if the code in it is cancelled.

    A task of its own enters and leaves the group, because anyio requires the same task for both. So on asyncio, one task can
    enter the block and another one leave it, as fixtures of pytest-asyncio do.
    """

    def __init__(self) -> None:
        self._outer: Any = anyio.create_task_group() if in_trio_task() else asyncio.TaskGroup()
        self._scope = anyio.CancelScope(shield=True)

    async def __aenter__(self) -> TaskGroup:
        group, entered = anyio.create_task_group(), anyio.Event()

        async def run() -> None:
            with self._scope:
                async with group:
                    entered.set()
                    await anyio.sleep_forever()

        await self._outer.__aenter__()
        self._outer.create_task(run())
        try:
            await entered.wait()
        except BaseException as error:
            await exit_nursery(self, error, None, anyio.get_cancelled_exc_class())
            raise
        return group

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        self._scope.cancel()
        absorbed: bool | None = await self._outer.__aexit__(kind, error, traceback)
        return absorbed
