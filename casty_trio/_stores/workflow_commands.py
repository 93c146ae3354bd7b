"""The commands and searches with which entities and inspectors reach workflows, without loading `_workflows`."""

from typing import Final, Literal

import msgspec

from casty_trio._base.interfaces.workflow_handle import WorkflowStatus
from casty_trio._stores.records import StoredMessage
from casty_trio._wire.serialization.types.secret_values import WithEncodedValues

SCHEDULE_TYPE: Final = "casty_trio.Schedule"
"""The name of the entity type of schedules. The id of an entity is the name of its schedule."""

COMMAND: Final = "casty_trio.RunCommand"
"""A command starts with a name and a version like any stored message, so that tools can show it."""

FAILING_AFTER: Final = 600.0
"""Seconds of retries after which a step is logged as an error, and shown as a problem."""

Action = Literal["start", "send", "cancel", "resume", "retry", "reply", "watch", "delete"]
"""The changes of a run that need no claim.

| Action | Effect |
| --- | --- |
| ``start`` | adds a run; ``body`` is its `RunRow.start` |
| ``send`` | adds an event, within `MAX_UNREAD` and `MAX_UNREAD_BYTES` unless it comes from the outbox |
| ``cancel`` | adds an event; a run without a state and an owner ends as cancelled instead, without an outcome |
| ``resume``, ``reply`` | adds an event, unless the run has never been taken |
| ``retry`` | replaces a failed or cancelled run by a new one like it; deletes its ended descendants, to free their ids |
| ``watch`` | lets the sender wait for the outcome; only in a commit |
| ``delete`` | removes the run with its journal and its events, and frees its place; its waiters get ``unknown`` |
"""


class RunCommand(WithEncodedValues, frozen=True, omit_defaults=True):
    """A request of a handle, an entity, the outbox or another run.

    Attributes:
        kind: the name of the workflow type.
        run_id: for a start, the random id of the new run; if the run exists with this id, the verdict is ``done`` again.
            Otherwise, it restricts the command to that run; empty for any.
        call_id: for ``reply``, the call that it ends. In a commit, the sender gets the verdict as a reply with this id.
        waits: whether the sender of a start gets the outcome of the run instead of ``done``, as with ``watch``.
        held_queues: the queues of the sender of ``watch``, and of its ancestors.
        queue: the queue of a start; empty for none. So is ``key``.
        delay: seconds from now before which the new run is not due.
        not_before: the same, as a time.
        retention: seconds for which the run is kept if the store itself cancels it.
        reuse_id: whether the start replaces an ended run.
        unique_value: the new run absorbs later starts with this value until it is taken or cancelled; empty for none.
        is_forced: whether a ``cancel`` ends the run if no worker can. Its descendants then get the same command.
        token: makes the command safe to repeat. After ``done`` or ``exists``, a repetition only gets the same verdict.
            It may end with ``#`` and a round. Then ``done`` holds for all rounds, and ``exists`` only for this one.
        fingerprint: a hash of the request, which a repetition must have, too.
        keep: the lifetime of the token; see `StoredReply.keep`. So is ``message``.
        position: the row of the outbox that has brought the command, and is deleted with it; 0 for none.
    """

    action: Action
    kind: str
    id: str
    body: bytes = b""
    run_id: str = ""
    call_id: str = ""
    waits: bool = False
    held_queues: tuple[str, ...] = ()
    queue: str = ""
    key: str = ""
    priority: int = 0
    delay: float = 0.0
    not_before: float = 0.0
    retention: float = 0.0
    reuse_id: bool = False
    unique_value: str = ""
    is_forced: bool = False
    token: str = ""
    fingerprint: bytes = b""
    keep: int = 0
    message: int = 0
    position: int = 0


class Order(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of the commands ``cancel`` and ``resume``: the options of these methods of `WorkflowHandle`.

    Attributes:
        is_from_parent: a parent repeats its cancellation after each replay, which must not resume a paused child.
    """

    force: bool = False
    accept_stored: bool = False
    is_from_parent: bool = False


class RunQuery(msgspec.Struct, frozen=True, omit_defaults=True):
    """A search for runs. An empty field matches all.

    Attributes:
        prefix: the start of the id.
        since: the earliest time of the start; ``until`` is the first time that is too late.
        failing_for: the minimum number of seconds since `RunCommit.failing_since`.
        is_flooded: whether only the runs with a full inbox match.
        after: if it is not None, the runs of ``kind`` with greater ids are returned, in the order of the ids.
        before: otherwise, the runs with lower numbers are returned, the newest first.
    """

    kind: str = ""
    statuses: tuple[WorkflowStatus, ...] = ()
    queue: str = ""
    key: str = ""
    id: str = ""
    prefix: str = ""
    since: float | None = None
    until: float | None = None
    failing_for: float | None = None
    is_hung: bool = False
    is_flooded: bool = False
    after: str | None = None
    before: int = 0
    limit: int = 100


WorkflowAction = Literal["retry", "resume", "cancel"]


class BulkAction(msgspec.Struct, frozen=True):
    """An action, with the search for the workflows that it has not reached yet."""

    action: WorkflowAction
    query: RunQuery
    order: Order


def stored_command(command: RunCommand) -> StoredMessage:
    """Return the message with which a commit appends a command to the outbox."""
    return StoredMessage(command.kind, command.id, msgspec.msgpack.encode((COMMAND, 1, command)), is_command=True)
