"""Builds the commands that start workflows, and turns the verdicts of the store into errors."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final

from casty_trio._base.validation import check_count, check_flag
from casty_trio._durable.entities.context import seconds_until
from casty_trio._stores.runs.records import MAX_UNREAD, MAX_UNREAD_BYTES, MAX_WAITERS, Action, RunCommand, Verdict
from casty_trio._workflows.queues.queue_options import check_stored_text
from casty_trio._workflows.records import RunStart, encode_record
from casty_trio._workflows.workflow_options import WorkflowOptions
from casty_trio.errors import InvalidCallError, UnknownWorkflowError, WorkflowInboxFullError

MAX_PRIORITY: Final = 2**31 - 1


def start_command(
    options: WorkflowOptions,
    workflow_id: str,
    run_id: str,
    start: RunStart,
    *,
    key: str | None = None,
    priority: int = 0,
    delay: float | timedelta | datetime | None = None,
    reuse_id: bool = False,
) -> RunCommand:
    """Check the keywords of `WorkflowHandle.start` against the options of the class, and return the command.

    Raises:
        InvalidCallError: they do not fit the queue of the class.
        SettingsError: a value is not allowed.
    """
    check_flag("reuse_id", reuse_id)
    check_count("priority", priority, -MAX_PRIORITY, MAX_PRIORITY)
    if key is not None:
        check_stored_text("key", key)
    if options.queue is None and (key is not None or priority):
        raise InvalidCallError(f"key= and priority= need a queue: add queue=Queue(...) to the keywords of {options.name}")
    if options.queue is not None and options.queue.limit_per_key is not None and key is None:
        raise InvalidCallError(f"the queue of {options.name} has limit_per_key=, so each start needs key=, such as a tenant")
    seconds = 0.0 if delay is None else float(seconds_until("delay", delay, 0.0))
    return RunCommand(
        "start",
        options.name,
        workflow_id,
        encode_record(start),
        run_id,
        queue=options.queue_name,
        key=key or "",
        priority=priority,
        delay=0.0 if isinstance(delay, datetime) else seconds,
        not_before=delay.timestamp() if isinstance(delay, datetime) else 0.0,
        retention=float(options.retention),
        reuse_id=reuse_id,
    )


def unknown_workflow(name: str) -> UnknownWorkflowError:
    """Return the error for a workflow that does not exist. ``name`` is its type and its id, with a slash between them."""
    return UnknownWorkflowError(f"there is no workflow {name}: start it first. An ended one is kept only for its retention")


def error_of(action: Action, name: str, verdict: Verdict) -> UnknownWorkflowError | WorkflowInboxFullError | None:
    """Return the error that the sender of a command for the workflow ``name`` gets, if any."""
    if verdict == "unknown":
        return unknown_workflow(name)
    if verdict != "full":
        return None
    if action == "watch":
        return WorkflowInboxFullError(
            f"{MAX_WAITERS} workflows wait for the result of {name} already: let an entity pass it on"
        )
    return WorkflowInboxFullError(
        f"the workflow {name} has not received its messages, and keeps at most {MAX_UNREAD} or {MAX_UNREAD_BYTES} bytes: "
        "send this one later, or let run receive them"
    )
