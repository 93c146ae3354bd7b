"""The attempts of one call of a step. Each attempt is a background task of its own, for which a planned move waits."""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any, cast

from anyio.lowlevel import checkpoint_if_cancelled
from msgspec.structs import replace

from casty_trio.actors.keyed_asks import KEY_LIFETIME, fingerprint
from casty_trio.entities.application_errors import application_error_in
from casty_trio.entities.nested_calls import NestedCalls
from casty_trio.entities.proxy import stored_calls
from casty_trio.entities.running_method import RunningMethod, current_method
from casty_trio.errors import StepFailedError, UsageError
from casty_trio.event_loop import StopScope, allow_clean_up, current_time
from casty_trio.failure_guards import catch_task_failures
from casty_trio.model.failures import describe_error
from casty_trio.workflows.journal import PauseReason, Request
from casty_trio.workflows.observation import step_span
from casty_trio.workflows.records import JournalEntry, Operation, short_text
from casty_trio.workflows.replay import Interrupted, Replay, current_branch, current_step
from casty_trio.workflows.workflow import StepMethod
from casty_trio.workflows.workflow_type import encode_error, encode_result


class StepCall:
    """One call of a step. The constructor copies the arguments.

    Raises:
        InvalidCallError: the arguments do not fit the step.
    """

    def __init__(
        self, replay: Replay, instance: object, step: StepMethod, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        self._replay = replay
        self._instance = instance
        self._step = step
        self._method = replay.type.steps[step]
        values = self._method.bind(args, kwargs)
        self._arguments = self._method.encode_arguments(values)
        self._fingerprint = fingerprint(values)

    async def result(self) -> Any:
        """In ``run``: wait for the attempts, and return the stored result."""
        replay, step, title = self._replay, self._step, self._method.title
        branch = replay.branch(title)
        first_key = branch.next_key(step.name)
        call_id = replay.journal.state.call_id(first_key)
        for number in count(1):
            key = first_key if number == 1 else f"{first_key}@{number}"
            operation = replay.operation(key, "step", step.name, self._fingerprint)
            attempt = partial(self._attempt, operation, call_id, number)
            is_shielded = step.shield and number == 1  # later attempts cannot be cancelled at all
            request = Request(operation, is_shielded or not step.shield, attempt=attempt, is_shielded=is_shielded)
            entry = await replay.perform(branch, request)
            if entry.outcome != "retry":
                return replay.decode(f"the result of {title}", self._method.result.decode, entry)
            delay = step.backoff.delay(number, replay.journal.cell.runtime.env.rng)
            operation = replay.operation(f"{key}/backoff", "backoff", f"attempt {number + 1} of {step.name}")
            await replay.perform(branch, Request(operation, not step.shield, delay))
        raise AssertionError

    async def _attempt(self, operation: Operation, call_id: str, number: int) -> JournalEntry | PauseReason:
        """In the task of the attempt: run the method, and return what the entity has to store."""
        journal, failures = self._replay.journal, list[Exception]()
        operation = replace(operation, began=journal.now())
        with catch_task_failures(failures.append), step_span(journal.cell, journal.state, operation.name, number):
            result = await self._run_method(call_id)
            return result if isinstance(result, PauseReason) else journal.entry_for(operation, "ok", result)
        await checkpoint_if_cancelled()  # the failure may come from the cleanup after a cancellation
        try:
            return self._entry_for_failure(operation, failures[0], number)
        except UsageError as error:
            return PauseReason(str(error), error)

    async def _run_method(self, call_id: str) -> bytes | PauseReason:
        """Return the encoded result, or the mistake in the step. Raises its failure."""
        method, step = self._method, self._step
        running = RunningMethod(
            self, None, [], partial(NestedCalls, call_id, KEY_LIFETIME)
        )  # gives its calls of entities their keys
        current_step.set((method.title, call_id))
        current_method.set(running)
        current_branch.set(None)
        stored_calls.set(None)
        try:
            arguments = method.decode_arguments(self._arguments, stored=False)
        except UsageError as error:
            return PauseReason(str(error), error)
        try:
            with StopScope(current_time() + step.timeout) as limit, allow_clean_up():
                result = await self._replay.type.run_step(partial(step.function, self._instance, **arguments))
        except (Interrupted, BaseExceptionGroup) as error:
            if (pause := _mistake_in(cast("BaseException", error))) is None:
                raise
            return pause
        finally:
            running.is_open = False
        if limit.cancelled_caught:
            raise TimeoutError(f"it took more than {step.timeout:g} s: if it needs more time, raise timeout= of its @step")
        try:
            running.nested.check_end()
            return encode_result(method, result)  # pyright: ignore[reportPossiblyUnboundVariable] # it was not cancelled
        except UsageError as error:
            return PauseReason(str(error), error)

    def _entry_for_failure(self, operation: Operation, failure: Exception, number: int) -> JournalEntry:
        journal, errors, title = self._replay.journal, self._replay.gateway.errors, self._method.title
        if (answer := application_error_in(failure)) is not None:
            return journal.entry_for(operation, "error", error=encode_error(errors, answer))
        is_last = number >= self._step.attempts
        if journal.cell.runtime.repeat_log.allows_failure(journal.cell.path, failure):
            text = "attempt %d of the step %s has failed, and %s"
            then = "was the last one" if is_last else "is repeated"
            journal.cell.context.log.warning(text, number, title, then, exc_info=failure)
        error = errors.encode(StepFailedError(title, number, short_text(describe_error(failure))))
        return journal.entry_for(operation, "error" if is_last else "retry", error=error)


def _mistake_in(error: BaseException) -> PauseReason | None:
    """The mistake for which a step or one of its tasks was interrupted; None if there is none."""
    if isinstance(error, BaseExceptionGroup):
        parts = cast("BaseExceptionGroup[BaseException]", error).exceptions
        return next(filter(None, map(_mistake_in, parts)), None)
    if isinstance(error, Interrupted) and error.pause is not None:
        return PauseReason(error.pause.reason, error.pause.error or error)
    return None
