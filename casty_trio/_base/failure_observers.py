"""The hooks through which tests notice failed actors, jobs and workflows."""

from collections.abc import Callable
from typing import Any, Protocol

from casty_trio._base.refs.ref import ActorRef


class RunObserver(Protocol):
    """Lets a test notice the failed jobs and workflows that nobody has looked at. ``name`` is ``Type/id``.

    ``start`` is the encoded start, which ``retry()`` keeps. It tells a retry from another run with the same id.
    """

    def on_failure(self, name: str, start: bytes, ref: ActorRef[Any], failure: Exception) -> None: ...

    def on_read(self, name: str) -> None: ...

    def on_success(self, name: str, start: bytes) -> None: ...


run_observers: list[RunObserver] = []


def notify_failure_read(kind: str, workflow_id: str) -> None:
    """Report to `run_observers` that the program has got the error of a failed run."""
    for observer in tuple(run_observers):
        observer.on_read(f"{kind}/{workflow_id}")


FailureObserver = Callable[[ActorRef[Any], Exception], None]

failure_observers: list[FailureObserver] = []
"""Functions that are called with the ref of a failed actor and the exception, in the thread of the actor's system or client.
Tests use them to notice failures in every system and client of the process.
"""


def notify_failure_observers(ref: ActorRef[Any], failure: Exception) -> None:
    """Pass an actor's failure to each function in `failure_observers`, by which tests notice failed actors."""
    for observer in tuple(failure_observers):
        observer(ref, failure)
