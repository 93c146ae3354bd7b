"""Reports the failures of workflows to Sentry, if the program has called ``sentry_sdk.init``.

The SDK is not imported here. A program that does not use it pays for a look-up in `sys.modules`.
"""

import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from casty_trio._workflows.steps.middleware import StepAttempt


class SentryScope:
    """The tags and breadcrumbs of one run or attempt. It starts as a copy of the caller's, so no other job sees them.

    It outlives its attempt, because only a later commit decides whether the failure is the last one.
    """

    def __init__(self, sdk: Any, type_name: str, workflow_id: str) -> None:
        self._sdk = sdk
        self._isolated = sdk.get_isolation_scope().fork()
        self._current = sdk.get_current_scope().fork()
        self._isolated.clear_breadcrumbs()
        self._isolated.set_tags({"workflow.type": type_name, "workflow.id": workflow_id})
        self._isolated.add_event_processor(_remove_own_variables)

    @contextmanager
    def use(self) -> Generator[None]:
        with self._sdk.scope.use_isolation_scope(self._isolated), self._sdk.scope.use_scope(self._current):
            yield

    @contextmanager
    def around(self, attempt: StepAttempt) -> Generator[None]:
        """The middleware that runs an attempt in this scope."""
        self._isolated.set_tags({"workflow.step": attempt.step, "workflow.attempt": str(attempt.number)})
        with self.use():
            yield

    @contextmanager
    def reporting(self, message: str, error: BaseException) -> Generator[None]:
        """Send one event. The block logs the same failure, so the events that the SDK makes from its logs are dropped."""
        with self.use(), self._sdk.new_scope() as scope:
            scope.set_context("workflow", {"problem": message})
            self._sdk.capture_exception(error)
            scope.add_event_processor(_drop)
            yield


def new_sentry_scope(type_name: str, workflow_id: str) -> SentryScope | None:
    """Return a scope for a workflow; None without an initialized SDK of version 2 or later."""
    sdk: Any = sys.modules.get("sentry_sdk")
    return SentryScope(sdk, type_name, workflow_id) if hasattr(sdk, "get_isolation_scope") and sdk.is_initialized() else None


def _drop(_event: object, _hint: object) -> None:
    return None


def _remove_own_variables(event: Any, _hint: object) -> Any:
    """Remove the local variables of this package's frames. They contain encoded arguments, whose secrets are readable."""
    for section in ("exception", "threads"):
        for value in event.get(section, {}).get("values", ()):
            for frame in value.get("stacktrace", {}).get("frames", ()):
                if str(frame.get("module")).startswith("casty_trio."):
                    frame.pop("vars", None)
    return event
