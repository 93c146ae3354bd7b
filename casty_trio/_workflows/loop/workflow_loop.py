"""A private asyncio loop without I/O, on which the ``run`` of one workflow executes, as in Temporal's Python SDK.

Its owner changes something from outside, and calls `WorkflowLoop.run`, which returns when all tasks wait. The clock moves
and timers fire only when the owner requests it. So the same calls always lead to the same result.

`WorkflowTask.cancel` adds three rules to asyncio. A request that cannot be delivered is *held* until the task waits again.

| The task | A request to cancel it |
| --- | --- |
| waits for an `OperationWait` | is passed on to the operation, and is delivered if that ends as cancelled |
| is in a *clean-up*: it handles an exception, or its creator did | is held, unless the same clean-up has made it |
| is in a shielded scope of anyio | is held if it is the cancellation of the workflow |

This is the only module that uses private names of asyncio, anyio and Trio. asyncio exports four functions for other event
loops. anyio has no public way to list the scopes of a task, and Trio has none to hide a run from the code inside it.
"""

# pyright: reportPrivateUsage=false
# Reason: see the docstring.

from __future__ import annotations

import asyncio
import ctypes
import gc
import inspect
import math
import sys
import threading
from collections import Counter, deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Iterable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextvars import Context
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn, TypeVar, cast

import anyio
import sniffio
from anyio._backends._asyncio import (
    CancelScope as AsyncioCancelScope,
    _task_states,  # pyright: ignore[reportUnknownVariableType] # tasks with any result
)
from trio._core._run import GLOBAL_RUN_CONTEXT

from casty_trio._workflows.loop.timers import Handle, LoopTimers

T = TypeVar("T")

CancelledError = asyncio.CancelledError

MAX_CALLBACKS: Final = 200_000
"""Callbacks in one `WorkflowLoop.run` after which the loop counts as endless: about a second."""

CALLBACKS_PER_TASK: Final = 20
"""Each task of a workflow raises the limit `MAX_CALLBACKS` by this number. At most `MAX_TASKS` tasks count."""

MAX_TASKS: Final = 100_000

MAX_DELIVERIES: Final = 50
"""The number of times that a scope of anyio may repeat a cancellation without effect before the loop postpones it."""

MAX_CLOSING_ROUNDS: Final = 100
"""How often `WorkflowLoop.close` cancels the tasks. There is a limit because a task may swallow each cancellation."""

SCOPE_MESSAGE: Final = "Cancelled via cancel scope"

USE_A_STEP: Final = "do that in a function with @step, or in self.ctx.step(...)"


class LoopMistake(BaseException):
    """The ``run`` of a workflow has done something that a replay could not repeat, such as I/O or starting a thread.

    It is no `Exception`: that would start the program's compensation, although the corrected code will continue.
    """


class CancelRequest(NamedTuple):
    """A request to cancel a task.

    Attributes:
        message: the argument of ``Task.cancel``.
        clean_up: the exception whose clean-up has made the request; None outside a clean-up.
        is_from_outside: whether it is the cancellation of the workflow.
        is_repeated: whether the task is in the scope of anyio that has made the request. The scope repeats it by itself.
    """

    message: object
    clean_up: BaseException | None = None
    is_from_outside: bool = False
    is_repeated: bool = False

    @property
    def is_from_scope(self) -> bool:
        return isinstance(self.message, str) and self.message.startswith(SCOPE_MESSAGE)


class OperationWait:
    """The wait of one workflow task for an operation, such as a step. A cancellation goes to the operation first.

    Parameters:
        on_cancel: called when the task is cancelled. Its argument is True if the cancellation also interrupts clean-ups.
            The task keeps waiting until `set` or `cancel` is called.
        is_open_ended: whether the operation may never end. Then the wait can be cancelled even while the task
            handles an exception, unless that exception is a cancellation.
        is_group: whether it waits for other tasks. Then ``on_cancel`` is called each time that a cancelled
            scope of anyio repeats its request, and not only once.
    """

    __slots__ = ("_future", "_task", "is_group", "is_open_ended", "on_cancel", "request")

    def __init__(self, on_cancel: Callable[[bool], None], *, is_open_ended: bool = False, is_group: bool = False) -> None:
        self.is_group: bool = is_group
        self.on_cancel: Callable[[bool], None] = on_cancel
        self.is_open_ended: bool = is_open_ended
        self.request: CancelRequest | None = None
        task: object = asyncio.current_task()
        if not isinstance(task, WorkflowTask):  # its cancellation would not reach the operation
            cast("WorkflowLoop", asyncio.get_running_loop()).refuse(
                "run waits in a task from asyncio.Task() or asyncio.eager_task_factory(), which its loop cannot control: "
                "use asyncio.create_task"
            )
        self._task: WorkflowTask[Any] = task
        self._future: asyncio.Future[Any] = self._task.get_loop().create_future()

    async def wait(self) -> Any:
        """Wait until the operation has ended, and return the value that was passed to `set`."""
        self._task.outcome = self
        try:
            return await self._future
        finally:
            self._task.outcome = None
            del self.on_cancel  # it refers to the owner of this object: leave no cycle

    def set(self, value: object) -> None:
        """Wake the task with the result of the operation. A pending cancellation is raised at its next wait."""
        if not self._future.done():
            self._future.set_result(value)

    def cancel(self) -> None:
        """Raise the pending cancellation in the waiting task, because the operation has ended as cancelled."""
        assert self.request is not None
        if not self._future.done():
            self._task.deliver(self.request)

    def count_as_delivered(self) -> None:
        """Mark the pending cancel request as delivered, because the running task raises the `CancelledError` itself."""
        if self.request is not None and self.request in self._task.held:
            self._task.held.remove(self.request)
            self._task.raised += 1

    @property
    def is_set(self) -> bool:
        return self._future.done()


class WorkflowTask(asyncio.Task[T]):
    """A task on a `WorkflowLoop`. Its hash is its number, so that sets of tasks have the same order in each replay.

    Attributes:
        outcome: the operation for which it waits.
        last_context: the context in which its code has run; None before its start.
        is_at_checkpoint: whether it waits only for its turn.
        is_shielded: whether it was passed to ``asyncio.shield``.
        was_cancelled: whether a cancellation has reached it.
        is_observed: whether somebody has asked for its result.
        raised: the cancellations that it has raised itself, which asyncio has not counted.
    """

    outcome: OperationWait | None = None
    last_context: Context | None = None
    is_at_checkpoint: bool = False
    is_shielded: bool = False
    was_cancelled: bool = False
    is_observed: bool = False
    raised: int = 0
    _last_request: CancelRequest | None = None

    def __init__(self, coroutine: Coroutine[Any, Any, T], loop: WorkflowLoop, number: int, **options: Any) -> None:
        self.number: int = number
        self.creator: WorkflowTask[Any] | None = loop.running_task
        self.held: list[CancelRequest] = []
        self._ignored = [0]  # the undelivered requests of anyio's scopes: before, between and after the delivered ones
        self._requests: list[CancelRequest] = []  # of other code in the workflow, until it withdraws them
        self._delivered: CancelRequest | None = None  # the last request that no scope repeats
        self._newest_task: int = 0  # the number of the newest task at that time
        self.lent: list[CancelRequest] = []  # passed on to the task that it awaits
        self._owner = loop
        self._inherited = loop.current_clean_up()
        super().__init__(coroutine, loop=loop, **options)

    def __hash__(self) -> int:
        return self.number

    # --- Cancellation -------------------------------------------------------------------------------------------------

    def cancel(self, msg: object = None) -> bool:
        if (request := self._owner.passed_on) is not None:  # the task that passes it on may leave its scope earlier
            return self.request_cancel(request._replace(is_repeated=False))
        request = CancelRequest(msg, self._owner.current_clean_up())
        return self.request_cancel(request._replace(is_repeated=request.is_from_scope))

    def request_cancel(self, request: CancelRequest) -> bool:
        """Cancel the task, or hold the request while a clean-up or a shield protects it. Returns False if it has ended."""
        self._last_request = request
        if self.done():
            return False
        if request.is_repeated:
            self._ignored[-1] += 1
            self._owner.scope_requests.append((self, request))
        elif not ((request.is_from_outside or request.is_from_scope) and request in self.held):
            self.held.append(request)
            self._requests += [] if request.is_from_outside else [request]
            self.offer(request)
        return True

    def offer_held(self) -> None:
        """Try again to deliver the postponed cancel requests. Called each time the task has reached a new ``await``."""
        for request in self.held[:]:
            if self.offer(request):
                return

    def offer(self, request: CancelRequest) -> bool:
        """Try to deliver a cancel request: raise it in the task, or pass it to the operation that the task awaits.

        Returns False if the task has ended, is running right now, or is protected by a clean-up or a shield.
        """
        if self.done() or self is self._owner.running_task or self._is_protected_from(request):
            return False
        outcome = self.outcome
        if outcome is None:
            self.deliver(request)
        elif (outcome.request is None or (outcome.is_group and request.is_repeated)) and not outcome.is_set:
            outcome.request = request
            self.was_cancelled = True
            outcome.on_cancel(False)
        return True

    def _is_protected_from(self, request: CancelRequest) -> bool:
        if request.is_from_outside and any(scope.shield and scope not in self._owner.shields for scope in _scopes(self)):
            return True
        if request.is_repeated and self.is_at_checkpoint:
            return False  # anyio would repeat the checkpoint until it raises
        clean_up = self.clean_up()
        if clean_up is None or clean_up is request.clean_up:
            return False
        return self.outcome is None or not self.outcome.is_open_ended or isinstance(clean_up, CancelledError)

    @property
    def holds_cancellation(self) -> bool:
        return bool(self.held) or any(self._ignored)

    def release_held(self) -> None:
        """Replace all postponed cancel requests by one cancellation, which also interrupts a clean-up."""
        self._ignored = [0]
        self.held.clear()
        self.interrupt_clean_up()

    def interrupt_clean_up(self) -> None:
        """Cancel the task even if it is handling an exception, which normally postpones a cancellation.

        Postponed requests from outside the workflow are merged into this cancellation. Other postponed requests, such as
        those of cancel scopes and timeouts, stay pending.
        """
        request = CancelRequest(None, is_from_outside=True)
        self.held[:] = [request, *(each for each in self.held if not each.is_from_outside)]
        if self.outcome is None:
            self.deliver(request)
        elif not self.outcome.is_set:
            self.outcome.request = request
            self.outcome.on_cancel(True)

    def deliver(self, request: CancelRequest) -> None:
        """Raise the cancellation in the task, as asyncio does."""
        self.was_cancelled, awaited = True, cast("Any", self)._fut_waiter
        if isinstance(awaited, WorkflowTask) and not awaited.done():
            if request.is_repeated:  # asyncio would count each repetition, and hide a timeout inside the scope
                awaited.request_cancel(request._replace(is_repeated=False))
                return
            self.lent.append(request)
        if request.is_repeated:
            self._ignored[-1:] = max(0, self._ignored[-1] - 1), 0
        elif request in self.held:
            self.held.remove(request)
            self._delivered, self._newest_task = request, self._owner.created
        outer, self._owner.passed_on = self._owner.passed_on, request
        super().cancel(request.message)
        self._owner.passed_on = outer

    def take_back(self) -> None:
        """Make this task's cancellation pending again if the task that it awaited has finished without being cancelled.

        asyncio forwards a cancellation to the awaited task, which may still end with the result of a step. Without this,
        the cancellation would be lost. It is raised at this task's next wait.
        """
        awaited: WorkflowTask[Any] = cast("Any", self)._fut_waiter
        lent, self.lent = self.lent, []
        if awaited.held and not awaited.cancelled():
            for request in lent:
                super().uncancel()
                self.held.append(request)

    def _make_cancelled_error(self) -> CancelledError:
        """Create the `CancelledError` that ``asyncio.gather`` raises for this cancelled task.

        If an anyio cancel scope has cancelled the task, the error has that scope's message, so that the scope catches it.
        """
        if self._last_request is not None and self._last_request.is_from_scope:
            return CancelledError(self._last_request.message)
        error: CancelledError = cast("Any", super())._make_cancelled_error()
        return error

    def uncancel(self) -> int:
        """Withdraw the newest cancel request when a scope or a timeout exits. Returns the number of remaining requests."""
        is_delivered = self._withdraw_repeated() if _is_called_by(AsyncioCancelScope.__exit__) else self._withdraw_newest()
        if is_delivered and self.raised and not super().cancelling():
            self.raised -= 1
        elif is_delivered:
            super().uncancel()
        return self._count_requests(for_timeout=_is_called_by(asyncio.Timeout.__aexit__))

    def _withdraw_repeated(self) -> bool:
        if self._ignored[-1]:
            self._ignored[-1] -= 1
            return False
        if len(self._ignored) > 1:
            self._ignored.pop()
        return True

    def _withdraw_newest(self) -> bool:
        newest = self._requests.pop() if self._requests else None
        count = len(self.held)
        self.held[:] = [each for each in self.held if each is not newest]
        return len(self.held) == count

    def _count_requests(self, *, for_timeout: bool) -> int:
        """The number of delivered cancel requests. With ``for_timeout``, those of anyio's cancel scopes are left out."""
        # An `asyncio.timeout` need not yield to a scope: the scope would not recognize its error, and cancels again anyway.
        return super().cancelling() + self.raised - (len(self._ignored) - 1 if for_timeout else 0)

    def cancelling(self) -> int:
        """Return the number of delivered cancel requests, as ``asyncio.Task.cancelling`` does.

        It has side effects when an anyio cancel scope calls it. On entry, the outermost scope inside an ``except`` or
        ``finally`` block is shielded, to protect that clean-up. On exit, a cancellation that a task group has replaced by
        its errors becomes pending again.
        """
        clean_up = self.clean_up() if self is self._owner.running_task else None
        if clean_up is not None and _is_called_by(AsyncioCancelScope.__enter__):
            scope, *outer = _scopes(self)
            is_first = not outer or self._owner.scope_clean_ups.get(outer[0]) is not clean_up
            self._owner.scope_clean_ups[scope] = clean_up
            if is_first and not scope.shield:
                scope.shield = True
                self._owner.shields.add(scope)
        elif isinstance(clean_up, ExceptionGroup) and _is_called_by(AsyncioCancelScope.__exit__):
            self._hold_again(sys._getframe(1).f_locals["self"])
        return self._count_requests(for_timeout=_is_called_by(asyncio.Timeout.__aenter__))

    def _hold_again(self, scope: AsyncioCancelScope) -> None:
        """Make the task's last cancellation pending again, if it was delivered inside ``scope``.

        ``scope`` is exiting with an exception group, which a task group has raised in place of the cancellation. Without
        this call, code that catches the group would swallow the cancellation.
        """
        if self._delivered is not None and super().cancelling() + self.raised > scope._cancelling_at_enter:
            self._hold_delivered(only_from_outside=False)

    def _hold_delivered(self, *, only_from_outside: bool = True) -> None:
        if self._delivered is not None and (self._delivered.is_from_outside or not only_from_outside):
            super().uncancel()
            self.held.append(self._delivered)
            self._delivered = None

    def clean_up(self) -> BaseException | None:
        """Return the exception whose ``except`` or ``finally`` block the task is in, or was created in; otherwise None."""
        if self is self._owner.running_task:
            handled = self._owner.handled_exception()
        else:
            handled = _exception_handled_by(self.get_coro())
        return self._inherited if handled is None else handled

    # --- Observers ----------------------------------------------------------------------------------------------------

    def add_done_callback(self, fn: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        if isinstance(getattr(fn, "__self__", None), threading.Thread):  # anyio has started a worker, which is still idle
            fn(self)
            self._owner.refuse(f"run uses a thread: {USE_A_STEP}")
        self.is_shielded = self.is_shielded or getattr(fn, "__qualname__", "").startswith("shield.")
        super().add_done_callback(fn, context=context)

    def exception(self) -> BaseException | None:
        self.is_observed, error = True, super().exception()
        is_in_group = sys.version_info < (3, 13) and _is_called_by(vars(asyncio.TaskGroup)["_on_task_done"])
        if is_in_group and error is not None and self.creator is not None and self.number <= self.creator._newest_task:
            self.creator._hold_delivered()  # the group raises this error instead; from 3.13 on, it cancels its host again
        return error

    def result(self) -> T:
        self.is_observed = True
        return super().result()

    def __await__(self) -> Generator[Any, None, T]:
        self.is_observed = True
        return super().__await__()

    def failure(self) -> BaseException | None:
        """The exception or cancellation with which the task has ended. Unlike `exception`, it does not set `is_observed`."""
        try:
            return super().exception()
        except CancelledError as error:
            return error


def _scopes(task: asyncio.Task[Any]) -> Iterator[anyio.CancelScope]:
    """The cancel scopes around a task, the innermost first."""
    scope = _task_states[task].cancel_scope if task in _task_states else None
    while scope is not None:
        yield scope
        scope = scope._parent_scope


def _is_called_by(function: Any) -> bool:
    """Whether the code that calls this helper was itself called directly by ``function``."""
    return sys._getframe(2).f_code is function.__code__


def _argument_of_as_completed() -> object:
    """The argument of ``asyncio.as_completed`` if that function is creating a task now, found in the stack; else None."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and frame.f_globals.get("__name__") == "asyncio.tasks":
        if frame.f_code.co_name == "as_completed":
            return frame.f_locals["fs"]
        frame = frame.f_back
    return None


def _is_failure(value: object) -> bool:
    """Whether a value is an exception whose handling counts as a clean-up, which postpones cancellations.

    `WouldBlock` does not count: anyio's streams and limiters do their normal waiting inside ``except WouldBlock``.
    """
    return isinstance(value, BaseException) and not isinstance(value, anyio.WouldBlock)


def _exception_handled_by(coroutine: object) -> BaseException | None:
    """Return the exception in whose ``except`` or ``finally`` block a suspended coroutine waits; None if there is none."""
    # CPython lists that exception last among the objects to which a coroutine refers.
    handled = None
    while coroutine is not None:
        parts = gc.get_referents(coroutine)
        if inspect.iscoroutine(coroutine) or inspect.isasyncgen(coroutine) or inspect.isgenerator(coroutine):
            handled = parts[-1] if _is_failure(parts[-1]) else handled
            names = ("cr_await", "ag_await", "gi_yieldfrom")
            coroutine = next((getattr(coroutine, name) for name in names if hasattr(coroutine, name)), None)
        else:  # such as the step of an async generator
            coroutine = next((each for each in parts if inspect.isasyncgen(each) or inspect.iscoroutine(each)), None)
    return handled


if TYPE_CHECKING:  # the stubs declare each method as abstract
    EventLoop = asyncio.BaseEventLoop
else:
    EventLoop = asyncio.AbstractEventLoop


class WorkflowLoop(EventLoop):
    """A deterministic asyncio loop without I/O for one workflow. Only its owner moves the clock and fires the timers.

    Parameters:
        now: the time at its start, in seconds since 1970.

    Attributes:
        now: its time, which only the owner changes.
        tasks: the tasks that have not ended.
        failed_tasks: the tasks that have ended with an exception, which nobody had asked for by then.
        mistake: the first mistake of the code on the loop. No callback runs after it.
        created: the number of tasks so far.
        thread: the thread that runs the loop now; otherwise 0.
        operations: the owner counts them here, as a sign of progress.
        running_task: the task whose code runs now.
        passed_on: the request that asyncio passes on now, to an awaited task or to the tasks of a ``gather``.
        scope_clean_ups: the scopes that were entered in a clean-up, with its exception.
        shields: those of them that the loop has turned into shields.
        scope_requests: the cancellations that anyio has made in the current callback. It takes the tasks from a set, so
            the loop sorts them.
    """

    def __init__(self, now: float) -> None:
        self.now: float = now
        self.timers: LoopTimers = LoopTimers()
        self.tasks: dict[WorkflowTask[Any], None] = {}
        self.failed_tasks: list[WorkflowTask[Any]] = []
        self.mistake: BaseException | None = None
        self.running_task: WorkflowTask[Any] | None = None
        self.passed_on: CancelRequest | None = None
        self.scope_clean_ups: dict[anyio.CancelScope, BaseException] = {}
        self.shields: set[anyio.CancelScope] = set()
        self._ready: deque[Handle] = deque()
        self._parked: list[Handle] = []  # deliveries of anyio that wait until a task runs
        self.scope_requests: list[tuple[WorkflowTask[Any], CancelRequest]] = []
        self._deliveries: Counter[object] = Counter()  # by scope, since the last end of a task
        self._delivered_at: dict[object, int] = {}  # the value of `_steps`, by scope
        self._steps = 0
        self._handle: Handle | None = None
        self._outer_exception: BaseException | None = None
        self._generators: list[AsyncGenerator[Any, Any]] = []  # abandoned between two runs
        self._cancelled_up_to = 0  # the number of the newest task that `cancel_all` has to reach
        self._listed: dict[object, WorkflowTask[Any]] = {}  # started for `asyncio.as_completed`, by their coroutines
        self.created: int = 0
        self._budget = 0
        self.thread: int = 0
        self.operations: int = 0

    # --- For the owner ------------------------------------------------------------------------------------------------

    def run(self, change: Callable[[], object]) -> None:
        """Call ``change`` with this loop as the running one, then run the workflow's tasks until all of them wait.

        ``change`` feeds in an input, such as the result of a step. Afterwards the caller has to check `mistake`, which is
        set if the workflow has done something that a replay could not repeat.
        """
        outer = asyncio._get_running_loop()
        library = sniffio.thread_local.name
        hooks = sys.get_asyncgen_hooks()
        outer_task = None if outer is None else asyncio.current_task(outer)
        trio_run = vars(GLOBAL_RUN_CONTEXT).copy()
        self._outer_exception, self.thread = sys.exception(), threading.get_ident()
        try:
            vars(GLOBAL_RUN_CONTEXT).clear()  # a nursery or a scope of Trio would become a part of the caller's task
            if outer is not None and outer_task is not None:
                asyncio._leave_task(outer, outer_task)
            asyncio._set_running_loop(self)
            sniffio.thread_local.name = "asyncio"
            sys.set_asyncgen_hooks(None, self._finalize_generator)
            self._budget = MAX_CALLBACKS + CALLBACKS_PER_TASK * min(len(self.tasks), MAX_TASKS)
            change()
            self._run_until_idle()
        finally:
            sys.set_asyncgen_hooks(*hooks)
            sniffio.thread_local.name = library
            asyncio._set_running_loop(outer)
            if outer is not None and outer_task is not None:
                asyncio._enter_task(outer, outer_task)
            vars(GLOBAL_RUN_CONTEXT).update(trio_run)
            self._outer_exception = None
            self.thread = 0
            self._handle = None
            self.running_task = None

    @property
    def progress(self) -> tuple[int, int, int]:
        """Counters of task switches, tasks and operations. If they stay the same during `run`, the code blocks the loop."""
        return self._steps, self.created, self.operations

    def fire(self, time: float) -> None:
        """Fire the timers that are set for exactly ``time``, even if the clock has not reached it. Call it inside `run`."""
        for handle in self.timers.take(time):
            if time > self.now and isinstance(handle.owner, anyio.CancelScope):  # it would look at the clock
                handle.callback, handle.args = setattr, (handle.owner, "deadline", self.now)
            self._ready.append(handle)

    def cancel_all(self, *, interrupts_clean_up: bool = False) -> bool:
        """Cancel all tasks of the workflow, each after the task that has created it. Call it inside `run`.

        A task that handles an exception finishes that first, unless ``interrupts_clean_up`` is set. Returns whether such a
        task was interrupted.
        """
        tasks = list(self.tasks) if interrupts_clean_up else []
        # A task that is cancelled and still waits for its operation may wait for the clean-up of a child.
        interrupted = [task for task in tasks if task.clean_up() is not None or (task.outcome and task.outcome.request)]
        has_clean_up = any(task.clean_up() is not None for task in interrupted)
        for task in self.tasks:
            task.was_cancelled = False
        for task in interrupted:
            task.was_cancelled = True
            task.interrupt_clean_up()
        self._cancelled_up_to = self.created
        return has_clean_up

    def interrupt_cancelled(self) -> None:
        """Cancel again the tasks that are handling a `CancelledError`, to end their clean-up. Call it inside `run`."""
        for task in [task for task in self.tasks if isinstance(task.clean_up(), CancelledError)]:
            task.interrupt_clean_up()

    def cancel_remaining(self) -> None:
        """Cancel the tasks that no cancellation has reached so far. Call it inside `run`."""
        self._cancelled_up_to = self.created

    @property
    def holds_cancellation(self) -> bool:
        return any(task.holds_cancellation for task in self.tasks)

    def release_held(self) -> None:
        """Deliver the cancellations that were postponed during clean-ups. Call it when nothing else can wake the tasks."""
        for task in [task for task in self.tasks if task.holds_cancellation]:
            task.release_held()

    def close(self) -> None:
        """End all tasks, so that the garbage collector finds no suspended code. The owner ignores what they do."""
        for _ in range(MAX_CLOSING_ROUNDS):
            if not (self.tasks or self._generators):
                break
            self.mistake = None
            self._cancelled_up_to = 0
            self.run(self._cancel_by_force)
        for task in list(self.tasks):  # they swallow each cancellation
            self.run(partial(self._finalize_task, task))
        for collection in (self.tasks, self.failed_tasks, self.scope_clean_ups, self.shields, self._ready, self._parked):
            collection.clear()
        self.mistake = None

    def _finalize_task(self, task: WorkflowTask[Any]) -> None:
        """Destroy the coroutines of a task that swallows every cancellation, by running their finalizers in this loop."""
        # `close()` is not enough: the garbage collector would close them again outside the event loop, where a `while` with
        # a bare `except` never ends. CPython runs a finalizer only once, and only its C API can request that.
        coroutines: list[Any] = [task.get_coro()]
        while inspect.iscoroutine(inner := getattr(coroutines[-1], "cr_await", None)):
            coroutines.append(inner)
        asyncio._enter_task(self, task)
        try:
            for coroutine in reversed(coroutines):
                (task.last_context or Context()).run(ctypes.pythonapi.PyObject_CallFinalizer, ctypes.py_object(coroutine))
        finally:
            asyncio._leave_task(self, task)
            self._ready.clear()

    def _cancel_by_force(self) -> None:
        while self._generators:
            self.create_task(self._generators.pop().aclose())
        for task in list(self.tasks):
            if task.last_context is not None or task.was_cancelled:
                task.deliver(CancelRequest(None))
            task.was_cancelled = True

    def run_in_executor(self, executor: Executor | None, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override] # typeshed relates the arguments to the function
        """Run ``func`` by an executor that calls it immediately, as some libraries use for their sync callbacks.

        Returns a finished future. Raises a `LoopMistake` for any other executor, such as a thread pool.
        """
        has_workers = executor is None or isinstance(executor, ThreadPoolExecutor | ProcessPoolExecutor)
        if executor is None or has_workers or not (done := executor.submit(func, *args)).done():
            self.refuse(f"run uses a thread: {USE_A_STEP}")
        future: asyncio.Future[T] = self.create_future()
        if (error := done.exception()) is None:
            future.set_result(done.result())
        else:
            future.set_exception(error)
        return future

    # --- The run ------------------------------------------------------------------------------------------------------

    def _run_until_idle(self) -> None:
        self._deliveries.clear()
        self._delivered_at.clear()
        while self.mistake is None and (self._ready or self._spread_cancellation()):
            if self._ready:
                self._call(self._ready.popleft())

    def _call(self, handle: Handle) -> None:
        owner = handle.owner
        if handle.callback is None or (isinstance(owner, anyio.CancelScope) and self._park(handle, owner)):
            return
        task: WorkflowTask[Any] | None = (
            handle.owner if isinstance(owner, WorkflowTask) and _is_step(handle.callback) else None
        )
        self._handle = handle
        self.running_task = task
        if task is not None:
            task.last_context = handle.context
            task.is_at_checkpoint = False
            self._steps = self._steps + 1
            self._ready += self._parked  # the task may start a wait that a cancelled scope has to end
            self._parked.clear()
            if task.lent:
                task.take_back()
        try:
            self._spend()
            handle.context.run(handle.callback, *handle.args)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001 - of a callback, or a `SystemExit` in a task
            self.mistake = self.mistake or error
        self._handle = self.running_task = None
        while self.scope_requests:  # `wait_for_all` passes a request on
            requests, self.scope_requests = self.scope_requests, []
            # anyio keeps the tasks of a scope in a set, but each replay has to cancel them in the same order.
            for each, request in sorted(requests, key=lambda pair: pair[0].number):
                each.offer(request)
        if task is not None and task.done():
            self._on_task_ended(task)
        elif task is not None and task.held:
            task.offer_held()

    def _park(self, handle: Handle, scope: anyio.CancelScope) -> bool:
        """Suspend ``handle`` until a task runs again, if it would have no effect now. Returns whether it was suspended.

        ``handle`` is the callback by which the cancelled ``scope`` cancels its tasks. It keeps scheduling itself, which
        would never let the loop become idle.
        """
        if self._delivered_at.get(scope) == self._steps:  # no task has run since the last one
            self._parked.append(handle)
            return True
        self._delivered_at[scope] = self._steps
        self._deliveries[scope] += 1
        if self._deliveries[scope] > MAX_DELIVERIES and not any(task.is_at_checkpoint for task in self.tasks):
            self._parked.append(handle)  # a task, such as the host of a group of asyncio, swallows it and waits again
            return True
        return False

    def _on_task_ended(self, task: WorkflowTask[Any]) -> None:
        self.tasks.pop(task, None)
        if not (task.is_observed or task.cancelled() or task.failure() is None):
            self.failed_tasks.append(task)
        self._deliveries.clear()

    def _spread_cancellation(self) -> bool:
        """Continue `cancel_all`: cancel each remaining task whose creating task has been cancelled.

        Returns whether there was such a task. Call it when the loop is idle, so that task groups have cancelled their tasks
        first.
        """
        if not self._cancelled_up_to:
            return False
        left = [t for t in self.tasks if t.number <= self._cancelled_up_to and not (t.was_cancelled or t.is_shielded)]
        if not left:
            self._cancelled_up_to = 0
        due = [task for task in left if not any(each.is_from_outside for each in task.held) and _follows_creator(task)]
        for task in due:
            task.request_cancel(CancelRequest(None, is_from_outside=True))
        return bool(due)

    def _spend(self) -> None:
        """Count one callback or clock read, and raise a `LoopMistake` if the code seems to loop without ever waiting."""
        self._budget -= 1
        if self._budget < 0 and self.thread:
            self._budget = MAX_CALLBACKS
            self.refuse(
                "run loops without ever waiting: wait with anyio.sleep, an event or self.ctx.receive, and move long "
                "computations into a step. The time of a workflow moves only while it waits"
            )

    def refuse(self, reason: str) -> NoReturn:
        """Raise a `LoopMistake` for code that a replay could not repeat. The loop runs no callback afterwards."""
        error = LoopMistake(reason)
        self.mistake = self.mistake or error
        raise error

    def handled_exception(self) -> BaseException | None:
        """The exception that the running workflow code is handling, or None.

        An exception that the caller of `WorkflowLoop.run` is handling does not count.
        """
        handled = sys.exception()
        while handled is not None and handled is not self._outer_exception and not _is_failure(handled):
            handled = handled.__context__
        return None if handled is self._outer_exception else handled

    def current_clean_up(self) -> BaseException | None:
        """The exception whose ``except`` or ``finally`` block the running task or callback belongs to; otherwise None."""
        if self.running_task is not None:
            return self.running_task.clean_up()
        if self._handle is None:
            return None
        owner = self._handle.owner  # a scope sets its timer before the loop has recorded its clean-up
        return self.scope_clean_ups.get(owner) if isinstance(owner, anyio.CancelScope) else self._handle.clean_up

    def _finalize_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        if self.thread == threading.get_ident():
            self.create_task(generator.aclose()).is_shielded = True
        else:
            self._generators.append(generator)

    # --- For asyncio --------------------------------------------------------------------------------------------------

    def time(self) -> float:
        self._spend()  # the code may wait for the clock in a loop
        return self.now

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: Any = None, context: Any = None, **_: object) -> WorkflowTask[Any]:  # type: ignore[override, unused-ignore] # differs between versions
        if not self._listed and (awaitables := _argument_of_as_completed()) is not None:
            self._start_in_order(awaitables)
        return self._listed.pop(coro, None) or self._new_task(coro, name, context)

    def _start_in_order(self, awaitables: object) -> None:
        """Start the coroutines of ``asyncio.as_completed`` in their given order. asyncio would take them from a set."""
        if isinstance(awaitables, list | tuple):
            coroutines = dict.fromkeys(filter(inspect.iscoroutine, cast("Iterable[object]", awaitables)))
            self._listed = {each: self._new_task(each, None, None) for each in coroutines}
        else:  # no exception, which would leave the other coroutines to the garbage collector
            self.mistake = self.mistake or LoopMistake(
                "asyncio.as_completed would start these coroutines in another order in each replay: pass it a list"
            )

    def _new_task(self, coro: Any, name: str | None, context: Context | None) -> WorkflowTask[Any]:
        self.created += 1
        self._budget += CALLBACKS_PER_TASK if self.created <= MAX_TASKS else 0
        task: WorkflowTask[Any] = WorkflowTask(coro, self, self.created, name=name, context=context)
        self.tasks[task] = None
        return task

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:  # type: ignore[override] # own handles
        handle = self._new_handle(callback, args, context)
        owner = handle.owner
        if self.thread != threading.get_ident():
            self.mistake = self.mistake or LoopMistake(
                "code outside the workflow has woken run, which a replay could not repeat: do not share locks, events or "
                "queues with other code, and use send() and self.ctx.receive"
            )
        elif owner is self.running_task and self.running_task is not None:
            self.running_task.is_at_checkpoint = True
        self._ready.append(handle)
        return handle

    def call_soon_threadsafe(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:  # type: ignore[override] # own handles
        """Schedule a callback, as `call_soon` does. A call from outside the loop is recorded as a `LoopMistake`."""
        return self.call_soon(callback, *args, context=context)

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:  # type: ignore[override] # own handles
        return self.call_at(self.now + delay, callback, *args, context=context)

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:  # type: ignore[override] # own handles
        if math.isnan(when):
            raise ValueError("the time of a timer must not be NaN")
        handle = self._new_handle(callback, args, context)
        self.timers.add(max(float(when), self.now), handle, self.now)
        return handle

    def _new_handle(self, callback: object, args: tuple[object, ...], context: Context | None) -> Handle:
        return Handle(callback, args, context, self.current_clean_up())

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def get_task_factory(self) -> None:
        return None

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore asyncio's reports of lost exceptions: they depend on the garbage collector, so a replay would differ."""


def _is_step(callback: object) -> bool:
    """Whether a scheduled method of a task is asyncio's own callback that resumes the task. Only that is written in C."""
    return not inspect.ismethod(callback)


def _follows_creator(task: WorkflowTask[Any]) -> bool:
    """Whether the cancellation of the workflow may reach ``task`` now.

    It may if the nearest running ancestor of ``task`` was cancelled, or if all its ancestors have ended.
    """
    # While that ancestor is not cancelled, the task may belong to its shielded block or its clean-up.
    creator = task.creator
    while creator is not None and creator.done():
        creator = creator.creator
    return creator is None or creator.was_cancelled


def _refusing(what: str) -> Callable[..., NoReturn]:
    def refuse(loop: WorkflowLoop, *args: object, **kwargs: object) -> NoReturn:
        loop.refuse(f"run uses {what}: {USE_A_STEP}")

    return refuse


_FORBIDDEN: Final = {
    "a thread": "set_default_executor",
    "a subprocess": "subprocess_exec subprocess_shell connect_read_pipe connect_write_pipe",
    "a signal handler": "add_signal_handler remove_signal_handler",
    "a socket": (
        "getaddrinfo getnameinfo create_connection create_server create_unix_connection create_unix_server start_tls "
        "create_datagram_endpoint connect_accepted_socket add_reader add_writer remove_reader remove_writer sendfile "
        "sock_accept sock_connect sock_recv sock_recv_into sock_recvfrom sock_recvfrom_into sock_sendall sock_sendfile "
        "sock_sendto"
    ),
}
for _what, _names in _FORBIDDEN.items():
    for _name in _names.split():
        setattr(WorkflowLoop, _name, _refusing(_what))


async def wait_for_all(awaitables: Iterable[Awaitable[T]]) -> list[WorkflowTask[T]]:
    """Await each awaitable in a task, and return the tasks when all have ended. A cancellation is passed on to them."""
    tasks = [cast("WorkflowTask[T]", asyncio.ensure_future(each)) for each in awaitables]
    running = dict.fromkeys(tasks)

    def pass_on(is_again: bool) -> None:
        assert outcome.request is not None
        for task in [] if is_again else list(running):  # `cancel_all` interrupts their clean-ups itself
            task.request_cancel(outcome.request)

    def on_done(task: WorkflowTask[T]) -> None:
        task.is_observed = True
        running.pop(task)
        if not running:
            outcome.set(None)

    outcome = OperationWait(pass_on, is_group=True)
    for task in running:
        task.add_done_callback(on_done)
    if running:
        await outcome.wait()
    if outcome.request is not None and any(task.cancelled() for task in tasks):
        outcome.count_as_delivered()
    return tasks


def running_workflow_loop() -> WorkflowLoop | None:
    """The `WorkflowLoop` on which the calling code runs; None for code on any other loop."""
    loop = asyncio._get_running_loop()
    return loop if isinstance(loop, WorkflowLoop) else None
