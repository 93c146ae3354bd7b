"""Functions that use Trio and asyncio directly. All other modules of clients and connections use anyio.

`TaskParking` lets one task wait for another. anyio has only events, and needs a new one for each wait: with events and
anyio's clock, an ask of a client takes a third more time.

Functions import asyncio when they need it. Programs on Trio do not, and its import takes 20 ms.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager, suppress
from contextvars import Context, copy_context
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar, cast

import anyio
import trio
from anyio.abc import TaskGroup
from anyio.lowlevel import current_token
from trio.lowlevel import Abort, Task, TrioToken, current_root_task, current_task, reschedule, wait_task_rescheduled

from casty_trio.logs import Log
from casty_trio.model.failures import describe_error, ends_program, exit_nursery, has_cancellation

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop, Future


F = TypeVar("F", bound=Callable[..., Any])


def delay_ctrl_c(function: F) -> F:
    """Decorate a function that Ctrl-C must not interrupt: Trio raises the `KeyboardInterrupt` when the main task waits.

    asyncio does the same for all functions.
    """
    return trio.lowlevel.enable_ki_protection(function)


def is_task_cancelled(task: Any) -> bool:
    """Whether a task of Trio is cancelled; also True if this cannot be read.

    `checkpoint_if_cancelled` would take a tenth of the time of an ask, so it runs only after this check.
    """
    try:
        return task._cancel_status.effectively_cancelled is True
    except AttributeError:  # another version of Trio
        return True


class TrioParking:
    """A place where one task of Trio waits until another task wakes it."""

    __slots__ = ("_parked",)

    def __init__(self) -> None:
        self._parked: Task | None = None

    @staticmethod
    def is_cancelled() -> bool:
        """Whether the running task is cancelled, so that it should not begin what it would wait for."""
        return is_task_cancelled(current_task())

    def park(self) -> Awaitable[object]:
        """Wait for the next call of `unpark`. Await the result at once."""
        self._parked = current_task()
        return wait_task_rescheduled(self._leave)  # noqa: ASYNC105 - the caller awaits it, which saves a coroutine

    @delay_ctrl_c
    def unpark(self) -> bool:
        """Wake the waiting task. False if there is none, also if it was cancelled and has not run since."""
        task = self._parked
        if task is None:
            return False
        reschedule(task)  # first, because it raises near the recursion limit
        self._parked = None
        return True

    def _leave(self, _: object) -> Abort:
        self._parked = None
        return Abort.SUCCEEDED


class AsyncioParking:
    """As `TrioParking`, for asyncio."""

    __slots__ = ("_parked",)

    def __init__(self) -> None:
        self._parked: Future[None] | None = None

    @staticmethod
    def is_cancelled() -> bool:
        """Always False: only anyio knows this, and its answer would take a tenth of the time of an ask."""
        return False

    def park(self) -> Awaitable[object]:
        import asyncio

        self._parked = future = asyncio.get_running_loop().create_future()
        return future

    def unpark(self) -> bool:
        future = self._parked
        if future is None or future.done():
            return False
        future.set_result(None)
        return True


TaskParking: TypeAlias = TrioParking | AsyncioParking


def on_trio() -> bool:
    """Whether Trio runs, and not asyncio."""
    return isinstance(current_token().native_token, TrioToken)


def _asyncio_loop() -> AbstractEventLoop:
    return cast("AbstractEventLoop", current_token().native_token)


def parking_class() -> type[TaskParking]:
    """The class of `TaskParking` for the running event loop."""
    return TrioParking if on_trio() else AsyncioParking


def running_clock() -> Callable[[], float]:
    """The clock of the running event loop, which ``anyio.current_time`` would look up at each call."""
    return trio.current_time if on_trio() else _asyncio_loop().time


def running_loop_check() -> Callable[[], bool]:
    """A function that returns whether the present event loop is running. Call it only in the thread of this event loop."""
    if not on_trio():
        return _asyncio_loop().is_running
    root = current_root_task()
    assert root is not None  # a task calls this
    coroutine: Any = root.coro
    return lambda: coroutine.cr_frame is not None  # Trio runs until this task ends; comparing tokens is slower


def is_cancelled() -> bool:
    """Whether the running task is cancelled."""
    with suppress(RuntimeError):  # there are too many nested scopes to look at, or `BehaviorTestKit` runs without a loop
        return anyio.current_effective_deadline() == -math.inf or (not on_trio() and _asyncio_cancels())
    return False


def _asyncio_cancels() -> bool:
    import asyncio

    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def as_failure(error: BaseException) -> Exception | None:
    """Return an exception of the program's code as a failure, or None if it cancels its task or ends the process.

    Libraries in Rust raise exceptions that are no ``Exception``: they would end the whole program. A task that is not
    cancelled may raise the cancellation of another task, which it has awaited, or whose error it has kept. A nursery would
    then cancel all its tasks, and ignore the error. This function converts both into failures.
    """
    if isinstance(error, Exception):
        return error
    if ends_program(error) or (is_cancelled() and has_cancellation(error, anyio.get_cancelled_exc_class())):
        return None
    failure = RuntimeError(f"neither an Exception nor a cancellation of this task: {describe_error(error)}")
    failure.__cause__ = error
    return failure


def split_failure(error: BaseException) -> tuple[Exception | None, BaseException | None]:
    """Return the failure in an exception, as `as_failure`, and the cancellations beside it.

    A nursery that fails while it is cancelled raises both in a group. Without a failure, both results are None.
    """
    failure = as_failure(error)
    if failure is None and isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)
        cancellations, others = group.split(anyio.get_cancelled_exc_class())
        failure = None if others is None else as_failure(others)
        if failure is not None:
            return failure, cancellations
    return failure, None


@contextmanager
def catch_failures(handle: Callable[[Exception], object]) -> Generator[None]:
    """Pass a failure of the block to a function. Cancellations leave the block, also those in a group with others."""
    try:
        yield
    except BaseException as raised:
        failure, cancellations = split_failure(raised)
        if failure is None:
            raise
        handle(failure)
        if cancellations is not None:
            raise cancellations from None


def limit_hooks(
    what: str, timeout: float, log: Log, handle: Callable[[Exception], object], *, shield: bool = False
) -> Callable[[], AbstractContextManager[None]]:
    """Create the guard for several hooks that run one after the other. It handles failures as `catch_failures` does.

    All hooks together have ``timeout`` seconds. Then the running hook is cancelled. The next ones still run, but are
    cancelled as soon as they wait.

    Parameters:
        what: the name of the hooks, for the log.
        timeout: seconds from now until the deadline.
        log: gets an error for each hook that was cancelled at the deadline.
        handle: called with each failure.
        shield: whether the hooks continue when their task is cancelled.
    """
    deadline = anyio.current_time() + timeout

    @contextmanager
    def guard() -> Generator[None]:
        with anyio.CancelScope(deadline=deadline, shield=shield) as scope, catch_failures(handle):
            yield
        if scope.cancelled_caught:
            log.error("%s took more than %g s, and was cancelled", what, timeout)

    return guard


def task_context() -> Context | None:
    """The context for a new task of a task group; None for the present one.

    In callbacks of asyncio, anyio starts no tasks, because sniffio does not recognize the library there.
    """
    try:
        current_token()
    except anyio.NoEventLoopError:
        from sniffio import current_async_library_cvar  # without sniffio, anyio recognizes asyncio itself

        context = copy_context()
        context.run(current_async_library_cvar.set, "asyncio")
        return context
    return None


def _asyncio_task_group() -> object:
    import asyncio

    return asyncio.TaskGroup()


class BlockTaskGroup(AbstractAsyncContextManager[TaskGroup]):
    """The task group of a public block. Its tasks run until the end of the block, also if the code in it is cancelled.

    A task of its own enters and leaves the group, because anyio requires the same task for both. So on asyncio, one task can
    enter the block and another one leave it, as fixtures of pytest-asyncio do.
    """

    def __init__(self) -> None:
        self._outer: Any = anyio.create_task_group() if on_trio() else _asyncio_task_group()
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
