"""Runs the inside of a public block, such as that of a system, in a task of its own on asyncio.

``Task.cancel`` arrives once, and ignores the shields of anyio. If it reached the task that shuts a system down, it would
interrupt one step at random. So a host task enters and leaves the nurseries, and the task of the program only waits for it.
For the same reason, one task can enter the block and another one leave it, as fixtures of pytest-asyncio do.

| Event | Effect |
| --- | --- |
| The body ends or raises, also after ``Task.cancel`` or Ctrl-C | The host leaves the block in the usual way. |
| A cancel scope around the block is cancelled | The host is cancelled, as on Trio. |
| ``Task.cancel`` while the block is entered or left | The same. The caller waits for the host, and then raises. |
| A task in the block fails | The host cancels the body once, as ``asyncio.TaskGroup`` does. The block raises the failure. |
"""

import asyncio
import math
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, cast

import anyio


class HostTask(AbstractAsyncContextManager[None]):
    """Enters and leaves an async context manager in a new task."""

    def __init__(self, inside: AbstractAsyncContextManager[object], name: str) -> None:
        loop = asyncio.get_running_loop()
        self._inside = inside
        self._name = name
        self._entered: asyncio.Future[None] = loop.create_future()
        self._leaving: asyncio.Future[None] = loop.create_future()
        self._scope = anyio.CancelScope()
        self._body = cast("asyncio.Task[Any]", asyncio.current_task())
        self._previous_cancels = self._body.cancelling()
        self._has_cancelled_body = False
        self._failure: BaseException | None = None

    async def __aenter__(self) -> None:
        self._host = asyncio.create_task(self._run(), name=self._name)
        try:
            await asyncio.wait([self._entered, self._host], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError as cancellation:
            self._scope.cancel()
            await self._leave(cancellation)
            raise
        if not self._entered.done():
            await self._leave(None)
            raise RuntimeError(f"the task {self._name!r} was cancelled")

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        if anyio.current_effective_deadline() == -math.inf:
            self._scope.cancel()
        return await self._leave(error)

    async def _run(self) -> None:
        try:
            with self._scope:
                async with self._inside:
                    self._entered.set_result(None)
                    await self._wait_for_body()
        except asyncio.CancelledError:
            raise
        except BaseException as failure:  # noqa: BLE001 - `_leave` raises it
            self._failure = failure

    async def _wait_for_body(self) -> None:
        try:
            await asyncio.wait([self._leaving])
        except asyncio.CancelledError:  # a task in the block has failed, or ``asyncio.run`` cancels all tasks
            if not self._leaving.done():
                self._has_cancelled_body = self._body.cancel()
                with anyio.CancelScope(shield=True):  # the body may use the block until its end
                    await asyncio.wait([self._leaving, self._body], return_when=asyncio.FIRST_COMPLETED)
            raise

    async def _leave(self, error: BaseException | None) -> bool:
        """Let the host task, which has entered the context manager, exit it. Then wait for its end, and raise its failure.

        ``error`` is the exception of the caller's ``async with`` body. Returns True to suppress it, if it is only the
        cancellation that the host task has requested.
        """
        self._leaving.set_result(None)
        cancellation = await self._wait_for_host()
        is_own = self._has_cancelled_body and asyncio.current_task() is self._body
        is_own = is_own and self._body.uncancel() <= self._previous_cancels
        failure, self._failure = self._failure, None
        raised = [each for each in (_without_cancellations(error), failure) if each is not None]
        try:
            if failure is not None:
                raise raised[0] if len(raised) == 1 else BaseExceptionGroup("the body, and the block", raised)
            if cancellation is not None and not is_own and not raised:
                raise cancellation
            return is_own and not raised
        finally:
            del failure, raised, cancellation, error  # a traceback refers to this frame: leave no cycle

    async def _wait_for_host(self) -> asyncio.CancelledError | None:
        """Wait until the task that runs the context manager has ended.

        If the caller is cancelled meanwhile, cancel that task, keep waiting, and return the `CancelledError`; else None.
        """
        cancellation: asyncio.CancelledError | None = None
        while not self._host.done():
            try:
                # A cancelled scope around the caller would otherwise interrupt this wait again and again.
                with anyio.CancelScope(shield=self._scope.cancel_called):
                    await asyncio.wait([self._host])
            except asyncio.CancelledError as raised:
                cancellation = raised
                self._scope.cancel()
        return cancellation


def _without_cancellations(error: BaseException | None) -> BaseException | None:
    if isinstance(error, BaseExceptionGroup):
        return cast("BaseExceptionGroup[BaseException]", error).split(asyncio.CancelledError)[1]
    return None if isinstance(error, asyncio.CancelledError) else error
