"""The stored data of a workflow: a small state, and a journal.

Each `JournalEntry` is one *input* of ``run``, such as the result of a step, together with the operations that ``run`` has
opened in response. An operation is open until a later entry has its number.
"""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime
from enum import Enum
from typing import Final, Literal, TypeAlias

import msgspec

from casty_trio._base.interfaces.workflow_handle import WorkflowInfo, WorkflowStatus
from casty_trio._base.refs.traced_message import TraceContext
from casty_trio._durable.entities.application_errors import ErrorCodec
from casty_trio._durable.entities.messages import Raised, Returned
from casty_trio._wire.serialization.stored.state_codec import stored_name
from casty_trio._wire.serialization.types.secret_values import WithEncodedValues
from casty_trio._wire.serialization.types.type_names import message
from casty_trio._workflows.loop.timers import length_of
from casty_trio._workflows.queues.records import Ticket
from casty_trio.errors import AwaitedWorkflowCancelledError

MAX_BYTES: Final = 2 * 1024 * 1024
"""The maximum size of one value in the journal, and of a workflow's whole inbox: half the default limit for a message."""

MAX_CHARACTERS: Final = 2_000
"""The maximum length of a stored error message, or of the reason for a pause."""

MAX_WARNINGS: Final = 10
"""The maximum number of warnings in the state of a workflow. Older ones are only in the log."""

OperationKind: TypeAlias = Literal["step", "call", "child", "result", "receive", "patch"]
"""``result`` waits for an independent workflow. ``patch`` records that ``patched`` was true, and is never open."""

EntryKind: TypeAlias = Literal["start", "ok", "error", "cancelled", "refused", "timer", "cancel", "resume", "deploy", "more"]
"""The inputs of ``run``.

| Kind | Meaning |
| --- | --- |
| ``start`` | ``value`` is the argument of ``run``; for a schedule, ``due`` is the planned time, ``name`` its zone |
| ``ok``, ``error``, ``cancelled`` | the operation ``number`` has ended |
| ``refused`` | the called entity has not run the method; replays ignore this call, and make a new one |
| ``timer`` | the timers for the time ``due`` have fired |
| ``cancel`` | ``cancel()`` was called |
| ``resume`` | the workflow has continued after a pause; ``numbers`` are the operations that no replay has to find |
| ``deploy`` | a replay has taken another path than before; ``numbers`` are the operations that it has moved |
| ``more`` | no input: further operations that were opened in response to earlier entries |
"""


class Operation(msgspec.Struct, frozen=True, omit_defaults=True):
    """A step, a call, a child or a ``receive`` that ``run`` has started.

    Attributes:
        number: counts the operations of the workflow, from 1.
        name: such as ``charge``, ``Stock/tea.reserve`` or ``receive Approval``.
        arguments: a MessagePack map of the encoded arguments; empty if they are large.
        digest: for large arguments, a hash of their encoding, followed by the `fingerprint` of their values.
        fields: two bytes of a hash for each field of the arguments' classes. An encoding leaves out defaults, so it does not
            show whether its release had a field.
        after: the number of the preceding operation of its task; 0 for none.
        repeats: the number of the step with an unknown outcome whose ``call_id`` it takes; usually 0.
        target: the type and the id of a child.
        is_compensation: whether a saga has run it.
        upcasters: the number of upcasters that the class of each argument had, if any.
    """

    number: int
    kind: OperationKind
    name: str
    arguments: bytes = b""
    digest: bytes = b""
    fields: bytes = b""
    after: int = 0
    repeats: int = 0
    target: tuple[str, str] | None = None
    is_compensation: bool = False
    upcasters: dict[str, int] = {}


class Wait(msgspec.Struct, frozen=True, array_like=True):
    """A sleep or a timeout that ``run`` has started. Its times are seconds since 1970."""

    start: float
    end: float
    is_timeout: bool

    @property
    def length(self) -> float:
        return length_of(self.start, self.end)


@message("casty_trio.WorkflowEntry")
class JournalEntry(msgspec.Struct, omit_defaults=True):
    """One event of the workflow's entity. `EntryKind` describes the fields of each kind.

    Attributes:
        at: seconds since 1970; never less than in the previous entry.
        name: the name of the operation that has ended, for people.
        attempts: the attempts of the step that has ended, if there were several.
        opened: the operations that ``run`` has started in response.
        timers: the number of timers for which ``run`` waits afterwards; -1 if it was paused, and has not seen the entry.
        waits: the waits that ``run`` has started in response. The waits of a journal are numbered from 1.
        ended_waits: the numbers of the waits that have fired or were cancelled.
        resized_waits: those of them that have fired while the code gave the sleep another length.
        is_forced: whether a ``resume`` was forced.
        accepted: the operations that a replay finds whatever their arguments are, after a ``resume`` with ``accept_stored``.
        usage: the usage of all attempts of the step that has ended.
    """

    kind: EntryKind
    at: float
    number: int = 0
    name: str = ""
    value: bytes = b""
    error: Raised | None = None
    attempts: int = 0
    due: float = 0.0
    numbers: tuple[int, ...] = ()
    opened: tuple[Operation, ...] = ()
    timers: int = 0
    waits: tuple[Wait, ...] = ()
    ended_waits: tuple[int, ...] = ()
    resized_waits: tuple[int, ...] = ()
    is_forced: bool = False
    accepted: tuple[int, ...] = ()
    usage: dict[str, int] = {}


class Phase(Enum):
    """The phases of a workflow. `NEXT_PHASES` has the transitions.

    | Phase | Meaning | The timer ``review`` |
    | --- | --- | --- |
    | `NEW` | not started | none |
    | `QUEUED` | waits for the end of its delay, or for its first place; has no journal yet | none |
    | `WORKING` | steps run, or have to start | starts them again after a crash or a move |
    | `WAITING` | only stored messages and timers can wake ``run`` | looks at open calls and paused steps, if there are any |
    | `PAUSED` | ``run`` cannot continue | tries again if another process has the workflow by then |
    | `ENDED` | has an outcome | deletes it after the retention |
    """

    NEW = "new"
    QUEUED = "queued"
    WORKING = "working"
    WAITING = "waiting"
    PAUSED = "paused"
    ENDED = "ended"


_STARTED: Final = frozenset({Phase.WORKING, Phase.WAITING, Phase.PAUSED, Phase.ENDED})
NEXT_PHASES: Final = {
    Phase.NEW: _STARTED | {Phase.QUEUED},
    Phase.QUEUED: _STARTED | {Phase.QUEUED},
    Phase.WORKING: _STARTED,
    Phase.WAITING: _STARTED,
    Phase.PAUSED: _STARTED,
    Phase.ENDED: frozenset[Phase](),
}


class StepFailure(msgspec.Struct, omit_defaults=True):
    """The failed attempts of an open step. They are a part of the state, so they do not fill the journal.

    Attributes:
        attempts: the number of failed attempts.
        due: the time of the next attempt; 0 once it has come.
        reason: why the step is paused; empty while it has attempts left.
        calls: the entity calls that these attempts have made, encoded, so that the next one does not repeat their effects.
        usage: the usage of these attempts, and of those that were postponed or cancelled.
    """

    attempts: int = 0
    due: float = 0.0
    reason: str = ""
    calls: bytes = b""
    usage: dict[str, int] = {}


class OpenOperation(msgspec.Struct, frozen=True, omit_defaults=True):
    """The summary of an open operation, for people who look at the state.

    Attributes:
        limit: the limit for which a step has waited at the last commit, such as ``rate geocoder``; usually empty.
    """

    number: int
    kind: OperationKind
    name: str
    started: float
    limit: str = ""


class Message(msgspec.Struct, frozen=True, array_like=True):
    """A message that waits for ``receive``.

    Attributes:
        after: the time of its arrival, if the workflow was paused and had an overdue timer; otherwise 0. Timers that were
            due before it fire before the message is received.
    """

    encoded: bytes
    after: float = 0.0


class StartOptions(msgspec.Struct, frozen=True, omit_defaults=True):
    """The queue key, the priority and the delay with which a workflow is started.

    Attributes:
        delay: seconds.
        not_before: the end of the delay, if it was given as a point in time.
        ticket: the request for a place that the sender has sent to the queue itself, if any. Stored starts reach their
            workflows in any order, so only the sender can keep their order in the queue (J2).
    """

    key: str = ""
    priority: int = 0
    delay: float = 0.0
    not_before: float = 0.0
    ticket: Ticket | None = None


PLAIN_START: Final = StartOptions()


class PendingStart(WithEncodedValues, frozen=True, omit_defaults=True):
    """The argument and the options of a start, which are kept while the workflow waits for its queue or its delay.

    If a schedule has started it, ``planned`` is the planned time, and ``zone`` the name of its time zone.
    """

    argument: bytes
    options: StartOptions
    planned: float = 0.0
    zone: str = ""

    def entry(self, now: float) -> JournalEntry:
        return JournalEntry("start", now, name=self.zone, value=self.argument, due=self.planned)


class PlaceStatus(Enum):
    """Whether a workflow has a place in its queue.

    The transitions are `REQUESTED` -> `HELD` -> `GIVEN_UP` -> `REQUESTED`. Steps start only while it is `HELD`.
    """

    REQUESTED = "requested"
    HELD = "held"
    GIVEN_UP = "given up"


class Place(msgspec.Struct, omit_defaults=True):
    """A workflow's own record of the place that it has requested, holds or has given up in its queue.

    Attributes:
        resumes: whether it was resumed while it had no place. That takes effect with the admission.
        force: the ``force=`` of this resume.
        accept_stored: its ``accept_stored=``.
    """

    ticket: Ticket
    status: PlaceStatus = PlaceStatus.REQUESTED
    resumes: bool = False
    force: bool = False
    accept_stored: bool = False


class Caller(msgspec.Struct, frozen=True, omit_defaults=True):
    """Another workflow that waits for this one's outcome. ``queues`` are those in which it or an ancestor has a place."""

    type_name: str
    workflow_id: str
    call_id: str
    queues: tuple[str, ...] = ()


class ScheduledStart(WithEncodedValues, frozen=True, omit_defaults=True):
    """The request of a schedule to start a workflow.

    Attributes:
        schedule: the name of the schedule.
        planned: the planned time, in seconds since 1970.
        zone: the name of the time zone in which ``run`` gets that time.
        argument: the encoded argument; empty for that of `WorkflowType.scheduled_argument`.
    """

    schedule: str
    planned: float
    zone: str
    argument: bytes = b""
    key: str | None = None
    priority: int = 0


@message("casty_trio.WorkflowState")
class WorkflowState(msgspec.Struct):  # with omit_defaults, the index would lack the status "running"
    """The state of a workflow's entity. Times are seconds since 1970.

    Attributes:
        run_id: a random id, because the id of the workflow may be used again.
        status: the phase for users. It is also ``paused`` while only one step or call cannot continue.
        reason: why it is paused or has failed.
        changed: the time of the last entry, or change of the status.
        entries: the length of the journal.
        turn: counts the transactions that have changed the run in memory. If `RunLoader.turn` differs, it is loaded again.
        open: the oldest open operations.
        open_count: the number of all open operations.
        calls: the number of open calls.
        timer: the time of the next timer of ``run``; 0 for none.
        alarm: the time for which the stored timer is set: for ``timer``, or for the next attempt of a step.
        failures: by the number of the step.
        last_failure: the last failure of one of these steps.
        set_aside: whether the message of a call is set aside.
        inbox: the messages that were not received yet.
        watchers: the workflows that wait for its result.
        parent: the workflow that has started it as a child.
        cancels: 1 after ``cancel`` was called.
        warnings: the newest `MAX_WARNINGS` different warnings.
        has_attempts: whether steps may run now.
        crashes: how often steps were interrupted since the last progress.
        paused_on: the uid of the node that has paused it, or one of its steps. Another node tries again, unless it is 0.
        result: the result, after a successful end.
        error: the error, after any other end. One field for both would be a union, which makes each commit slower.
        trace: the span of the start; None outside a trace.
        pending: its start, in `Phase.QUEUED`. Then ``timer`` is the end of its delay.
        place: its place in its queue; None without a queue, and after the end.
        usage: the sums of ``ctx.record_usage`` in all attempts that have ended.
    """

    run_id: str = ""
    phase: Phase = Phase.NEW
    status: WorkflowStatus = "running"
    reason: str = ""
    started: float = 0.0
    changed: float = 0.0
    entries: int = 0
    turn: int = 0
    open: list[OpenOperation] = []
    open_count: int = 0
    calls: int = 0
    timer: float = 0.0
    alarm: float = 0.0
    failures: dict[int, StepFailure] = {}
    last_failure: str = ""
    set_aside: bool = False
    inbox: list[Message] = []
    watchers: list[Caller] = []
    parent: Caller | None = None
    cancels: int = 0
    warnings: tuple[str, ...] = ()
    has_attempts: bool = False
    crashes: int = 0
    paused_on: int = 0
    result: Returned | None = None
    error: Raised | None = None
    trace: TraceContext | None = None
    pending: PendingStart | None = None
    place: Place | None = None
    usage: dict[str, int] = {}

    def enter(self, phase: Phase) -> None:
        assert phase in NEXT_PHASES[self.phase], (self.phase, phase)
        self.phase = phase

    @property
    def outcome(self) -> Returned | Raised | None:
        return self.result or self.error

    @property
    def has_ended(self) -> bool:
        return self.phase is Phase.ENDED

    @property
    def has_run(self) -> bool:
        """Whether ``run`` has started, and has not ended. It is also False after an operator has deleted the workflow."""
        return self.phase in (Phase.WORKING, Phase.WAITING, Phase.PAUSED)

    @property
    def lacks_place(self) -> bool:
        return self.place is not None and self.place.status is not PlaceStatus.HELD

    @property
    def held_queues(self) -> tuple[str, ...]:
        """The queues in which the workflow or one of its ancestors has a place."""
        return (*(self.parent.queues if self.parent else ()), *((self.place.ticket.queue,) if self.place else ()))

    @property
    def unread_messages(self) -> dict[str, int]:
        """The number of messages in the inbox, by the name of their class."""
        return dict(Counter(stored_name(each.encoded).rpartition(":")[2] for each in self.inbox))

    def info(self) -> WorkflowInfo:
        started = datetime.fromtimestamp(self.started, UTC)
        changed = datetime.fromtimestamp(self.changed, UTC)
        waits_for = [each.name for each in self.open if each.kind != "step"]
        waits_for += dict.fromkeys(each.limit for each in self.open if each.limit)
        delayed = [(each.name, self.failures[each.number]) for each in self.open if each.number in self.failures]
        waits_for += [f"attempt {failure.attempts + 1} of {name}" for name, failure in delayed if failure.due]
        if self.timer and all(each.kind in ("step", "call", "child") for each in self.open):
            waits_for.append("sleep" if not self.open else "timer")
        if self.status == "queued":
            place = None if self.pending is not None and self.timer else self.place
            waits_for = ["the end of its delay" if place is None else f"a place in the queue {place.ticket.queue}"]
        parent = None if self.parent is None else f"{self.parent.type_name}/{self.parent.workflow_id}"
        ended = changed if self.has_ended else None
        reason = "" if self.status == "queued" else self.reason
        return WorkflowInfo(
            self.status,
            started,
            ended,
            reason,
            tuple(waits_for),
            parent,
            dict(self.usage),
            self.warnings,
            self.unread_messages,
        )


CANCELLED: Final = ("casty_trio.WorkflowCancelled",)
"""`Raised.classes` in the outcome of a cancelled workflow."""


def short_text(text: str) -> str:
    """Cut a string to `MAX_CHARACTERS`, and escape lone surrogates, so that any error message can be stored and sent."""
    short = text if len(text) <= MAX_CHARACTERS else text[:MAX_CHARACTERS] + "..."
    return short.encode(errors="backslashreplace").decode()


def cancelled(text: str) -> Raised:
    """Return the error record that is stored as the outcome of a cancelled workflow. ``text`` is its error message."""
    return Raised(CANCELLED, short_text(text), b"", {})


def decode_error(errors: ErrorCodec, raised: Raised) -> Exception:
    """Turn the stored error of an operation, or of an ended workflow, into an exception."""
    return AwaitedWorkflowCancelledError(raised.text) if raised.classes == CANCELLED else errors.decode(raised)
