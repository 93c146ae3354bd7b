"""The outcomes by which calls and asks are counted."""

from typing import Final

CALL_OUTCOMES: Final = ("ok", "application_error", "refused", "failed")
"""The outcomes of a handler: it has returned, raised an `ApplicationError`, not handled the message, or failed."""

ASK_OUTCOMES: Final = (
    "ok",
    "application_error",
    "cancelled",
    "timeout",
    "failed",
    "refused",
    "overloaded",
    "store_unavailable",
    "lost",
)
"""The outcomes of an ask; ``docs/reference/metrics.md`` names the errors of each."""

STEP_OUTCOMES: Final = ("ok", "application_error", "failed", "cancelled")
"""The outcomes of an attempt of a step. An attempt that exceeds its time limit has failed."""

WORKFLOW_ENDS: Final = ("completed", "failed", "cancelled")
"""The statuses of a workflow that has ended."""
