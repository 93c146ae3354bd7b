"""The attempts of steps. Each is a background task of the workflow's entity, on the event loop of the node.

An attempt first waits for its limits; see `step_limits.py`. Meanwhile it is no open work, so its workflow can move or stop.

An attempt changes nothing itself: it leaves its result, and notifies the entity. After its time limit, it has failed, but it
*lingers* until its clean-up and its threads have ended. The next attempt waits for that, and so does the compensation:
a thread cannot be cancelled, and might charge a card after the refund.

A workflow is a *suspect* if crashes have interrupted its steps more than `HARMLESS_CRASHES` times without progress. Its
attempts wait for a *turn*, which only a few suspects have at a time; see `GROUP_SIZES`.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Awaitable, Callable
from contextvars import Context, ContextVar
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

import anyio
from anyio.lowlevel import checkpoint_if_cancelled

from casty_trio._actors.cell import ActorCell
from casty_trio._actors.hosting.hosted_actor import HostedActor
from casty_trio._actors.supervision.children import BackgroundTask
from casty_trio._actors.tracing.switch import leave_trace
from casty_trio._base.event_loop import StopScope, allow_clean_up, current_time
from casty_trio._base.event_loop.worker_threads import has_worker_thread
from casty_trio._base.failure_guards import catch_task_failures, fail_on_exit
from casty_trio._base.failures import leaf_errors
from casty_trio._base.held_calls import hold
from casty_trio._base.refs.traced_message import TraceContext
from casty_trio._durable.entities.application_errors import ErrorCodec, application_error_in
from casty_trio._durable.entities.entity_type import Method
from casty_trio._durable.entities.messages import Raised, Returned
from casty_trio._durable.entities.nested_calls import NestedCalls
from casty_trio._durable.entities.proxy import stored_calls
from casty_trio._durable.entities.running_method import RunningMethod, current_method
from casty_trio._durable.entities.serving.django_connections import close_broken_async_connections, with_working_connections
from casty_trio._wire.serialization.stored.annotation_codec import AnnotationCodec
from casty_trio._workflows.loop.workflow_loop import LoopMistake
from casty_trio._workflows.steps.decorator import StepOptions, encode_error, encode_result
from casty_trio._workflows.steps.limits import GROUP_SIZES, Admission, NodeLimits
from casty_trio._workflows.steps.usage import Usage, UsageRecorder
from casty_trio._workflows.telemetry import count_attempt, step_meter, step_span
from casty_trio.errors import RetryAfter, UsageError

THREAD_INTERVAL: Final = 0.1
"""Seconds between two searches for the threads of an attempt that has ended."""

CALL_LIFETIME: Final = 30 * 24 * 60 * 60
"""Seconds for which entities keep their replies to the calls of a step. The step may be paused meanwhile."""

ROUNDS_PER_STEP: Final = 10_000

HARMLESS_CRASHES: Final = 2
"""The number of node crashes that may interrupt a workflow without progress before it is suspected of causing them."""

MAX_TURN: Final = 300.0
"""Seconds for which a workflow that is suspected of crashing nodes may make other suspects wait."""


class StepWork(NamedTuple):
    """The function, the arguments and the options for one call of a step. All attempts of the call share them.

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
        calls: the entity calls that it has made, encoded, so that a retry does not repeat their effects; None for none.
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
        calls: the entity calls that earlier attempts have made, encoded, so that their effects are not repeated.
        is_repetition: whether the step has the call id of an earlier one.
        since: the time from which it counts as waiting. The oldest attempt passes a limit first.
        recorder: collects its usage while it runs.
        started: the time at which its task has started; 0 before.
        admission: holds its concurrency slots and its rate permit; None before its task runs.
        is_admitted: whether it has passed the limits.
        has_turn: whether a commit has allowed it to run, although its workflow is suspected of crashing nodes.
        result: None while it runs, and if it was cancelled.
        usage: the usage that is stored together with the result.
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
    since: float
    recorder: UsageRecorder
    scope: StopScope = field(default_factory=StopScope)
    started: float = 0.0
    task: BackgroundTask | None = None
    admission: Admission | None = None
    is_admitted: bool = False
    has_turn: bool = False
    result: Returned | Raised | Failed | None = None
    usage: Usage | None = None
    is_taken: bool = False
    is_in_thread: bool = False

    @property
    def title(self) -> str:
        return self.work.title

    @property
    def waits_for(self) -> str:
        return "" if self.admission is None else self.admission.waits_for

    def cancel(self) -> None:
        """Cancel the attempt if it can be interrupted.

        An attempt that runs in a thread continues. So does an attempt with ``shield=True`` that has already started.
        """
        if not (self.is_in_thread or (self.work.options.shield and self.is_admitted)):
            self.scope.cancel()


RunStep: TypeAlias = Callable[[Attempt, Callable[[], Awaitable[None]]], Awaitable[None]]
"""Awaits the function that performs an attempt and sets its result. The time limit applies only inside that function."""

current_step: Final[ContextVar[Attempt | None]] = ContextVar("casty_trio.step", default=None)


class _PermitExpiredError(Exception):
    """The function of a step was not called, because its permit from the rate limiter had expired.

    This happens, for example, if the process was suspended. The step then waits for a new permit.
    """


class StepAttempts:
    """Runs the attempts of one workflow's steps. They continue while ``run`` is discarded and replayed.

    Parameters:
        run_step: wraps each attempt, so that ``check_workflow`` can crash before and after it.
        notify: wakes the workflow's entity, so that it commits the results.

    Attributes:
        active: by the number of the operation: the attempts that are planned, or whose task has not ended.
        ended: the attempts whose result, or whose end, is not stored yet.
        lingering: the attempts that have reported their result, but whose threads or clean-up still run.
        freed: the operations whose attempts have stopped lingering since the last transaction.
        unstarted: the open steps with limits of their own whose function has certainly never run. No shield protects them.
        usage_names: the names that the workflow has passed to ``record_usage``.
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
        self.unstarted: set[int] = set()
        self.usage_names: set[str] = set()
        self._cell = cell
        self._errors = errors
        self._limits = limits
        self._run_step = run_step
        self._notify = notify
        self._crashes = 0  # as stored
        self._turn: StopScope | None = None
        self._has_turn = False
        self._want_turn: dict[Attempt, anyio.Event] = {}

    def start(self, attempts: list[Attempt]) -> None:
        """Start a background task for each attempt. Call it only after the commit that has opened their steps (F1)."""
        for attempt in attempts:
            if self.active.get(attempt.number) is attempt and not self._cell.stopping:
                attempt.started = self._cell.runtime.env.wall_time() or math.ulp(0.0)
                attempt.task = self._cell.ensure_children().start_task(partial(self._run, attempt), attempt.name, math.inf)

    def roll_back(self) -> None:
        """Undo a failed transaction: drop the attempts that have not started, and mark all finished results as not stored.

        Call it only when no commit of the workflow is pending.
        """
        self.active = {number: each for number, each in self.active.items() if each.started}
        for attempt in self.ended:
            attempt.is_taken = False

    def cancel_all(self) -> None:
        self.roll_back()
        self.ended.clear()
        for attempt in self.active.values():
            attempt.scope.cancel()
            attempt.is_taken = True

    # --- Suspects -----------------------------------------------------------------------------------------------------

    def may_run(self, crashes: int) -> bool:
        """Return whether a step may be running after the current commit, so that a crash would count against the workflow.

        ``crashes`` is the number of node crashes that have interrupted steps since the workflow's last progress. Above
        `HARMLESS_CRASHES`, its attempts wait for one of the node's few slots for workflows suspected of causing crashes.

        As a side effect, the waiting attempts are released after the commit if the workflow has a slot or needs none.
        """
        is_suspect = crashes > HARMLESS_CRASHES
        chosen = list(self._want_turn) if self._has_turn or not is_suspect else []
        if chosen:
            hold(self._give_turn, chosen)
        # A suspect's attempts without a slot do not count. Otherwise, deploys could pause a workflow that waits for a rate.
        return bool(chosen) or any(each.has_turn or not is_suspect for each in self.active.values())

    def on_stored(self, crashes: int, *, is_working: bool) -> None:
        """After a commit, request or release one of the node's few slots for workflows that are suspected of crashing nodes.

        ``is_working`` is whether the workflow has steps to run. ``crashes`` is the number of node crashes that have
        interrupted steps since its last progress. It needs a slot while ``is_working and crashes > HARMLESS_CRASHES``.
        """
        self._crashes = crashes
        if not is_working or crashes <= HARMLESS_CRASHES:
            if self._turn is not None:
                self._turn.cancel()
            self._turn = None
            self._has_turn = False
        elif self._want_turn:
            self._request_turn()

    def _give_turn(self, attempts: list[Attempt]) -> None:
        for attempt in attempts:
            if attempt in self._want_turn:
                attempt.has_turn = True
                self._want_turn.pop(attempt).set()

    def _request_turn(self) -> None:
        if self._turn is None and not self._cell.stopping:
            self._turn = StopScope()
            size = GROUP_SIZES[min(self._crashes - HARMLESS_CRASHES, len(GROUP_SIZES)) - 1]
            self._cell.ensure_children().start_task(partial(self._hold_turn, self._turn, size), "turn", 0.0)

    async def _hold_turn(self, scope: StopScope, group_size: int) -> None:
        with scope:
            async with self._limits.turn(group_size):
                self._has_turn = True
                self._notify()
                await anyio.sleep(MAX_TURN)

    async def _wait_for_turn(self, attempt: Attempt) -> None:
        has_turn = self._want_turn[attempt] = anyio.Event()
        self._request_turn()
        self._notify()
        try:
            await has_turn.wait()
        finally:
            self._want_turn.pop(attempt, None)

    # --- In the task of an attempt ------------------------------------------------------------------------------------

    async def _run(self, attempt: Attempt) -> None:
        cell = self._cell
        task = attempt.task
        assert task is not None  # see `start`

        def on_wait() -> None:
            task.patience = 0.0

        with Admission(self._limits, step_meter(cell, attempt.name), attempt.since, on_wait) as attempt.admission:
            with attempt.scope:
                await self._admit(attempt, attempt.admission)
                if attempt.is_admitted:
                    self.unstarted.discard(attempt.number)
                    task.patience, task.started_at = math.inf, current_time()
                    await self._run_step(attempt, partial(self._attempt, attempt))
            if attempt.is_admitted:
                count_attempt(cell, attempt.name, _outcome_of(attempt.result), current_time() - task.started_at)
                await self._linger(attempt)
        current_step.set(None)  # both variables lead to the attempt, which refers to this task: break the cycle
        current_method.set(None)
        del self.active[attempt.number]
        if self.lingering.pop(attempt.number, None) is not None:
            self.freed.append(attempt.number)
            if usage := attempt.recorder.take():  # its result has been passed on, so a copy without one carries the rest
                self.ended[replace(attempt, result=None, usage=usage, is_taken=False)] = None
        elif not attempt.is_taken:
            attempt.usage = attempt.recorder.take()
            self.ended[attempt] = None
        self._notify()

    async def _admit(self, attempt: Attempt, admission: Admission) -> None:
        """Wait until the rate and concurrency limits let an attempt start, and set ``attempt.is_admitted``.

        An invalid rate sets ``attempt.result`` to a failure. So does a timeout of the wait for a thread. If the shard has
        started to move during the wait, neither field is set, and the step gets a new attempt later.
        """
        policy = self._cell.policy
        options = attempt.work.options
        assert isinstance(policy, HostedActor)  # it is an entity
        try:
            await admission.pass_own_limits(f"{self._cell.context.entity.shard_type}.{attempt.name}", options)
            # After the rate, so that the deploys during a long wait for a permit do not count as crashes.
            if self._crashes > HARMLESS_CRASHES:
                await admission.wait("crashes", "its turn after crashes", partial(self._wait_for_turn, attempt))
            if not attempt.work.is_async:
                await admission.take_thread(options.timeout)
            await admission.take_place_on_node()
        except (UsageError, TimeoutError) as error:
            attempt.result = Failed(error, isinstance(error, UsageError))
            count_attempt(self._cell, attempt.name, "failed", 0.0)
            return
        await policy.wait_resumed()  # another node may have the workflow by now (C6)
        if admission.has_waited or options.has_limits or attempt.is_taken:  # the commit may have ended the workflow, too
            await checkpoint_if_cancelled()
        attempt.is_admitted = not admission.has_waited or policy.may_start_work

    async def _linger(self, attempt: Attempt) -> None:
        """Wait for the threads that a failed or cancelled attempt has left running.

        If there are any, ``attempt.result`` is passed to the workflow's entity first.
        """
        if not isinstance(attempt.result, Returned) and has_worker_thread(current_step, attempt):
            self._report(attempt, attempt.result)
            text = "the step %s has left a thread running, for which its workflow waits"
            self._cell.context.log.warning(text, attempt.title)
            while has_worker_thread(current_step, attempt):  # noqa: ASYNC110 - nothing reports the end of a thread
                await anyio.sleep(THREAD_INTERVAL)

    def _report(self, attempt: Attempt, result: Returned | Raised | Failed | None) -> None:
        """Pass ``result`` to the workflow's entity early, while the clean-up or the threads of ``attempt`` still run.

        ``result`` is None for a cancelled attempt. Retries and compensations wait until the attempt has really ended.
        """
        if attempt.number not in self.lingering and not attempt.is_taken:
            attempt.result, self.lingering[attempt.number], self.ended[attempt] = result, attempt, None
            attempt.usage = attempt.recorder.take()
            self._notify()

    async def _attempt(self, attempt: Attempt) -> None:
        work = attempt.work
        failures = list[Exception]()
        leave_trace()  # of the message that has woken the workflow
        for variable, value in work.context.items():
            variable.set(value)
        first_round = (
            attempt.number * ROUNDS_PER_STEP if attempt.is_repetition else 0
        )  # so its reads of entities are repeated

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

    async def _call(self, attempt: Attempt, nested: NestedCalls) -> Returned | Failed | None:
        """Call the function of a step, and return its encoded result. Exceptions of the function propagate.

        Returns `Failed` after a misuse of the API, and None if the rate permit had expired before the start.

        ``nested`` records the calls that the step makes to entities.
        """
        work = attempt.work
        try:
            arguments = {} if work.method is None else work.method.decode_arguments(work.arguments, stored=False)
        except UsageError as error:
            return Failed(error, True)

        def function() -> Any:
            if attempt.admission is not None and not attempt.admission.use_permit():
                raise _PermitExpiredError
            return work.function(**arguments)

        try:
            call = function if work.is_async else partial(self._in_thread, attempt, function)
            value = await self._within_limit(attempt, nested, call)
        except _PermitExpiredError:
            attempt.is_admitted = False
            return None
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
                    with fail_on_exit():
                        return await function()
                except Exception as failure:
                    if attempt.work.is_async:
                        await close_broken_async_connections(failure)
                    raise
        finally:
            limit.close()
        raise timeout_error()

    async def _in_thread(self, attempt: Attempt, function: Callable[[], object]) -> object:
        deadline = current_time() + attempt.work.options.timeout
        attempt.is_in_thread = True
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
        if (application_error := application_error_in(failure)) is not None:
            try:
                return encode_error(self._errors, application_error)
            except UsageError as error:
                return Failed(error, True, nested.record_failure(failure))
        leaves = list(leaf_errors(failure))
        is_postponed = all(isinstance(each, RetryAfter) for each in leaves)
        return Failed(leaves[0] if is_postponed else failure, False, nested.record_failure(failure))


def _outcome_of(result: Returned | Raised | Failed | None) -> str:
    """Return the label for the metrics: ``ok``, ``application_error``, ``failed`` or ``cancelled``.

    An attempt without a result, or one that has raised `RetryAfter`, counts as cancelled.
    """
    if isinstance(result, Failed) and not isinstance(result.error, RetryAfter):
        return "failed"
    return "ok" if isinstance(result, Returned) else "application_error" if isinstance(result, Raised) else "cancelled"
