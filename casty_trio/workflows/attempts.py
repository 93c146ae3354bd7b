"""The attempts of steps. Each is a background task of the workflow's entity, on the event loop of the node.

An attempt changes nothing itself: it leaves its result, and notifies the entity. After its time limit, it has failed, but it
*lingers* until its clean-up and its threads have ended. The next attempt waits for that, and so does the compensation.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, TypeAlias

import anyio

from casty_trio.actors.cell import ActorCell
from casty_trio.actors.tracing_switch import leave_trace
from casty_trio.entities.application_errors import ErrorCodec, application_error_in
from casty_trio.entities.django_connections import close_broken_async_connections, with_working_connections
from casty_trio.entities.entity_type import Method
from casty_trio.entities.messages import Raised, Returned
from casty_trio.entities.nested_calls import NestedCalls
from casty_trio.entities.proxy import stored_calls
from casty_trio.entities.running_method import RunningMethod, current_method
from casty_trio.errors import RetryAfter, UsageError
from casty_trio.event_loop import StopScope, allow_clean_up, current_time
from casty_trio.event_loop.worker_threads import has_worker_thread
from casty_trio.event_loop.workflow_loop import LoopMistake
from casty_trio.failure_guards import catch_task_failures
from casty_trio.model.failures import leaf_errors
from casty_trio.model.traced_message import TraceContext
from casty_trio.serialization.annotation_codec import AnnotationCodec
from casty_trio.workflows.observation import count_attempt, step_span
from casty_trio.workflows.steps import StepOptions, encode_error, encode_result

MAX_THREADS: Final = 40
"""The plain functions that run as steps on one node at the same time."""

THREAD_INTERVAL: Final = 0.1
"""Seconds between two searches for the threads of an attempt that has ended."""

CALL_LIFETIME: Final = 30 * 24 * 60 * 60
"""Seconds for which entities keep their replies to the calls of a step. The step may be paused meanwhile."""

ROUNDS_PER_STEP: Final = 10_000

HARMLESS_CRASHES: Final = 2
"""Crashes without progress after which the steps of a workflow start as usual."""

GROUP_SIZES: Final = (64, 16, 4, 1, 1)
"""After each further crash, the number of such workflows that run together. After the last one, the workflow pauses."""

MAX_TURN: Final = 300.0
"""Seconds for which one of these workflows makes others wait."""


class StepWork(NamedTuple):
    """One call of a step.

    Attributes:
        context: the context variables of the task that has called it.
        method: decodes ``arguments``; None for a closure.
    """

    title: str
    function: Callable[..., Any]
    is_async: bool
    options: StepOptions
    result: AnnotationCodec
    context: Context
    method: Method | None = None
    arguments: dict[str, bytes] = {}  # noqa: RUF012, RUF100 - it is never changed


class Failed(NamedTuple):
    """The failure of an attempt.

    Attributes:
        is_mistake: whether another attempt would fail in the same way.
        calls: the encoded `FailureRecord` of its calls of entities; None if it has made none.
    """

    error: BaseException
    is_mistake: bool = False
    calls: bytes | None = None


@dataclass(eq=False)
class Attempt:
    """One attempt of a step.

    Attributes:
        number: the number of the operation.
        attempt: 1 plus the failures so far.
        calls: see `StepFailure`.
        is_repetition: whether the step has the call id of an earlier one.
        result: None while it runs, and if it was cancelled.
        is_taken: whether a transaction has seen the result.
    """

    number: int
    name: str
    work: StepWork
    call_id: str
    attempt: int
    calls: bytes
    is_repetition: bool
    trace: TraceContext | None
    scope: StopScope = field(default_factory=StopScope)
    started: float = 0.0
    result: Returned | Raised | Failed | None = None
    is_taken: bool = False
    is_in_thread: bool = False

    @property
    def title(self) -> str:
        return self.work.title

    def cancel(self) -> None:
        """A thread cannot be cancelled, so its result is awaited."""
        if not self.is_in_thread:
            self.scope.cancel()


RunStep: TypeAlias = Callable[[Attempt, Callable[[], Awaitable[None]]], Awaitable[None]]
"""Awaits the function that performs an attempt and sets its result. The time limit applies only inside that function."""

current_step: Final[ContextVar[Attempt | None]] = ContextVar("casty_trio.step", default=None)


class NodeLimits:
    """The limits that all workflows of a node share: its threads, and the turns of workflows that may crash it."""

    _finished_threads = 0

    @cached_property
    def _threads(self) -> anyio.Semaphore:
        return anyio.Semaphore(MAX_THREADS)

    @cached_property
    def _turns(self) -> tuple[anyio.Lock, anyio.Semaphore]:
        return anyio.Lock(), anyio.Semaphore(GROUP_SIZES[0], fast_acquire=True)

    @asynccontextmanager
    async def thread(self, timeout: float) -> AsyncGenerator[None]:
        """Wait for a place in the pool. Raises a `TimeoutError` if no thread at all has ended for so many seconds."""
        while True:
            finished = self._finished_threads
            with anyio.move_on_after(timeout):
                await self._threads.acquire()
                break
            if finished == self._finished_threads:
                raise TimeoutError(f"all {MAX_THREADS} threads for steps have been busy for {timeout:g} s")
        try:
            yield
        finally:
            self._finished_threads += 1
            self._threads.release()

    @asynccontextmanager
    async def turn(self, crashes: int) -> AsyncGenerator[None]:
        """Wait until few enough other suspects run. This is group testing: each crash clears those that have not run."""
        (queue, places), taken = self._turns, 0
        try:
            async with queue:
                while taken < GROUP_SIZES[0] // GROUP_SIZES[crashes - HARMLESS_CRASHES - 1]:
                    await places.acquire()
                    taken += 1
            yield
        finally:
            for _ in range(taken):
                places.release()


class StepAttempts:
    """The attempts of one run. They outlive an execution that is discarded.

    Parameters:
        run_step: see `WorkflowType`.
        notify: lets the entity look at `ended`.

    Attributes:
        active: by the number of the operation: the attempts that wait for their commit, run or linger.
        ended: the attempts whose result, or whose end, is not stored yet.
        lingering: the active attempts that have a result.
        freed: the operations whose attempts have stopped lingering since the last transaction.
        has_turn: whether `wait_for_turn` has ended.
    """

    def __init__(
        self,
        cell: ActorCell[Any],
        errors: ErrorCodec,
        limits: NodeLimits,
        run_step: RunStep,
        notify: Callable[[], None],
    ) -> None:
        self.active: dict[int, Attempt] = {}
        self.ended: dict[Attempt, None] = {}
        self.lingering: dict[int, Attempt] = {}
        self.freed: list[int] = []
        self.has_turn: bool = False
        self._cell, self._errors, self._limits, self._run_step, self._notify = cell, errors, limits, run_step, notify
        self._turn: StopScope | None = None

    def start(self, attempts: list[Attempt]) -> None:
        """The commit that has opened these steps has ended (F1)."""
        for attempt in attempts:
            if self.active.get(attempt.number) is attempt and not self._cell.stopping:
                attempt.started = self._cell.runtime.env.wall_time() or math.ulp(0.0)
                self._cell.ensure_children().start_task(partial(self._run, attempt), attempt.name, math.inf)

    def roll_back(self) -> None:
        """A transaction has failed, and all earlier ones are stored."""
        self.active = {number: each for number, each in self.active.items() if each.started}
        for attempt in self.ended:
            attempt.is_taken = False

    def cancel_all(self) -> None:
        self.roll_back()
        self.ended.clear()
        for attempt in self.active.values():
            attempt.scope.cancel()
            attempt.is_taken = True

    def wait_for_turn(self, crashes: int) -> None:
        if self._turn is None and not self._cell.stopping:
            self._turn = StopScope()
            self._cell.ensure_children().start_task(partial(self._hold_turn, self._turn, crashes), "turn", 0.0)

    def end_turn(self) -> None:
        if self._turn is not None:
            self._turn.cancel()
        self._turn, self.has_turn = None, False

    async def _hold_turn(self, scope: StopScope, crashes: int) -> None:
        with scope:
            async with self._limits.turn(crashes):
                self.has_turn = True
                self._notify()
                await anyio.sleep(MAX_TURN)

    # --- In the task of an attempt ------------------------------------------------------------------------------------

    async def _run(self, attempt: Attempt) -> None:
        cell = self._cell
        await cell.policy.wait_resumed()  # another node may have the workflow by now (C6)
        began = cell.runtime.clock()
        with attempt.scope:
            await self._run_step(attempt, partial(self._attempt, attempt))
        count_attempt(cell, attempt.name, _outcome_of(attempt.result), cell.runtime.clock() - began)
        if not isinstance(attempt.result, Returned) and has_worker_thread(current_step, attempt):
            self._report(attempt, attempt.result)
            cell.context.log.warning("the step %s has left a thread running, for which its workflow waits", attempt.title)
            while has_worker_thread(current_step, attempt):  # noqa: ASYNC110 - nothing reports the end of a thread
                await anyio.sleep(THREAD_INTERVAL)
        del self.active[attempt.number]
        if self.lingering.pop(attempt.number, None) is not None:
            self.freed.append(attempt.number)
        elif not attempt.is_taken:
            self.ended[attempt] = None
        self._notify()

    def _report(self, attempt: Attempt, result: Returned | Raised | Failed | None) -> None:
        """Pass the result on before the attempt has ended."""
        if attempt.number not in self.lingering and not attempt.is_taken:
            attempt.result, self.lingering[attempt.number], self.ended[attempt] = result, attempt, None
            self._notify()

    async def _attempt(self, attempt: Attempt) -> None:
        work, failures = attempt.work, list[Exception]()
        leave_trace()  # of the message that has woken the workflow
        for variable, value in work.context.items():
            variable.set(value)
        first_round = attempt.number * ROUNDS_PER_STEP if attempt.is_repetition else 0  # its reads are asked again

        async def read_record(_: str) -> bytes | None:
            return attempt.calls or None

        nested = NestedCalls(attempt.call_id, CALL_LIFETIME, 0, first_round, read_record)
        nested.task_id = id(self._cell.runtime.loop.current_task())
        running = RunningMethod(self, None, [], lambda: nested)  # gives its calls of entities their keys
        current_step.set(attempt)
        current_method.set(running)
        stored_calls.set(None)
        result: Returned | Raised | Failed | None = None
        try:
            with catch_task_failures(failures.append), step_span(self._cell, attempt.trace, attempt.name, attempt.attempt):
                result = await self._call(attempt, nested)
        finally:
            running.is_open = False
        if attempt.number not in self.lingering:
            attempt.result = self._result_of(failures[0], nested) if failures else result

    async def _call(self, attempt: Attempt, nested: NestedCalls) -> Returned | Failed:
        """Return the result of the function, or the mistake in it. Raises its failure."""
        work = attempt.work
        try:
            arguments = {} if work.method is None else work.method.decode_arguments(work.arguments, stored=False)
        except UsageError as error:
            return Failed(error, True)
        function = partial(work.function, **arguments)
        try:
            if work.is_async:
                value = await self._within_limit(attempt, nested, function)
            else:
                async with self._limits.thread(work.options.timeout):
                    value = await self._within_limit(attempt, nested, partial(self._in_thread, attempt, function))
        except (LoopMistake, BaseExceptionGroup) as error:
            mistakes = [each for each in leaf_errors(error) if isinstance(each, LoopMistake)]
            if not mistakes:
                raise
            return Failed(mistakes[0], True)
        try:
            nested.check_end()
            return Returned(encode_result(work.title, work.result, value))
        except UsageError as error:
            return Failed(error, True, nested.record_failure(None))

    async def _within_limit(
        self, attempt: Attempt, nested: NestedCalls, function: Callable[[], Awaitable[object]]
    ) -> object:
        timeout = attempt.work.options.timeout

        def timeout_error() -> TimeoutError:
            return TimeoutError(f"it took more than {timeout:g} s: if it needs more time, raise timeout= of its @step")

        def time_out() -> None:  # the function has not ended after its cancellation
            self._report(attempt, Failed(timeout_error(), False, nested.record_failure(None)))

        deadline = current_time() + timeout if attempt.work.is_async else math.inf
        limit = self._cell.runtime.call_later(timeout + THREAD_INTERVAL * attempt.work.is_async, time_out)
        try:
            with StopScope(deadline), allow_clean_up():
                try:
                    return await function()
                except Exception as failure:
                    if attempt.work.is_async:
                        await close_broken_async_connections(failure)
                    raise
        finally:
            limit.close()
        raise timeout_error()

    async def _in_thread(self, attempt: Attempt, function: Callable[[], object]) -> object:
        deadline, attempt.is_in_thread = current_time() + attempt.work.options.timeout, True
        try:
            # The list is for Trio, which refuses a bare coroutine.
            [value] = await self._cell.runtime.env.run_sync(lambda: [with_working_connections(function)])
        finally:
            attempt.is_in_thread = False
        if not inspect.isawaitable(value):
            return value
        with anyio.fail_after(deadline - current_time()):  # from a lambda
            return await value

    def _result_of(self, failure: Exception, nested: NestedCalls) -> Raised | Failed:
        if nested.refusal is not None:
            return Failed(nested.refusal, True, nested.record_failure(failure))
        if (answer := application_error_in(failure)) is not None:
            try:
                return encode_error(self._errors, answer)
            except UsageError as error:
                return Failed(error, True, nested.record_failure(failure))
        leaves = list(leaf_errors(failure))
        is_postponed = all(isinstance(each, RetryAfter) for each in leaves)
        return Failed(leaves[0] if is_postponed else failure, False, nested.record_failure(failure))


def _outcome_of(result: Returned | Raised | Failed | None) -> str:
    """The label of an attempt in the metrics."""
    if isinstance(result, Failed) and not isinstance(result.error, RetryAfter):
        return "failed"
    return "ok" if isinstance(result, Returned) else "application_error" if isinstance(result, Raised) else "cancelled"
