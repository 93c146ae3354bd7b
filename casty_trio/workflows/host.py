"""The entity of a workflow. Each workflow class gets a subclass with its name.

| Status | `is_awake` | In memory | The timer `review` |
| --- | --- | --- | --- |
| running | yes | a replay | starts the replay after a crash or a move; lets it sleep when it only waits |
| running | no | nothing | exists while calls are open, and pauses the workflow if one is set aside |
| paused | no | steps that still run | tries it again if another process has the workflow by then |
| ended | no | nothing | deletes it after the retention |

The commit that gives ``run`` something to do also stores this timer. So a workflow continues without any message, and its
start needs no commit of its own, as that of a remembered entity would.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, cast

from casty_trio.actors.actor_task import running_task
from casty_trio.actors.cell import ActorCell
from casty_trio.actors.meters import WorkflowMeter
from casty_trio.actors.tracing_switch import leave_trace, untraced
from casty_trio.entities.entity import Entity
from casty_trio.entities.gateway import EntityGateway
from casty_trio.entities.host import EntityHost
from casty_trio.entities.messages import Raised, Refused, Returned, stored_reply
from casty_trio.entities.proxy import stored_calls
from casty_trio.errors import CastyError, UnknownWorkflowError, WorkflowInboxFullError, WorkflowPausedError
from casty_trio.held_calls import hold
from casty_trio.model.failures import notify_failure_observers
from casty_trio.model.ref import ActorRef
from casty_trio.model.workflow import WorkflowInfo
from casty_trio.workflows.calls import WorkflowCalls
from casty_trio.workflows.context import WorkflowContext
from casty_trio.workflows.journal import Journal, PauseReason
from casty_trio.workflows.ledger import Ledger
from casty_trio.workflows.records import START, JournalEntry, Operation, ResultWatcher, WorkflowState, cancelled, short_text
from casty_trio.workflows.replay import End, Replay
from casty_trio.workflows.results import WorkflowResults, unknown_workflow
from casty_trio.workflows.stuck_calls import SetAsideCalls
from casty_trio.workflows.workflow import Workflow
from casty_trio.workflows.workflow_type import WorkflowType

REVIEW: Final = "review"
"""The name of the timer. The names of all other timers are keys, which contain a ``#``."""

FIRST_REVIEW: Final = 5.0
"""Seconds until the first review. Most workflows end before it."""

LONGEST_AWAKE: Final = 30.0
"""Seconds between two reviews during a long step. This is also the longest delay after the shard has a new owner."""

LONGEST_ASLEEP: Final = 600.0
"""Seconds between two reviews of a workflow that is paused, or has waited for a call for a long time."""

SOON: Final = 1.0
"""Seconds until the review if the workflow moves. A workflow also stays in memory for so long after its last entry."""

LONG_CALL: Final = 60.0
"""Seconds without a reply after which each review logs a call. This is twice the default time limit of a method."""

MOST_REPLAYS: Final = 10
"""Replays without progress after which a workflow pauses, because it may be the reason why its nodes end."""

MOST_WATCHERS: Final = 1_000

INTERNAL_METHODS: Final = ("watch", "advance", "on_reply", "on_timer", "review")
"""No program calls them, so reports leave them out."""


class ServedType(NamedTuple):
    """The parts of a node that the workflows of one class use.

    Attributes:
        construct: calls the constructor of the program with a new object.
        entity_ref: returns the ref for the name of a type and an id, also while no node serves the type.
        replays: the replays whose tasks run.
    """

    type: WorkflowType
    construct: Callable[[Workflow[Any, Any]], None]
    gateway: EntityGateway
    entity_ref: Callable[[str, str], ActorRef[Any]]
    results: WorkflowResults
    set_aside: SetAsideCalls
    replays: dict[Replay, None]
    meter: WorkflowMeter


class WorkflowHost(Entity[WorkflowState], index=["status"]):
    """Stores what the tasks of one workflow request. Each method makes its own change, and ends with `_commit`."""

    def __init__(self, served: ServedType) -> None:
        task = running_task()
        assert task is not None  # the actor calls the constructor
        self._served = served
        self._cell = cast("ActorCell[Any]", task.cell)
        self._journal = Journal(self._cell, partial(self.ctx.history, JournalEntry))
        self._replay: Replay | None = None
        self._idle_reviews = 0

    @property
    def journal(self) -> Journal:
        return self._journal

    # --- For handles --------------------------------------------------------------------------------------------------

    async def start(self, argument: bytes) -> bool:
        """See `WorkflowHandle.start`."""
        is_new, now = not self.state.run_id, self._journal.now()
        if is_new:
            runtime = self._cell.runtime
            trace = None if runtime.tracer is None else runtime.tracer.current()
            self.state = WorkflowState(runtime.env.token(16).hex(), started=now, trace=trace)
            hold(self._served.meter.count, "started")
        ledger = self._begin()
        if is_new:
            ledger.record(JournalEntry(Operation(START, "start", START, now), now, value=argument))
        self._commit(ledger)
        return is_new

    async def send(self, message: bytes) -> bool:
        """See `WorkflowHandle.send`. Returns False after the end, so that a late tell is only a dead letter."""
        ledger = self._begin()
        is_open = not self.state.has_ended
        if is_open:
            ledger.add_message(message)
        else:
            hold(self._report_unreceived, message)
        self._commit(ledger, wakes=any(wait.operation.kind == "receive" for wait in self.state.waits.values()))
        return is_open

    async def cancel(self, force: bool = False) -> None:
        """See `WorkflowHandle.cancel`."""
        ledger = self._begin()
        if not self.state.has_ended:
            self.state.is_cancelled = True
            if force:
                ledger.record_results()
                self._end(ledger, End("cancelled", cancelled(f"{self._served.type.cls.__name__} was cancelled by force")))
            else:
                await self._resume()
        self._commit(ledger, wakes=True)

    async def resume(self) -> None:
        """See `WorkflowHandle.resume`."""
        ledger = self._begin()
        await self._resume()
        self._commit(ledger, wakes=True)

    async def info(self) -> WorkflowInfo:
        """See `WorkflowHandle.info`."""
        self._commit(self._begin())
        return self.state.info()

    async def watch(self, type_name: str, workflow_id: str, call_id: str) -> None:
        """Reply to another workflow with the outcome, now or at the end."""
        watcher, errors = ResultWatcher(type_name, workflow_id, call_id), self._served.gateway.errors
        try:
            ledger = self._begin()
        except UnknownWorkflowError as error:
            self._reply(watcher, errors.encode(error))
            return
        if self.state.outcome is not None:
            self._reply(watcher, self.state.outcome)
        elif len(self.state.watchers) >= MOST_WATCHERS:
            text = f"{MOST_WATCHERS} workflows wait for the result of {self.ctx.id!r} already: let an entity pass it on"
            self._reply(watcher, errors.encode(WorkflowInboxFullError(text)))
        else:
            self.state.watchers.append(watcher)
        self._commit(ledger)

    # --- For the workflow itself --------------------------------------------------------------------------------------

    async def advance(self) -> None:
        """A task has added a request, or has finished one."""
        self._journal.on_advance()
        if self.state.run_id:  # an operator may have deleted it
            self._commit(self._begin())

    async def on_reply(self, call_id: str, reply: bytes) -> None:
        """An entity or another workflow has replied."""
        state = self.state
        wait = next((wait for key, wait in state.waits.items() if state.call_id(key) == call_id), None)
        if wait is None:  # the workflow was cancelled meanwhile
            return
        ledger = self._begin()
        if wait.is_set_aside and state.status == "paused":  # an operator has sent the message again
            state.status, state.reason = "running", ""
        match self._served.gateway.codec.decode(reply):
            case Returned(value):
                ledger.end_wait(wait, "ok", value)
            case Raised() as error:
                ledger.end_wait(wait, "error", error=error)
            case refused:
                assert isinstance(refused, Refused)
                ledger.drop_wait(wait)  # the method has not run, so the next replay sends the call again
                self._pause(PauseReason(f"its call of {wait.operation.name} was refused: {refused.reason}"))
        self._commit(ledger)

    async def on_timer(self, key: str) -> None:
        """The time of a wait is over."""
        wait = self.state.waits.get(key)
        if wait is not None:
            ledger = self._begin()
            if wait.operation.kind == "receive":
                wait.last_message = self.state.messages
            else:
                ledger.end_wait(wait, "ok")
            self._commit(ledger, wakes=True)

    async def review(self) -> None:
        """See the table of the module."""
        state, journal = self.state, self._journal
        if state.has_ended and journal.requests:  # a new workflow with this id would get the result of the step
            self._schedule_review()
            return
        if state.has_ended or not state.run_id:
            self.ctx.delete()
            hold(self._cell.context.passivate)
            return
        is_other_process = state.status == "paused" and state.paused_on not in (0, self._cell.runtime.uid)
        if is_other_process:
            await self._resume()
        elif state.status == "running":
            await self._check_calls()
            self._check_run()
        if self._replay is not None and self._replay.only_waits and journal.now() - state.changed >= SOON:
            state.is_awake, state.replays = False, 0
        self._commit(self._begin(), wakes=is_other_process, is_review=True)
        if state.is_awake:
            hold(journal.notify)  # its own timers do not keep an entity from being passivated

    # --- The transaction ----------------------------------------------------------------------------------------------

    def _begin(self) -> Ledger:
        if not self.state.run_id:
            raise unknown_workflow(self._served.type.options.name, self.ctx.id)
        return Ledger(self.state, self.ctx, self._journal, self._set_timer)

    def _set_timer(self, key: str, delay: float) -> None:
        with untraced():
            self.ctx.schedule(key, delay, self.on_timer, key)

    def _commit(self, ledger: Ledger, *, wakes: bool = False, is_review: bool = False) -> None:
        """Add the requests of the tasks to the transaction, set the timer, and tell the tasks after the commit."""
        state, journal = self.state, self._journal
        was_awake = state.is_awake
        if not state.has_ended:
            self._take_requests(ledger)
        state.is_awake = state.status == "running" and (was_awake or wakes or bool(ledger.entries))
        may_replay = state.is_awake and self._replay is None and not journal.is_leaving
        if may_replay:
            state.replays += 1
            if state.replays > MOST_REPLAYS:
                reason = f"its node has ended {MOST_REPLAYS} times without its progress: check its step, and call resume()"
                self._pause(PauseReason(reason), is_retried=False)
        if is_review or (state.is_awake and (journal.is_leaving or not was_awake)):
            self._schedule_review()
        hold(self._on_stored, state, list(ledger.entries.values()), may_replay)

    def _take_requests(self, ledger: Ledger) -> None:
        ledger.record_results()
        if self.state.status != "running":
            return
        ending = None if self._replay is None else self._replay.ending
        mistakes = [each.result for each in self._journal.requests.values() if isinstance(each.result, PauseReason)]
        if isinstance(ending, End):
            self._end(ledger, ending)
        elif ending is not None or mistakes:
            self._pause(ending or mistakes[0])
        elif self._replay is not None and not self._replay.is_closed:
            ledger.serve_requests()

    def _schedule_review(self) -> None:
        state, delay = self.state, math.inf
        idle = self._journal.now() - state.changed
        if state.has_ended:
            delay = self._served.type.options.retention
        elif state.is_awake:
            delay = SOON if self._journal.is_leaving else min(max(FIRST_REVIEW, idle / 4), LONGEST_AWAKE)
        elif state.paused_on if state.status == "paused" else state.calls:
            delay = min(max(FIRST_REVIEW, idle), LONGEST_ASLEEP)
        if delay < math.inf:
            with untraced():
                self.ctx.schedule(REVIEW, delay, self.review)
        else:
            self.ctx.unschedule(REVIEW)

    def _on_stored(self, state: WorkflowState, entries: list[JournalEntry], may_replay: bool) -> None:
        journal = self._journal
        if self._replay is not None and not state.is_awake:
            self._replay.close()
            self._replay = None
        journal.on_stored(state, entries)
        if state.status != "running":
            self._served.results.publish(self.ctx.id, state)
        if not state.is_awake:
            if not journal.requests:  # otherwise, the end of the last step leads here again
                self._cell.context.passivate()
        elif may_replay and not journal.is_leaving:
            self._replay = Replay(self._served.type, journal, self._served.gateway)
            run = partial(_run_replay, self._served, self._replay)
            self._cell.ensure_children().start_task(run, "run", 0.0)

    # --- Changes of the status ----------------------------------------------------------------------------------------

    def _pause(self, pause: PauseReason, *, is_retried: bool = True) -> None:
        state = self.state
        state.status, state.changed, state.is_awake = "paused", self._journal.now(), False
        state.reason = short_text(pause.reason)
        state.paused_on = self._cell.runtime.uid if is_retried else 0
        self._schedule_review()
        hold(self._log_pause, pause)
        hold(self._served.meter.count, "paused")

    def _log_pause(self, pause: PauseReason) -> None:
        failure = WorkflowPausedError(f"the workflow is paused, because {pause.reason}")
        failure.__cause__ = pause.error
        notify_failure_observers(self._cell.ref, failure)
        if self._cell.runtime.repeat_log.allows(f"paused workflows of {self._served.type.options.name}"):
            self.ctx.log.error("the workflow is paused, because %s", pause.reason, exc_info=pause.error)

    async def _resume(self) -> None:
        state = self.state
        if state.status == "paused":
            await self._served.set_aside.retry([state.call_id(wait.operation.key) for wait in state.calls])
            for wait in state.calls:
                wait.is_set_aside = False
            state.status, state.reason, state.changed, state.replays = "running", "", self._journal.now(), 0

    async def _check_calls(self) -> None:
        """Pause if the message of a call is set aside. Warn if a call gets no reply for another reason."""
        state, topic = self.state, f"long calls of {self._served.type.options.name}"
        for wait in state.calls:
            name, waited = wait.operation.name, self._journal.now() - wait.operation.began
            if waited >= SOON and await self._served.set_aside.contains(state.call_id(wait.operation.key)):
                wait.is_set_aside = True
                self._pause(PauseReason(f"its call of {name} was set aside: correct the failure that the entity has logged"))
                return
            if waited >= LONG_CALL and self._cell.runtime.repeat_log.allows(topic):
                self.ctx.log.warning(
                    "the workflow has waited %.0f s for its call of %s: check that a node serves this type. "
                    "If the message was discarded, only cancel(force=True) ends the workflow",
                    waited,
                    name,
                )

    def _check_run(self) -> None:
        """Warn once if ``run`` awaits something that is no operation. One review alone may find it between two of them."""
        journal = self._journal
        is_idle = self._replay is not None and not journal.requests and journal.now() - self.state.changed >= SOON
        self._idle_reviews = self._idle_reviews + 1 if is_idle and len(journal.entries) >= self.state.entries else 0
        if self._idle_reviews == 2:
            self.ctx.log.warning(
                "%s awaits something that is not stored, so each replay repeats it, and cancel() does not end it: "
                "wait with self.ctx.sleep or self.ctx.receive, and do I/O in a method with @step",
                self._served.type.run.title,
            )

    def _end(self, ledger: Ledger, end: End) -> None:
        state = self.state
        state.status, state.outcome, state.changed = end.status, end.outcome, self._journal.now()
        state.reason = short_text(end.reason)
        for wait in list(state.waits.values()):
            ledger.drop_wait(wait)
        for watcher in state.watchers:
            self._reply(watcher, end.outcome)
        for _, message in state.inbox:
            hold(self._report_unreceived, message)
        state.watchers, state.inbox = [], []
        hold(self._served.meter.count, end.status)
        self._schedule_review()

    def _reply(self, watcher: ResultWatcher, outcome: Returned | Raised) -> None:
        message = stored_reply(watcher.call_id, self._served.gateway.codec.encode(outcome, check=False))
        with untraced():
            self._served.entity_ref(watcher.type_name, watcher.workflow_id).tell(message)

    def _report_unreceived(self, encoded: bytes) -> None:
        message: object = encoded
        with suppress(CastyError):
            message = self._served.gateway.codec.decode(encoded)
        self._cell.runtime.dead_letter(message, self._cell.ref, "the workflow has ended without receiving it")


def running_steps(cell: ActorCell[Any]) -> list[Operation]:
    """The steps that run at present in an actor; none unless it is a workflow."""
    runner: object = None if cell.extras.durable is None else cell.extras.durable.runner
    if not (isinstance(runner, EntityHost) and isinstance(runner.instance, WorkflowHost)):
        return []
    return [request.operation for request in runner.instance.journal.requests.values() if request.scope is not None]


async def _run_replay(served: ServedType, replay: Replay) -> None:
    async def call_run(argument: Any) -> object:
        instance = served.type.cls.__new__(served.type.cls)
        instance.ctx = WorkflowContext(instance, replay)
        served.construct(instance)
        return await instance.run(argument)

    leave_trace()  # of the message that has woken the workflow
    stored_calls.set(WorkflowCalls(replay, served.entity_ref))
    served.replays[replay] = None
    try:
        await replay.run(call_run)
    finally:
        del served.replays[replay]
