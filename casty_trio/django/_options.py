"""The checked ``QUEUES`` and ``OPTIONS`` of a backend."""

from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

from casty_trio._base.restart_strategies import Backoff
from casty_trio._base.validation import as_seconds, check_count, check_given, check_seconds
from casty_trio._workflows.queue_options import Queue
from casty_trio._workflows.records import MAX_HISTORY
from casty_trio._workflows.steps.decorator import FOR_A_DAY
from casty_trio._workflows.workflow_options import WorkflowOptions
from casty_trio.errors import SettingsError

DEFAULTS: Final[Mapping[str, Any]] = {
    "ATTEMPTS": 1,
    "BACKOFF": FOR_A_DAY.backoff,
    "TIMEOUT": 3600.0,
    "RETENTION": WorkflowOptions().retention,
    "LIMITS": {},
}


class TaskOptions(NamedTuple):
    """`TaskBackend` describes the options. The first queue also takes the tasks that name none of the others."""

    attempts: int
    backoff: Backoff
    timeout: float
    retention: float
    queues: tuple[Queue, ...]


def read_options(queues: Collection[str], given: Mapping[str, Any]) -> TaskOptions:
    """Check the settings of a backend, or raise a `SettingsError`."""
    for name in given.keys() - DEFAULTS.keys():
        raise SettingsError(f"the backend has no option {name!r}: its options are {', '.join(DEFAULTS)}")

    options = {**DEFAULTS, **given}
    check_count("ATTEMPTS", options["ATTEMPTS"], 1, MAX_HISTORY)
    check_given("BACKOFF", options["BACKOFF"], Backoff)
    check_given("LIMITS", options["LIMITS"], dict)
    for name in ("TIMEOUT", "RETENTION"):
        options[name] = as_seconds(options[name])
        check_seconds(name, options[name], positive=True)

    limits: dict[str, int] = options["LIMITS"]
    # "default" comes first, because the first queue becomes the default queue of each task's job.
    names = sorted(queues or {"default", *limits}, key=lambda name: (name != "default", name))
    for name in limits.keys() - names:
        raise SettingsError(f"LIMITS names the queue {name!r}: add it to QUEUES")
    declared = tuple(Queue(limit=limits.get(name), name=name) for name in names)
    return TaskOptions(options["ATTEMPTS"], options["BACKOFF"], options["TIMEOUT"], options["RETENTION"], declared)
