"""Decides what follows a failed attempt of a step: a retry after a back-off, an error for ``run``, or a pause (F9).

Failed attempts are in `WorkflowState.failures`, and not in the journal, because ``run`` never sees them. As entries, the
attempts during an outage would fill the journal, and slow each replay down.
"""

from __future__ import annotations

from random import Random
from typing import Final

from casty_trio._base.failures import describe_error, leaf_errors
from casty_trio._base.held_calls import hold
from casty_trio._workflows.failure_reports import WorkflowFailureReporter
from casty_trio._workflows.records import StepFailure, WorkflowState, short_text
from casty_trio._workflows.replay.execution import PauseReason
from casty_trio._workflows.steps.attempts import Attempt, Failed
from casty_trio.errors import NonRetryableError, RetryAfter, StepFailedError

STEP_REMEDY: Final = "Correct the cause, and call resume() or deploy"


def retry_or_give_up(
    state: WorkflowState, attempt: Attempt, failed: Failed, now: float, rng: Random, reporter: WorkflowFailureReporter
) -> StepFailedError | None:
    """Record a failed attempt in the state, with the time of the next attempt or the reason why the step is paused.

    Returns:
        The error that ends the step, after its last attempt with ``on_failure="raise"``. Otherwise None: it stays open.
    """
    error = failed.error
    options = attempt.work.options
    failure = state.failures.setdefault(attempt.number, StepFailure())
    failure.calls = failed.calls or failure.calls
    if isinstance(error, RetryAfter):
        failure.due = now + max(0.0, error.seconds)
        return None
    failure.attempts = attempt.attempt
    cause = state.last_failure = short_text(describe_error(error))
    is_final = failed.is_mistake or any(isinstance(each, NonRetryableError) for each in leaf_errors(error))
    if not is_final and attempt.attempt < options.attempts:
        failure.due = now + options.backoff.delay(attempt.attempt, rng)
        hold(reporter.report_failure, attempt, error, "is repeated")
    elif options.on_failure == "raise" and not failed.is_mistake:
        hold(reporter.report_failure, attempt, error, "was the last one")
        return StepFailedError(attempt.title, attempt.attempt, cause, type(error).__name__)
    else:
        last = f"attempt {attempt.attempt} of the step {attempt.title} has failed, and was the last one: {cause}"
        reason = str(error) if failed.is_mistake else f"{last.removesuffix('.')}. {STEP_REMEDY}"
        # Only the first paused step stores its full reason, so that the state stays small.
        is_first = not any(each.reason for each in state.failures.values())
        failure.reason = short_text(reason) if is_first else f"the step {attempt.title} has failed"
        if is_first:
            hold(reporter.report_pause, PauseReason(reason, error))
    return None
