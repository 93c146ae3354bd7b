"""Keeps `WorkflowState.history`, which Django's tasks show as their workers, times and errors.

It costs a commit before each attempt, so only the jobs with `WorkflowType.keeps_history` have it.
"""

from msgspec.structs import replace

from casty_trio._workflows.records import MAX_HISTORY, AttemptRecord, WorkflowState
from casty_trio._workflows.steps.attempts import Attempt, Failed
from casty_trio._workflows.worker.run.tracebacks import traceback_of
from casty_trio.errors import RetryAfter


def record_start(state: WorkflowState, attempt: Attempt, now: float) -> None:
    state.history = (*state.history, AttemptRecord(state.node, now))[-MAX_HISTORY:]
    attempt.history = state.history


def record_end(state: WorkflowState, attempt: Attempt) -> None:
    """Add the error of an attempt to its record. One that has not run, or was postponed, loses the record."""
    if not attempt.history or attempt.history != state.history:  # its start was not stored
        return
    error = attempt.result.error if isinstance(attempt.result, Failed) else attempt.error
    if not attempt.is_admitted or isinstance(error, RetryAfter):
        state.history = state.history[:-1]
    elif error is not None:
        state.history = with_error(state.history, attempt.mask_error(error))


def with_error(history: tuple[AttemptRecord, ...], error: BaseException) -> tuple[AttemptRecord, ...]:
    """Return a history whose last attempt has failed."""
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    return (*history[:-1], replace(history[-1], error_class=path, traceback=traceback_of(error)))
