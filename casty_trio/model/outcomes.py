"""The outcomes by which calls and asks are counted."""

from typing import Final

CALL_OUTCOMES: Final = ("ok", "application_error", "refused", "failed")
"""The ends of a handler: it has returned, raised an `ApplicationError`, not known the message, or failed."""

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
"""The ends of an ask; ``docs/reference/metrics.md`` names the errors of each."""

STEP_OUTCOMES: Final = ("ok", "application_error", "failed", "cancelled")
"""The ends of an attempt of a step. An attempt that exceeds its time limit has failed."""

WORKFLOW_ENDS: Final = ("completed", "failed", "cancelled")
"""The statuses of a workflow that has ended."""
