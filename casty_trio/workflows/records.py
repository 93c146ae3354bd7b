"""The stored data of a workflow: a small state, and one `JournalEntry` for each finished operation of ``run``.

An operation has a *key* that consists of its branch, its name and a count, such as ``gather#1/0/charge#2``. Later
attempts of a step add their number: ``charge#1@2``.
"""

from __future__ import annotations

from datetime import UTC, datetime
from hashlib import sha256
from typing import Final, Literal, TypeAlias

import msgspec

from casty_trio.entities.application_errors import ErrorCodec
from casty_trio.entities.messages import Raised, Returned
from casty_trio.errors import WorkflowCancelled
from casty_trio.model.traced_message import TraceContext
from casty_trio.model.workflow import WorkflowInfo, WorkflowStatus
from casty_trio.serialization.type_names import message

MOST_BYTES: Final = 2 * 1024 * 1024
"""The size of one value in the journal, and of all messages that wait: half of the default limit for a message."""

MOST_CHARACTERS: Final = 2_000
"""The length of a reason, and of the text for a failure."""

START: Final = "start"
"""The key of the first entry, which contains the argument of ``run``."""

Kind: TypeAlias = Literal["start", "step", "backoff", "call", "result", "sleep", "receive", "value"]
"""The kinds of operations. ``result`` waits for another workflow; ``value`` is the time or a random value."""

Outcome: TypeAlias = Literal["ok", "error", "retry", "timeout", "cancelled"]
"""``error`` is raised in ``run``. ``retry`` is a failed attempt of a step, and another one follows."""


class Operation(msgspec.Struct, frozen=True, omit_defaults=True):
    """Something that ``run`` has begun.

    Attributes:
        name: describes it for people, such as ``charge`` or ``receive Approval``.
        began: seconds since 1970.
        fingerprint: a hash of the arguments of a step or a call.
    """

    key: str
    kind: Kind
    name: str
    began: float
    fingerprint: bytes = b""


@message("casty_trio.WorkflowEntry")
class JournalEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """The end of an operation: one event of the workflow's entity.

    Attributes:
        ended: seconds since 1970.
        value: the encoded result, argument or message.
        error: the error, for the outcomes ``error`` and ``retry``.
    """

    operation: Operation
    ended: float
    outcome: Outcome = "ok"
    value: bytes = b""
    error: Raised | None = None


class Wait(msgspec.Struct, omit_defaults=True):
    """An operation whose end a stored message or timer brings, so that the workflow can leave the memory.

    Attributes:
        until: when its timer is due, in seconds since 1970; None without a timer.
        last_message: if the timeout of a ``receive`` is over, the number of the last message that came in time.
        is_set_aside: whether the message of a call is set aside.
    """

    operation: Operation
    until: float | None = None
    last_message: int | None = None
    is_set_aside: bool = False


class ResultWatcher(msgspec.Struct, frozen=True):
    """Another workflow that waits for the result, and the id of its call."""

    type_name: str
    workflow_id: str
    call_id: str


@message("casty_trio.WorkflowState")
class WorkflowState(msgspec.Struct, omit_defaults=True):
    """The state of a workflow's entity. Times are seconds since 1970.

    Attributes:
        run_id: a random id, because the id of the workflow may be used again; empty before the start.
        reason: why it is paused or has failed.
        changed: the time of the last entry, or change of the status.
        entries: the length of the journal.
        waits: by key.
        inbox: the messages that were not received yet, with their numbers.
        messages: the number of the last message.
        is_awake: whether ``run`` may have something to do. Then the timer of `WorkflowHost.review` exists.
        is_cancelled: whether ``cancel`` was called.
        shielded: the keys of the shielded steps that may have begun, and have no entry yet.
        replays: the number of replays that have begun since the last progress.
        paused_on: the uid of the node that has paused it. Another node tries it again, unless this is 0.
        outcome: the result or the error, after the end.
        trace: the span of the start; None outside a trace.
    """

    run_id: str = ""
    status: WorkflowStatus = "running"
    reason: str = ""
    started: float = 0.0
    changed: float = 0.0
    entries: int = 0
    waits: dict[str, Wait] = {}
    inbox: list[tuple[int, bytes]] = []
    messages: int = 0
    watchers: list[ResultWatcher] = []
    is_awake: bool = False
    is_cancelled: bool = False
    shielded: list[str] = []
    replays: int = 0
    paused_on: int = 0
    outcome: Returned | Raised | None = None
    trace: TraceContext | None = None

    @property
    def has_ended(self) -> bool:
        return self.outcome is not None

    @property
    def calls(self) -> list[Wait]:
        """The calls that wait for their replies."""
        return [wait for wait in self.waits.values() if wait.operation.kind == "call"]

    def call_id(self, key: str) -> str:
        """The id of a step or a call."""
        return sha256(f"{self.run_id} {key}".encode()).hexdigest()[:32]

    def info(self) -> WorkflowInfo:
        started, changed = datetime.fromtimestamp(self.started, UTC), datetime.fromtimestamp(self.changed, UTC)
        waits_for = tuple(wait.operation.name for wait in self.waits.values())
        return WorkflowInfo(self.status, started, changed if self.has_ended else None, self.reason, waits_for)


_CANCELLED: Final = ("casty_trio.WorkflowCancelled",)


def short_text(text: str) -> str:
    """A text that can be stored and sent, whatever an exception of the program contains."""
    short = text if len(text) <= MOST_CHARACTERS else text[:MOST_CHARACTERS] + "..."
    return short.encode(errors="backslashreplace").decode()


def cancelled(text: str) -> Raised:
    """The outcome of a cancelled workflow."""
    return Raised(_CANCELLED, short_text(text), b"", {})


def decode_error(errors: ErrorCodec, raised: Raised) -> Exception:
    """Create the error of an entry, or of an ended workflow."""
    return WorkflowCancelled(raised.text) if raised.classes == _CANCELLED else errors.decode(raised)
