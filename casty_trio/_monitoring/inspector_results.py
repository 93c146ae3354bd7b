"""The results of an `Inspector`. Unlike reports, they contain ids and states, so only operators may see them.

All records are frozen, and ``msgspec.json.encode`` converts them to JSON. Their sizes are bounded. Nodes are named by their
ids. Durations are in seconds, and times in seconds since 1970. ``silent`` lists the members that did not reply in time.
"""

from typing import Any, Literal

import msgspec

from casty_trio._actors.metrics.reports import NodeReport, QueueReport
from casty_trio._actors.metrics.statistics import AccessStatistics, MembershipStatistics, PeerStatistics
from casty_trio._base.interfaces.workflow_handle import WorkflowStatus


class MemberDetail(msgspec.Struct, frozen=True):
    """One member of the cluster.

    Attributes:
        node: its node id.
        address: its host and port.
        status: its status, such as ``up`` or ``leaving``.
        roles: its roles.
        is_reachable: whether the failure detector of the asked node reaches it.
        is_leader: whether it carries out changes of the membership.
        report: its measurements; None if it did not reply.
        shards: the numbers of its shards, for each sharded type.
        broken_links: the pairs of node ids that cannot connect to each other, as this member sees them.
        uid: the number of this start of the node; 0 if the asked node runs 0.2.0.
    """

    node: str
    address: str
    status: str
    roles: tuple[str, ...] = ()
    is_reachable: bool = True
    is_leader: bool = False
    report: NodeReport | None = None
    shards: dict[str, tuple[int, ...]] = {}
    broken_links: tuple[tuple[str, str], ...] = ()
    uid: int = 0


class ClusterDetail(msgspec.Struct, frozen=True):
    """The cluster with the name ``name``, as the node ``seen_by`` sees it. The members are sorted by their node ids.

    ``lost`` has the node ids of the members that were declared down in the last 24 hours, as after a crash, each with the
    time in seconds since 1970. Each running member remembers the last 20 that it has seen.
    """

    name: str
    seen_by: str
    members: tuple[MemberDetail, ...]
    silent: tuple[str, ...] = ()
    lost: dict[str, float] = {}


class NetworkDetail(msgspec.Struct, frozen=True):
    """The connections of one member.

    Attributes:
        node: its node id.
        access: its incoming connections, and the refused ones; None if it did not reply.
        peers: its connections to other nodes, sorted by address. A node that is neither connected nor needed is left out
            after some time.
        membership: its gossip and failure detection; None if it did not reply.
        protocol_errors: the number of connections that it closed because of what the other end had sent. Its log has the
            reasons.
        silent: the member, if it did not reply.
    """

    node: str
    access: AccessStatistics | None = None
    peers: tuple[PeerStatistics, ...] = ()
    membership: MembershipStatistics | None = None
    protocol_errors: int = 0
    silent: tuple[str, ...] = ()


class Point(msgspec.Struct, frozen=True):
    """The work of one type, of all types or of the store during one interval of a `History`.

    Attributes:
        at: the end of the interval.
        calls: handled messages, or attempts of steps, per second; for the store, commits per second.
        failures: failures per second.
        p50: the median of the durations of handlers, or of commits; None if there were none.
        p99: their 99th percentile.
        queued: the messages in mailboxes at that time; for the store, the changes that were not stored.
        running: the actors that ran at that time.
    """

    at: float
    calls: float = 0.0
    failures: float = 0.0
    p50: float | None = None
    p99: float | None = None
    queued: int = 0
    running: int = 0


class History(msgspec.Struct, frozen=True):
    """The last minutes of the cluster, for charts. All series have the same times, and start with the oldest point.

    Attributes:
        step: the time between two points.
        total: all types together.
        types: each type, by the name in its `TypeReport`.
        nodes: all types together, for each node.
        store: the commits.
        silent: the members that are missing in the sums.
    """

    step: float
    total: tuple[Point, ...]
    types: dict[str, tuple[Point, ...]]
    nodes: dict[str, tuple[Point, ...]]
    store: tuple[Point, ...]
    silent: tuple[str, ...] = ()


class Failure(msgspec.Struct, frozen=True):
    """The last failure of an actor: its time, the exception as text, and the line that has raised it."""

    at: float
    error: str
    place: str = ""


class RunningCall(msgspec.Struct, frozen=True):
    """A reentrant call or a stream that is running.

    Attributes:
        method: the name of its method.
        age: the time since its start.
        place: the line at which it waits. At a ``yield``, a stream waits for its reader.
    """

    method: str
    age: float
    place: str


class WaitingCalls(msgspec.Struct, frozen=True):
    """The calls that wait at the ``limit`` of one method, or for a worker of a pool whose workers run reentrant calls.

    Attributes:
        method: the name of the method; empty for a pool.
        count: the number of calls whose callers still wait.
        age: the time for which the oldest one has waited.
        behind: the oldest running call of that method, or of the workers; None if none runs, as during a move.
    """

    method: str
    count: int
    age: float
    behind: RunningCall | None = None


class Activity(msgspec.Struct, frozen=True):
    """The current work of one entity or other actor.

    Attributes:
        node: its node.
        path: its path.
        type: the sharded type of an entity; empty for other actors.
        id: the id of an entity; empty for other actors.
        status: ``idle``, ``busy``, ``at its limit``, ``waiting for the store``, ``waiting to restart``, ``stopping`` or
            ``stopped``. An actor is at its limit if it runs no handler, and has ``waiting`` calls. Then ``busy_for`` is the
            longest wait, and ``message`` and ``place`` describe the running call that causes it.
        rate: the messages that it has recently handled per second.
        queued: the messages in its mailbox, and the calls that wait at a ``limit``.
        busy_for: the age of its running handler; None if none runs. Reentrant calls are in ``oldest_calls``.
        message: the method or the class of the message that it handles; empty if there is none.
        place: the line at which its handler waits; empty if there is none.
        failures: its recent failures.
        last_failure: the last of them.
        running_calls: the number of its running reentrant calls, including streams.
        oldest_calls: the five oldest of them. Those of methods with waiting calls come first.
        waiting: its waiting calls by method, the longest wait first.
        oldest_queued: an upper estimate of the time for which the oldest message in its mailbox has waited.
    """

    node: str
    path: str
    type: str = ""
    id: str = ""
    status: str = "idle"
    rate: float = 0.0
    queued: int = 0
    busy_for: float | None = None
    message: str = ""
    place: str = ""
    failures: int = 0
    last_failure: Failure | None = None
    running_calls: int = 0
    oldest_calls: tuple[RunningCall, ...] = ()
    waiting: tuple[WaitingCalls, ...] = ()
    oldest_queued: float = 0.0

    @property
    def name(self) -> str:
        """``TYPE/ID`` for an entity, and the path for another actor."""
        return f"{self.type}/{self.id}" if self.type else self.path


class Top(msgspec.Struct, frozen=True):
    """The entities and actors that need attention. Each list starts with the worst one.

    Attributes:
        busiest: those with the highest `Activity.rate`.
        queued: those with the longest mailboxes.
        stuck: those whose handler has been running for at least a second.
        failing: those that have failed in the last minutes.
        waiting: those at which a call has waited for at least a second; see `Activity.waiting`.
        silent: the members whose actors are missing.
    """

    busiest: tuple[Activity, ...] = ()
    queued: tuple[Activity, ...] = ()
    stuck: tuple[Activity, ...] = ()
    failing: tuple[Activity, ...] = ()
    waiting: tuple[Activity, ...] = ()
    silent: tuple[str, ...] = ()


class Value(msgspec.Struct, frozen=True):
    """A stored state, event, argument or result as plain data, which needs no class of the program.

    Attributes:
        name: the name of its class.
        json: its fields as dicts, lists, strings and numbers.
        is_cut: whether it was too large. Then ``json`` is the start of its JSON string.
    """

    name: str
    json: Any
    is_cut: bool = False


class EventDetail(msgspec.Struct, frozen=True):
    """A stored event, with its number among those of its entity, and the time of its commit."""

    number: int
    at: float
    value: Value


class MessageDetail(msgspec.Struct, frozen=True):
    """A message or a timer in the store.

    Attributes:
        number: its position, for `Inspector.retry` and `Inspector.discard`.
        type: the sharded type of its recipient; empty for an actor that is not an entity.
        id: the id of its recipient.
        text: the method with its arguments, or the class with its fields.
        timer: the name of its timer; empty for a message of another actor.
        due_in: the time until it is due, or until its next attempt; negative if it is overdue.
        failures: how often its handler has failed.
        set_aside: the reason for which it was set aside; None if it was not.
        error: its last failure, or the details of that reason; empty if there are none.
    """

    number: int
    type: str
    id: str
    text: str
    timer: str = ""
    due_in: float = 0.0
    failures: int = 0
    set_aside: Literal["failures", "poison"] | None = None
    error: str = ""


class WorkflowRow(msgspec.Struct, frozen=True):
    """The status of one workflow.

    Attributes:
        type: its type.
        id: its id.
        status: see `WorkflowInfo`.
        started: the time of its start.
        changed: the time of its last progress, of its pause, or of its end.
        reason: why it is paused, has failed or was cancelled.
        waits_for: the names of its first three waits.
        is_cancelling: whether it was cancelled, and has not ended yet.
        remedy: how a paused workflow can continue; otherwise empty.
        parent: the type and the id of the workflow whose child it is.
        queue: its queue; empty without one.
        key: its key in that queue; empty for none.
        priority: its priority there.
        failing_since: the time of the first failure of a step that is being retried; None if there is none.
        is_hung: whether the thread of a step is still running after its time limit.
        argument: the start of its argument as a JSON string, with secrets masked.
    """

    type: str
    id: str
    status: WorkflowStatus
    started: float
    changed: float
    reason: str = ""
    waits_for: tuple[str, ...] = ()
    is_cancelling: bool = False
    remedy: str = ""
    parent: tuple[str, str] | None = None
    queue: str = ""
    key: str = ""
    priority: int = 0
    failing_since: float | None = None
    is_hung: bool = False
    argument: str = ""


class Workflows(msgspec.Struct, frozen=True):
    """One page of the list of workflows, the newest one first.

    Attributes:
        workflows: the page.
        before: the argument for the next page; None if this is the last one.
        as_of: the time of the store at which the list was read, for actions such as `Inspector.retry_all`.
        counts: the numbers of the workflows that match all filters but ``status``, by type and status. Completed ones are
            not counted, and the sum of each status stops at 100 000. None if counting has taken too long.
        types: the names of all types that are served, or have workflows in the store.
        store_error: the reason why the store could not be read.
    """

    workflows: tuple[WorkflowRow, ...] = ()
    before: int | None = None
    as_of: float = 0.0
    counts: dict[str, dict[WorkflowStatus, int]] | None = None
    types: tuple[str, ...] = ()
    store_error: str | None = None


class QueueList(msgspec.Struct, frozen=True):
    """The queues of workflows, in the order of their names.

    Attributes:
        queues: at most 200 of them.
        store_error: the reason why the store could not be read.
    """

    queues: tuple[QueueReport, ...] = ()
    store_error: str | None = None


class ScheduleRow(msgspec.Struct, frozen=True):
    """One schedule.

    Attributes:
        name: its name.
        workflow: the type of the workflows that it starts.
        when: its times, such as ``0 2 * * * (Europe/Berlin)`` or ``every 5 min``.
        is_declared: whether a workflow class declares it. Then only a deploy can change or delete it.
        is_paused: whether an operator has paused it.
        last_run: the planned time of the last workflow that it has started; None if there is none.
        last_workflow_id: the id of that workflow.
        next_run: the next planned time; None if there is none.
        started: the number of workflows that it has started.
        skipped: the number of planned times for which it has started none.
    """

    name: str
    workflow: str
    when: str
    is_declared: bool = False
    is_paused: bool = False
    last_run: float | None = None
    last_workflow_id: str | None = None
    next_run: float | None = None
    started: int = 0
    skipped: int = 0


class ScheduleList(msgspec.Struct, frozen=True):
    """One page of the schedules, in the order of their names.

    Attributes:
        schedules: the page.
        after: the argument for the next page; None if this is the last one.
        store_error: the reason why the store could not be read.
    """

    schedules: tuple[ScheduleRow, ...] = ()
    after: str | None = None
    store_error: str | None = None


class Triggered(msgspec.Struct, frozen=True):
    """The type and the id of the workflow that `Inspector.trigger_schedule` has started."""

    type: str
    id: str


class OperationDetail(msgspec.Struct, frozen=True):
    """A step, a call, a child or a wait of a workflow, or an event such as its start.

    In a long journal, only the operations that have started near its start or its end have arguments, a child and
    ``is_compensation``.

    Attributes:
        key: identifies it within its workflow.
        kind: ``step``, ``call``, ``child``, ``result`` or ``receive``, or empty if that is not known. Events have
            ``start``, ``timer``, ``cancel``, ``resume`` or ``deploy``.
        name: describes it, such as ``charge`` or ``receive Approval``.
        status: ``running``, ``waiting``, ``retrying`` or ``paused`` while it is open; then ``ok``, ``error``,
            ``cancelled`` or ``refused``.
        started: the time of its start; None for an event, and if it is not known.
        ended: the time of its end; None while it is open.
        attempt: the number of a step's current attempt, or of its next one if it is ``retrying``; otherwise of its last one.
        until: the time of the next attempt, or at which a timer fires.
        arguments: its arguments by name, with secrets masked.
        child: the type and the id of a child.
        value: its result, or the received message.
        error: its error, or the reason why it is paused.
        usage: the counts that the ended attempts of a step have recorded, such as tokens.
        summary: for the step of an agent, its result in words, in place of ``value``.
        model: for the request of an agent, the name of the model that has replied.
        is_compensation: whether a saga has run it.
    """

    key: str
    kind: str
    name: str
    status: str
    started: float | None = None
    ended: float | None = None
    attempt: int = 0
    until: float | None = None
    arguments: Value | None = None
    child: tuple[str, str] | None = None
    value: Value | None = None
    error: str = ""
    usage: dict[str, int] = {}
    summary: str = ""
    model: str = ""
    is_compensation: bool = False


class WorkflowDetail(msgspec.Struct, frozen=True):
    """The progress of one workflow.

    Attributes:
        summary: its status.
        argument: the argument of its start.
        result: its result; None unless it has completed.
        journal: its latest finished operations and events, in the order of their ends.
        omitted: the number of earlier entries.
        open: its oldest open operations, its failing steps, and its next timer.
        omitted_open: the number of its other open operations.
        last_failure: the last failure of a step that is still open; empty if the reason contains it.
        inbox: the first messages that it has not received yet.
        usage: the sums of the counts that its steps have recorded, also those that are not shown.
        warnings: its latest warnings, such as a handler that a cancellation has cut short.
        attempts: the number of the ended attempts of all its steps.
        node: the last node that has run it; empty if none has.
        traceback: the traceback of its last failure, with secrets masked; empty if there is none.
    """

    summary: WorkflowRow
    argument: Value | None = None
    result: Value | None = None
    journal: tuple[OperationDetail, ...] = ()
    omitted: int = 0
    open: tuple[OperationDetail, ...] = ()
    omitted_open: int = 0
    last_failure: str = ""
    inbox: tuple[Value, ...] = ()
    usage: dict[str, int] = {}
    warnings: tuple[str, ...] = ()
    attempts: int = 0
    node: str = ""
    traceback: str = ""


class EntityDetail(msgspec.Struct, frozen=True):
    """One entity, which may be running or not.

    Attributes:
        type: its sharded type; empty for another actor.
        id: its id; for another actor, its path without the first slash.
        shard: the number of its shard; None if no member that has replied hosts the type.
        node: the owner of the shard, or the node that has taken the workflow; None if there is none.
        activity: its current work; None if its node did not reply, or if it neither runs nor has failed recently.
        message: the message that it handles, with its arguments; empty if there is none.
        stack: the lines at which its handler waits, the innermost one last.
        mailbox: the first messages in its mailbox, as strings.
        state: its state after its last message, without the changes of a running method; None if it has none.
        revision: the number of its last change.
        state_revision: the revision to which ``state`` belongs. It is lower if ``state`` is the snapshot of an
            event-sourced entity that is not running.
        events: its latest events, the newest one first.
        timers: its timers, the next one first.
        messages: the stored messages that wait for it, have failed or were set aside, the oldest one first.
        store_error: the reason why the store could not be read; then events, timers and messages are missing.
        silent: the members that did not reply.
        workflow: its progress, if it is a workflow. This takes the place of its state, events and timers.
    """

    type: str
    id: str
    shard: int | None = None
    node: str | None = None
    activity: Activity | None = None
    message: str = ""
    stack: tuple[str, ...] = ()
    mailbox: tuple[str, ...] = ()
    state: Value | None = None
    revision: int = 0
    state_revision: int = 0
    events: tuple[EventDetail, ...] = ()
    timers: tuple[MessageDetail, ...] = ()
    messages: tuple[MessageDetail, ...] = ()
    store_error: str | None = None
    silent: tuple[str, ...] = ()
    workflow: WorkflowDetail | None = None

    @property
    def has_unknown_status(self) -> bool:
        """Whether it may be running although it has no ``activity``, because its node or the store did not reply."""
        # Only the store knows the status of a workflow, and a workflow has no shard.
        may_be_workflow = self.store_error is not None and self.shard is None
        return self.node in self.silent or may_be_workflow


class TreeRow(msgspec.Struct, frozen=True):
    """One actor in a `Tree`.

    Attributes:
        depth: the number of its ancestors.
        name: the last part of its path.
        activity: its current work.
        entities: for a sharded type, the number of its running entities. They have no rows.
        omitted: the number of its other children that have no rows, because they are too many.
    """

    depth: int
    name: str
    activity: Activity
    entities: int | None = None
    omitted: int = 0


class Tree(msgspec.Struct, frozen=True):
    """The actors of one node, each followed by its descendants. ``omitted`` counts the top-level actors without a row."""

    node: str
    rows: tuple[TreeRow, ...] = ()
    omitted: int = 0
    silent: tuple[str, ...] = ()


class DeadLetterDetail(msgspec.Struct, frozen=True):
    """Dead letters that followed each other, with the same recipient, reason and class.

    Attributes:
        at: the time of the last one.
        node: the node that has reported them.
        recipient: the path of their recipient.
        reason: the reason why they were not delivered.
        message: the method or the class of the messages.
        count: their number.
    """

    at: float
    node: str
    recipient: str
    reason: str
    message: str
    count: int = 1


class RunningEntity(msgspec.Struct, frozen=True):
    """The id of a sharded actor or an entity that is in memory, and the node id of the member that runs it."""

    id: str
    node: str


class RunningEntities(msgspec.Struct, frozen=True):
    """One page of the running actors of a sharded type, in the order of their ids.

    Attributes:
        entities: the page.
        after: the argument for the next page; None if this is the last one.
        silent: the members that have not replied in time. Their actors are missing.
    """

    entities: tuple[RunningEntity, ...] = ()
    after: str | None = None
    silent: tuple[str, ...] = ()


class DeadLetters(msgspec.Struct, frozen=True):
    """The recent dead letters of all members, the newest one first."""

    letters: tuple[DeadLetterDetail, ...] = ()
    silent: tuple[str, ...] = ()


class FailedMessages(msgspec.Struct, frozen=True):
    """Stored messages that are tried again, or that were set aside, the oldest one first.

    Attributes:
        messages: one page of them.
        has_more: whether more follow.
        store_error: the reason why the store could not be read.
    """

    messages: tuple[MessageDetail, ...] = ()
    has_more: bool = False
    store_error: str | None = None


class StoredType(msgspec.Struct, frozen=True):
    """The numbers of stored states, timers and messages of one actor type. ``bytes`` is the total size of the states."""

    type: str
    states: int = 0
    bytes: int = 0
    timers: int = 0
    waiting: int = 0
    set_aside: int = 0


class StoreDetail(msgspec.Struct, frozen=True):
    """The store of the cluster. The `NodeReport` of each member has its commits.

    Attributes:
        kind: the name of its class, such as ``PostgresStore``; empty if there is no store.
        location: its file or its server, without a password.
        unavailable_on: the members that cannot use it now.
        last_error: the last error of one of these members, or else of any member.
        unstored: the changes that wait for their commit, on all members.
        oldest_unstored: the age of the oldest of them.
        types: its contents.
        is_partial: whether counting has taken too long or still runs, or has found more than 200 types. Then the counts are
            lower bounds.
        store_error: the reason why the store could not be read; then ``types`` is empty.
        silent: the members that did not reply.
    """

    kind: str = ""
    location: str = ""
    unavailable_on: tuple[str, ...] = ()
    last_error: str | None = None
    unstored: int = 0
    oldest_unstored: float = 0.0
    types: tuple[StoredType, ...] = ()
    is_partial: bool = False
    store_error: str | None = None
    silent: tuple[str, ...] = ()
