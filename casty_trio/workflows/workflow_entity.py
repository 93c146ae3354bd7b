"""The entity of a workflow. Each workflow class gets a subclass with its name.

Each method is one transaction: it loads the run if it needs it, makes its change in a `WorkflowTransaction`, and ends with `_commit`. The
memory is ahead of the store. After a method that has failed, it no longer matches `WorkflowState.turn`, and is loaded again.

The commit that opens a step also stores the timer ``review``; see `Phase`. So a workflow continues after a crash without any
message. The timer ``alarm`` is set for the next timer of ``run``, or for the next attempt of a step.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple, cast

from anyio.lowlevel import checkpoint
from msgspec.structs import replace

from casty_trio.actors.actor_task import running_task
from casty_trio.actors.cell import ActorCell
from casty_trio.actors.hosted_actor import HostedActor
from casty_trio.actors.mailbox_items import PipedResult
from casty_trio.actors.meters import WorkflowMeter
from casty_trio.actors.timers import DelayUntil
from casty_trio.actors.tracing_switch import untraced
from casty_trio.durable.durable_actor import DurableActor
from casty_trio.entities.entity import Entity
from casty_trio.entities.messages import Call, Raised, Refused, Reply, Returned, stored_reply
from casty_trio.entities.running_method import running_method
from casty_trio.errors import CastyError, WorkflowExistsError, WorkflowInboxFullError, WorkflowPausedError
from casty_trio.held_calls import hold
from casty_trio.model.deadlines import ScheduledCall
from casty_trio.model.failures import notify_failure_observers
from casty_trio.model.ref import ActorRef
from casty_trio.model.workflow_handle import UNDER_WAY, WorkflowInfo, WorkflowStatus
from casty_trio.queues.records import LAST_TIME, Ticket, end_of_delay
from casty_trio.serialization.state_codec import encode
from casty_trio.workflows.child_and_entity_calls import CallWork
from casty_trio.workflows.execution import ENDED, End, Execution, PauseReason, Request
from casty_trio.workflows.execution_factory import ExecutionFactory
from casty_trio.workflows.journal import Journal, call_prefix
from casty_trio.workflows.queue_place import QueuePlaces, new_ticket
from casty_trio.workflows.records import (
    MAX_BYTES,
    PLAIN_START,
    Caller,
    JournalEntry,
    Message,
    Operation,
    PendingStart,
    Phase,
    Place,
    PlaceStatus,
    ScheduledStart,
    StartOptions,
    WorkflowState,
    cancelled,
    short_text,
)
from casty_trio.workflows.result_queries import WorkflowResults, unknown_workflow
from casty_trio.workflows.step_attempts import HARMLESS_CRASHES, Attempt, StepAttempts
from casty_trio.workflows.step_limits import GROUP_SIZES, NodeLimits
from casty_trio.workflows.stuck_calls import SetAsideCalls
from casty_trio.workflows.telemetry import trace_of_start
from casty_trio.workflows.transaction import Effects, LoadedRun, WorkflowTransaction
from casty_trio.workflows.workflow_type import WorkflowType

REVIEW: Final = "review"
ALARM: Final = "alarm"

FIRST_REVIEW: Final = 5.0
"""Seconds until the first review. Most workflows end before it."""

MAX_WORKING_DELAY: Final = 30.0
"""Seconds between two reviews during a long step. This is also the longest delay after the shard has a new owner."""

MAX_WAITING_DELAY: Final = 600.0
"""Seconds between two reviews of a workflow that is paused, or has waited for a call for a long time."""

SOON: Final = 0.5
"""Seconds until the review if a step cannot start, because the workflow may move."""

IDLE_TIME: Final = 5.0
"""Seconds for which a workflow that only waits stays in memory."""

LONG_CALL: Final = 60.0
"""Seconds without a reply after which each review logs a call. This is twice the default time limit of a method."""

MAX_LATENESS: Final = 1.0
"""An alarm also fires the timers that were due so many seconds after it. Later ones must not overtake stored messages."""

MAX_MESSAGES: Final = 1_000
"""Messages that wait in the inbox of one workflow. They are a part of its state, so each commit writes them."""

MAX_WATCHERS: Final = 1_000

ENTRIES_PER_TURN: Final = 20
"""Entries that a replay applies before it lets other tasks run."""

BY_FORCE: Final = -1
"""The count in `WorkflowEntity.cancel_child` for ``cancel(force=True)``."""

INTERNAL_METHODS: Final = (
    "watch",
    "admit",
    "start_child",
    "start_scheduled",
    "cancel_child",
    "advance",
    "wake",
    "on_reply",
    "on_alarm",
    "review",
)
"""No program calls them, so reports leave them out."""

ADVANCE: Final = PipedResult(Call("advance", {}, id="advance"))
WAKE: Final = PipedResult(Call("wake", {}, id="wake"))
ON_ALARM: Final = Call("on_alarm", {}, id="on_alarm")
ON_REVIEW: Final = Call("review", {}, id="review")


class ServedType(NamedTuple):
    """The parts of a node that the workflows of one class use.

    Attributes:
        entity_ref: returns the ref for the name of a type and an id, also while no node serves the type.
    """

    type: WorkflowType
    program: ExecutionFactory
    entity_ref: Callable[[str, str], ActorRef[Any]]
    results: WorkflowResults
    set_aside: SetAsideCalls
    limits: NodeLimits
    meter: WorkflowMeter
    places: QueuePlaces


class WorkflowEntity(Entity[WorkflowState], index=["status"]):
    """Stores the inputs of one workflow, and performs its operations."""

    def __init__(self, served: ServedType) -> None:
        task = running_task()
        assert task is not None  # the actor calls the constructor
        self._served = served
        self._cell = cast("ActorCell[Any]", task.cell)
        self._id = self._cell.context.entity.entity_id
        self._env, self._gateway = self._cell.runtime.env, served.program.gateway
        self._run: LoadedRun | None = None
        self._turn = -1  # the `WorkflowState.turn` that the memory matches
        self._attempts = self._new_attempts()
        self._is_notified = False
        self._idle_timer: ScheduledCall | None = None
        self._cell.ref.add_watcher(_EndWatcher(self._on_ended))

    def _on_ended(self) -> None:
        self._served.results.under_way.discard(self._id)
        self._unload()

    def _new_attempts(self) -> StepAttempts:
        return StepAttempts(self._cell, self._gateway.errors, self._served.limits, self._served.type.run_step, self._notify)

    # --- For handles and other workflows ------------------------------------------------------------------------------

    async def start(self, argument: bytes, reuse_id: bool = False, options: StartOptions = PLAIN_START) -> bool:
        """See `WorkflowHandle.start`."""
        if self.state.run_id and not (reuse_id and self.state.has_ended):
            self._served.places.drop_ticket(options)
            return False
        running_method(self.ctx, type(self), "start").erases_events = self.state.has_ended
        self._start(PendingStart(argument, options), None)
        return True

    async def start_child(self, argument: bytes, parent: Caller, options: StartOptions = PLAIN_START) -> None:
        """Start for a parent, which gets the outcome as the reply to its call."""
        if self.state.run_id:
            text = f"the workflow {self._served.type.options.name}/{self._id} exists: leave id= out, or choose another one"
            self._reply(parent, self._gateway.errors.encode(WorkflowExistsError(text)))
        elif refusal := self._served.places.refusal(parent.queues):
            self._reply(parent, Refused(refusal))
        else:
            self._start(PendingStart(argument, options), parent)
            return
        self._served.places.drop_ticket(options)

    async def admit(self, ticket: Ticket) -> None:
        """The queue has a place for a ticket."""
        state, place = self.state, self.state.place
        if place is None or place.ticket.id != ticket.id:
            self._served.places.send("leave", ticket)
        elif place.status is PlaceStatus.REQUESTED and place.ticket.round == ticket.round:
            state.place = Place(ticket, PlaceStatus.HELD)
            if state.pending is not None:
                self._launch(state.pending)
            else:
                state.status = "paused" if state.reason else "running"
                self._commit(await self._begin(resumes=place.resumes, force=place.force))
            return
        self._on_unchanged()

    async def start_scheduled(self, start: ScheduledStart) -> None:
        """Start for a schedule, whose node may not have the class."""
        if self.state.run_id:
            self._on_unchanged()
        else:
            queue = self._served.type.options.queue
            key = start.key or (start.schedule if queue is not None and queue.limit_per_key is not None else "")
            argument = self._served.type.scheduled_argument(start)
            self._start(PendingStart(argument, StartOptions(key, start.priority), start.planned, start.zone), None)

    async def send(self, message: bytes) -> bool:
        """See `WorkflowHandle.send`. Returns False after the end, so that a late tell is only a dead letter."""
        state = self._started_state()
        if state.has_ended:
            hold(self._report_unreceived, message)
            return False
        if len(state.inbox) >= MAX_MESSAGES or len(message) + sum(len(each.encoded) for each in state.inbox) > MAX_BYTES:
            raise WorkflowInboxFullError(
                f"the workflow {self._id!r} has not received {len(state.inbox)} messages, and keeps at most "
                f"{MAX_MESSAGES} or {MAX_BYTES} bytes: send this one later, or let run receive them"
            )
        now = self._env.wall_time()
        state.inbox.append(Message(message, now if state.phase is Phase.PAUSED and 0 < state.timer < now else 0.0))
        if state.open_count > len(state.open) or any(each.kind == "receive" for each in state.open):
            self._commit(await self._begin())
        else:
            self._on_unchanged()
        return True

    async def cancel(self, force: bool = False) -> None:
        """See `WorkflowHandle.cancel`."""
        state = self._started_state()
        if state.has_ended:
            self._on_unchanged()
        elif state.pending is not None:
            transaction = self._new_transaction(LoadedRun(Journal(state.run_id)))
            transaction.append(state.pending.entry(transaction.now))  # so that the dashboard shows its argument
            state.cancels, state.pending = 1, None
            self._commit(
                transaction, End("cancelled", cancelled(f"{self._served.type.cls.__name__} was cancelled before it ran"))
            )
        elif force:
            transaction = await self._begin(replays=False)
            transaction.run.close()
            self._take_results(transaction)
            self._cancel_children(transaction.run.journal, BY_FORCE)
            state.cancels += 1
            self._commit(
                transaction, End("cancelled", cancelled(f"{self._served.type.cls.__name__} was cancelled by force"))
            )
        else:
            is_waiting = state.phase is Phase.PAUSED and state.cancels > 0  # a second one would interrupt the clean-up
            state.cancels += not is_waiting
            transaction = await self._begin(resumes=bool(state.reason))
            self._take_results(transaction)
            if not is_waiting:
                transaction.record(JournalEntry("cancel", transaction.now))
            self._commit(transaction)

    async def cancel_child(self, call_id: str, count: int) -> None:
        """The parent has cancelled its call so often. It repeats this after each replay."""
        state = self.state
        if (
            state.parent is not None
            and state.parent.call_id == call_id
            and (count == BY_FORCE or count > state.parent_cancels)
        ):
            is_new = count == BY_FORCE or count > 1 or not state.cancels  # otherwise, it cleans up already
            state.parent_cancels = max(count, state.parent_cancels)
            if is_new:
                await self.cancel(count == BY_FORCE)
                return
        self._on_unchanged()

    async def resume(self, force: bool = False) -> None:
        """See `WorkflowHandle.resume`."""
        if self._started_state().has_run:
            self._commit(await self._begin(resumes=True, force=force))
        else:
            self._on_unchanged()

    async def info(self) -> WorkflowInfo:
        """See `WorkflowHandle.info`."""
        self._on_unchanged()
        return self._started_state().info()

    async def watch(self, watcher: Caller) -> None:
        """Reply to another workflow with the outcome, now or at the end."""
        state, errors = self.state, self._gateway.errors
        if not state.run_id:
            self._reply(watcher, errors.encode(unknown_workflow(self._served.type.options.name, self._id)))
        elif state.outcome is not None:
            self._reply(watcher, state.outcome)
        elif state.phase is Phase.QUEUED and (refusal := self._served.places.refusal(watcher.queues)):
            self._reply(watcher, Refused(refusal))
        elif len(state.watchers) >= MAX_WATCHERS:
            text = f"{MAX_WATCHERS} workflows wait for the result of {self._id!r} already: let an entity pass it on"
            self._reply(watcher, errors.encode(WorkflowInboxFullError(text)))
        else:
            state.watchers.append(watcher)
        self._on_unchanged()

    # --- For the workflow itself --------------------------------------------------------------------------------------

    async def advance(self) -> None:
        """An attempt has ended. This method does not await, so it needs no task of its own."""
        self._is_notified, state = False, self.state
        if not state.has_run:
            self._on_unchanged()
        elif self._run is not None and self._turn == state.turn:
            self._commit(self._new_transaction(self._run))
        else:
            self._cell.ref.put(WAKE)

    async def wake(self) -> None:
        """As `advance`, after a method that has failed."""
        if self.state.has_run:
            self._commit(await self._begin())

    async def on_reply(self, call_id: str, reply: bytes) -> None:
        """An entity or another workflow has replied."""
        if not self.state.has_run:
            self._on_unchanged()
            return
        transaction = await self._begin()
        if (number := transaction.run.journal.open_calls.get(call_id)) is not None:  # otherwise, it was cancelled meanwhile
            self.state.set_aside = False  # the next review looks again
            outcome: Returned | Raised | Refused = self._gateway.codec.decode(reply)
            if isinstance(outcome, Refused):
                name = transaction.run.journal.operations[number].name
                transaction.run.pause = PauseReason(f"its call of {name} was refused: {outcome.reason}")
                transaction.record(JournalEntry("refused", transaction.now, number, name))
            else:
                transaction.end_operation(number, outcome)
        self._commit(transaction)

    async def on_alarm(self) -> None:
        """A timer of ``run``, the next attempt of a step, or the end of the delay is due."""
        state = self.state
        if state.pending is not None and state.timer:
            state.timer = state.alarm = 0.0
            if state.place is None:
                self._enter_queue(state.pending)
            else:  # its queue ends the delay
                self._on_unchanged()
            return
        if not state.has_run:
            return
        due, state.alarm = state.alarm, 0.0
        transaction = await self._begin()
        self._take_results(transaction)
        transaction.respond()
        transaction.now = max(transaction.now, due)  # the clock of the store may be ahead
        transaction.end_backoffs()
        transaction.fire_timers(min(due + MAX_LATENESS, transaction.now))
        self._commit(transaction)

    async def review(self) -> None:
        """See `Phase`."""
        state = self.state
        if state.has_ended or not state.run_id:
            self.ctx.delete()
            hold(self._cell.context.passivate)
            return
        if state.calls:
            await self._check_calls()
        if state.phase is Phase.WORKING or self._is_other_process():
            self._commit(await self._begin(), is_review=True)
            hold(self._notify)  # its own timers do not keep an entity from being passivated
        else:
            self._set_status()
            self._schedule_review()
            self._on_unchanged()

    # --- Loading ------------------------------------------------------------------------------------------------------

    def _started_state(self) -> WorkflowState:
        if not self.state.run_id:
            raise unknown_workflow(self._served.type.options.name, self._id)
        return self.state

    def _start(self, start: PendingStart, parent: Caller | None) -> None:
        self._unload()
        self._attempts.cancel_all()
        self._attempts, tracer, now = self._new_attempts(), self._cell.runtime.tracer, self._env.wall_time()
        trace = None if tracer is None else tracer.current()
        state = self.state = WorkflowState(self._env.token(16).hex(), started=now, changed=now, parent=parent, trace=trace)
        hold(self._served.meter.count, "started")
        if (due := end_of_delay(now, start.options.delay, start.options.not_before)) > now:
            state.timer = due
        self._enter_queue(start)

    def _enter_queue(self, start: PendingStart) -> None:
        """Ask for a place from the end of the delay. Without a queue, the workflow waits only for that end."""
        state = self.state
        options = replace(start.options, delay=0.0, not_before=state.timer)
        state.place = self._served.places.enqueue(self._env, self._id, options)
        if state.place is not None:
            self._wait_in_queue(replace(start, options=PLAIN_START))
        elif state.timer:
            self._wait_in_queue(replace(start, options=replace(options, ticket=None)))
        else:
            self._launch(start)

    def _wait_in_queue(self, start: PendingStart) -> None:
        state = self.state
        state.enter(Phase.QUEUED)
        state.status, state.pending = "queued", start
        self._set_alarm()
        self._on_unchanged()

    def _launch(self, start: PendingStart) -> None:
        """Start ``run``. Its clock starts now, so no time limit includes the wait in the queue."""
        self._unload()
        self.state.pending, self.state.timer, self._run = None, 0.0, LoadedRun(Journal(self.state.run_id))
        transaction = self._new_transaction(self._run)
        now = transaction.now
        entry = transaction.append(start.entry(now))
        for _ in self._new_execution(self._run).replay(now, is_new=True):
            pass
        transaction.open_wanted(entry)
        self._commit(transaction)

    def _new_transaction(self, run: LoadedRun) -> WorkflowTransaction:
        self._turn = -1
        effects = Effects(
            self._id,
            self._served.type.options.journal_limit,
            self._gateway.errors,
            self._send,
            self._cancel_child,
            self._env.rng,
            self._report_failure,
            self._report_pause,
        )
        return WorkflowTransaction(self.state, run, self._attempts, effects, self._env.wall_time())

    def _new_execution(self, run: LoadedRun) -> Execution:
        run.close()
        actor = self._cell.context
        run.execution = self._served.program.new_execution(self._id, run.journal, actor.log, lambda: actor.system)
        return run.execution

    def _is_other_process(self) -> bool:
        """Whether the workflow was paused by another process, which may have had other code."""
        return self.state.paused_on not in (0, self._cell.runtime.uid)

    async def _begin(self, *, replays: bool = True, resumes: bool = False, force: bool = False) -> WorkflowTransaction:
        """Start a transaction with the journal in memory, and with an execution unless the workflow stays paused."""
        state = self.state
        if self._run is None or self._turn != state.turn:
            self._run = await self._load()
        if resumes:
            state.crashes = min(state.crashes, HARMLESS_CRASHES + len(GROUP_SIZES)) if state.paused_on else 0
            if state.calls:
                await self._served.set_aside.retry(call_prefix(state.run_id))
            state.set_aside = False
        resumes = resumes or self._is_other_process()
        if resumes and state.place is not None and state.lacks_place:
            state.place.resumes, state.place.force, resumes = True, force or state.place.force, False
        transaction = self._new_transaction(self._run)
        if state.crashes > HARMLESS_CRASHES + len(GROUP_SIZES):
            transaction.run.pause = None if state.phase is Phase.PAUSED else _CRASHED
        elif replays and transaction.run.execution is None and (resumes or state.phase is not Phase.PAUSED):
            await self._replay(transaction, force=force and state.phase is Phase.PAUSED)
        if resumes:
            transaction.end_backoffs(resumes=True)
        return transaction

    async def _load(self) -> LoadedRun:
        state, durable = self.state, self._cell.extras.durable
        assert isinstance(durable, DurableActor)  # it is an entity
        self._unload()
        await durable.wait_stored()
        self._attempts.roll_back()
        if state.has_attempts and not (self._attempts.active or self._attempts.ended):
            state.crashes, state.has_attempts = state.crashes + 1, False
        entries = [entry async for _, entry in self.ctx.history(JournalEntry)]
        if len(entries) != state.entries:
            raise CastyError(
                f"the journal has {len(entries)} entries instead of {state.entries}: another node has changed it"
            )
        return LoadedRun(Journal(state.run_id, entries))

    def _unload(self) -> None:
        if self._run is not None:
            self._run.close()
        if self._idle_timer is not None:
            self._idle_timer.close()
        self._run = self._idle_timer = None

    async def _replay(self, transaction: WorkflowTransaction, *, force: bool) -> None:
        if force:
            numbers = (await self._execute(transaction, force=True)).left_over
            transaction.append(JournalEntry("resume", transaction.now, numbers=numbers))
        execution, last = await self._execute(transaction), transaction.run.journal.entries[-1]
        if execution.pause is not None:
            return
        for request in execution.open.values():
            transaction.track(request)
        if (moved := execution.moved) is not None:
            transaction.open_wanted(transaction.append(JournalEntry("deploy", execution.loop.now, numbers=moved)))
        elif last.timers < 0 or self.state.phase is Phase.PAUSED:
            transaction.record(JournalEntry("resume", transaction.now))
        elif last.timers != execution.loop.timers.count:
            transaction.open_wanted(transaction.append(JournalEntry("more", transaction.now)))

    async def _execute(self, transaction: WorkflowTransaction, *, force: bool = False) -> Execution:
        execution = self._new_execution(transaction.run)
        for count, _ in enumerate(execution.replay(transaction.now, force=force), 1):
            if count % ENTRIES_PER_TURN == 0:
                await checkpoint()
        return execution

    # --- The commit ---------------------------------------------------------------------------------------------------

    def _take_results(self, transaction: WorkflowTransaction) -> None:
        for attempt in transaction.take_results():
            hold(self._attempts.ended.pop, attempt, None)

    def _commit(self, transaction: WorkflowTransaction, end: End | None = None, *, is_review: bool = False) -> None:
        """Let ``run`` respond to all that waits, and store the entries, the phase and the timers."""
        state, run, before = transaction.state, transaction.run, _review_reasons(transaction.state)
        self._take_results(transaction)
        transaction.respond()
        must_retry = self._enter_next_phase(transaction, end)
        state.has_attempts = not state.has_ended and self._attempts.may_run(state.crashes)
        transaction.summarize()
        if state.phase in (Phase.PAUSED, Phase.ENDED):
            run.close()
        if state.has_ended:
            state.open, state.open_count, state.calls, state.timer = [], 0, 0, 0.0
        for entry in transaction.entries:
            running_method(self.ctx, type(self), "emit").events.append(self._gateway.codec.encode(entry, check=False))
        self._set_status()
        self._set_alarm()
        if is_review or must_retry or before != _review_reasons(state):
            self._schedule_review(SOON if must_retry else math.inf)
        state.turn += bool(
            transaction.entries or self._attempts.ended or transaction.has_started_steps or state.phase is not before[0]
        )
        self._turn = state.turn
        hold(self._on_stored, state.phase, state.status, state.crashes)
        if state.status not in UNDER_WAY:
            hold(self._served.results.publish, self._id, state)

    def _enter_next_phase(self, transaction: WorkflowTransaction, end: End | None) -> bool:
        """End or pause the workflow, or start its steps. Returns the result of `_start_steps`."""
        run, execution = transaction.run, transaction.run.execution
        pause = run.pause or (None if execution is None else execution.pause)
        while execution is not None and execution.warnings:
            hold(self.ctx.log.warning, execution.warnings.pop())
        if execution is not None and execution.phase is ENDED and not self._waits_for_children(run):
            end = execution.end
        if end is not None:
            self._end(end)
        elif pause is not None:
            self._pause(pause)
        return end is None and pause is None and execution is not None and self._start_steps(transaction)

    def _start_steps(self, transaction: WorkflowTransaction) -> bool:
        """Start the steps that are ready, and enter the phase. Returns whether they have to wait for a possible move."""
        state, policy, ready = transaction.state, self._cell.policy, transaction.ready_steps()
        assert isinstance(policy, HostedActor)  # it is an entity
        if ready and state.place is not None and state.lacks_place:  # one step is paused, and another one is due
            self._served.places.come_back(state.place)
            ready = []
        must_retry = bool(ready) and not policy.may_start_work
        if ready and not must_retry:
            transaction.start_steps(ready)
        state.enter(Phase.WORKING if ready or self._attempts.active else Phase.WAITING)
        return must_retry

    def _on_unchanged(self) -> None:
        """End a method that has not needed the run."""
        state = self.state
        hold(self._on_stored, state.phase, state.status, state.crashes)

    def _on_stored(self, phase: Phase, status: WorkflowStatus, crashes: int) -> None:
        if phase is not Phase.NEW and status in UNDER_WAY and not self._cell.ended:
            self._served.results.under_way.add(self._id)
        else:
            self._served.results.under_way.discard(self._id)
        self._attempts.on_stored(crashes, is_working=phase is Phase.WORKING)
        if self._idle_timer is not None:
            self._idle_timer.close()
        if phase is not Phase.WORKING:
            self._idle_timer = self._cell.runtime.call_later(IDLE_TIME, self._leave_memory)
        if phase is Phase.ENDED and not self._cell.extras.is_storing:
            self._leave_memory()

    def _leave_memory(self) -> None:
        if not (self._attempts.active or self._cell.ended):  # otherwise, the end of the last step leads here again
            self._cell.context.passivate()

    def _notify(self) -> None:
        """Let the entity look at its attempts. It does so also while its shard is about to move."""
        if not self._is_notified and not self._cell.stopping:
            self._is_notified = True
            self._cell.ref.put(ADVANCE)

    # --- Timers -------------------------------------------------------------------------------------------------------

    def _set_alarm(self) -> None:
        state = self.state
        times = [state.timer, *(each.due for each in state.failures.values())]
        alarm = min(filter(None, times), default=0.0) if state.phase not in (Phase.PAUSED, Phase.ENDED) else 0.0
        if alarm and alarm != state.alarm:
            with untraced():
                self._cell.context.timers.once(ALARM, DelayUntil(min(alarm, LAST_TIME), self._env.wall_time()), ON_ALARM)
        elif state.alarm and not alarm:
            self._cell.context.timers.cancel(ALARM)
        state.alarm = alarm

    def _schedule_review(self, latest: float = math.inf) -> None:
        state, delay = self.state, math.inf
        idle = self._env.wall_time() - state.changed
        if state.has_ended:
            delay = self._served.type.options.retention
        elif state.phase is Phase.WORKING:
            delay = min(max(FIRST_REVIEW, idle / 4), MAX_WORKING_DELAY, latest)
        elif state.calls or state.paused_on:
            delay = min(max(FIRST_REVIEW, idle), MAX_WAITING_DELAY)
        if delay < math.inf:
            with untraced():
                self._cell.context.timers.once(REVIEW, delay, ON_REVIEW)
        else:
            self._cell.context.timers.cancel(REVIEW)

    # --- Pauses and the end -------------------------------------------------------------------------------------------

    def _set_status(self) -> None:
        """Show the pause of a single step or call as the status of the workflow, and inform the queue."""
        state = self.state
        if state.phase in (Phase.WORKING, Phase.WAITING):
            reason = next((each.reason for each in state.failures.values() if each.reason), "")
            state.paused_on = self._cell.runtime.uid if reason or state.set_aside else 0
            state.reason = reason or (self._set_aside_reason() if state.set_aside else "")
            state.status = "paused" if state.reason else "running"
            state.last_failure = state.last_failure if state.failures else ""
        self._served.places.update(state, is_idle=state.phase is not Phase.WORKING and not self._attempts.active)

    def _pause(self, pause: PauseReason) -> None:
        state = self.state
        state.enter(Phase.PAUSED)
        state.status, state.changed, state.reason = "paused", self._env.wall_time(), short_text(pause.reason)
        state.paused_on = 0 if pause is _CRASHED else self._cell.runtime.uid
        hold(self._report_pause, pause)

    def _set_aside_reason(self) -> str:
        names = " or ".join([each.name for each in self.state.open if each.kind == "call"][:3]) or "an entity"
        return f"its call of {names} was set aside: correct the failure that the entity has logged, and call resume()"

    async def _check_calls(self) -> None:
        """Pause if the message of a call is set aside. Warn if a call gets no reply for another reason."""
        state, topic = self.state, f"long calls of {self._served.type.options.name}"
        was_set_aside, state.set_aside = state.set_aside, await self._served.set_aside.contains(call_prefix(state.run_id))
        if state.set_aside and self._is_other_process():
            await self._served.set_aside.retry(call_prefix(state.run_id))
            state.set_aside = False
        elif state.set_aside and not was_set_aside:
            hold(self._report_pause, PauseReason(self._set_aside_reason()))
            hold(self._served.results.publish, self._id, state)
        for call in [] if state.set_aside else state.open:
            waited = self._env.wall_time() - call.started
            if call.kind == "call" and waited >= LONG_CALL and self._cell.runtime.repeat_log.allows(topic):
                self.ctx.log.warning(
                    "the workflow has waited %.0f s for its call of %s: check that a node serves this type. "
                    "If the message was discarded, only cancel(force=True) ends the workflow",
                    waited,
                    call.name,
                )

    def _waits_for_children(self, run: LoadedRun) -> bool:
        """``run`` has ended. Children that a deploy has left over must not outlive it either (F10)."""
        if not run.has_cancelled_children:
            run.has_cancelled_children = True
            self._cancel_children(run.journal, 1)
        return any(run.journal.operations[number].kind == "child" for number in run.journal.open)

    def _end(self, end: End) -> None:
        state = self.state
        state.enter(Phase.ENDED)
        state.status, state.reason = end.status, short_text(end.reason)
        state.result, state.error = (end.outcome, None) if isinstance(end.outcome, Returned) else (None, end.outcome)
        for caller in filter(None, [state.parent, *state.watchers]):
            self._reply(caller, end.outcome)
        for message in state.inbox:
            hold(self._report_unreceived, message.encoded)
        state.watchers, state.inbox, state.failures, state.last_failure, state.paused_on = [], [], {}, "", 0
        state.changed = self._env.wall_time()
        hold(self._attempts.cancel_all)
        hold(self._served.meter.count, end.status)

    # --- Messages and reports -----------------------------------------------------------------------------------------

    def _send(self, operation: Operation, request: Request, call_id: str) -> None:
        work: CallWork = request.work
        ticket: Ticket | None = None
        if operation.kind == "call":
            message = Call(work.method, work.arguments, self._cell.context.self, call_id)
        else:
            caller = Caller(self._served.type.options.name, self._id, call_id, self.state.held_queues)
            if operation.target is not None and work.queue is not None:
                ticket = new_ticket(self._env, work.queue, *operation.target, work.start)
            child = {"parent": caller, "options": replace(work.start, ticket=ticket)}
            values = child if operation.kind == "child" else {"watcher": caller}
            message = Call(work.method, work.arguments | {name: encode(each) for name, each in values.items()}, id=call_id)
        with untraced() if operation.kind == "result" else trace_of_start(self._cell, self.state.trace):
            self._served.entity_ref(*operation.target or (work.type_name, work.entity_id)).tell(message)
        if ticket is not None:
            self._served.places.send("enqueue", ticket)

    def _cancel_children(self, journal: Journal, count: int) -> None:
        for call_id, number in journal.open_calls.items():
            self._cancel_child(journal.operations[number], call_id, count)

    def _cancel_child(self, operation: Operation, call_id: str, count: int) -> None:
        if operation.target is not None:
            message = Call("cancel_child", {"call_id": encode(call_id), "count": encode(count)}, id=call_id)
            with untraced():
                self._served.entity_ref(*operation.target).tell(message)

    def _reply(self, caller: Caller, outcome: Reply) -> None:
        message = stored_reply(caller.call_id, self._gateway.codec.encode(outcome, check=False))
        with untraced():
            self._served.entity_ref(caller.type_name, caller.workflow_id).tell(message)

    def _report_pause(self, pause: PauseReason) -> None:
        self._served.meter.count("paused")
        failure = WorkflowPausedError(f"the workflow is paused, because {pause.reason}")
        failure.__cause__ = pause.error
        notify_failure_observers(self._cell.ref, failure)
        if self._cell.runtime.repeat_log.allows(f"paused workflows of {self._served.type.options.name}"):
            self.ctx.log.error("the workflow is paused, because %s", pause.reason, exc_info=pause.error)

    def _report_failure(self, attempt: Attempt, error: BaseException, then: str) -> None:
        if self._cell.runtime.repeat_log.allows_failure(self._cell.path, cast("Exception", error)):
            text = "attempt %d of the step %s has failed, and %s"
            self.ctx.log.warning(text, attempt.attempt, attempt.title, then, exc_info=error)

    def _report_unreceived(self, encoded: bytes) -> None:
        message: object = encoded
        with suppress(CastyError):
            message = self._gateway.codec.decode(encoded)
        self._cell.runtime.dead_letter(message, self._cell.ref, "the workflow has ended without receiving it")


def _review_reasons(state: WorkflowState) -> tuple[Phase, bool]:
    return state.phase, state.phase is not Phase.WORKING and bool(state.calls or state.paused_on)


_CRASHED: Final = PauseReason(
    "its node has ended each time that its steps ran, also when no other suspect ran: check them, and call resume()"
)


class _EndWatcher:
    """Calls a function when the actor has ended; see `Watcher`."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def on_actor_ended(self, ref: ActorRef[Any], failure: Exception | None) -> None:
        self._function()
