"""The entity of a workflow. Each workflow class gets a subclass with its name.

Each method is one transaction. It gets a `WorkflowTransaction` from the `RunLoader`, records its input there, and ends with
`_commit`. A method that does not need ``run`` loads no journal, and ends with `_on_unchanged`.
"""

from __future__ import annotations

import math
from typing import Any, Final, cast

from msgspec.structs import replace

from casty_trio._actors.actor_task import running_task
from casty_trio._actors.cell import ActorCell
from casty_trio._actors.mailbox.items import PipedResult
from casty_trio._base.held_calls import hold
from casty_trio._base.interfaces.workflow_handle import UNDER_WAY, WorkflowInfo
from casty_trio._durable.entities.entity import Entity
from casty_trio._durable.entities.messages import Call, Raised, Refused, Returned
from casty_trio._durable.entities.running_method import running_method
from casty_trio._workflows.failure_reports import WorkflowFailureReporter
from casty_trio._workflows.journal import Journal, call_prefix
from casty_trio._workflows.loading import RunLoader
from casty_trio._workflows.outgoing_messages import WorkflowMessenger
from casty_trio._workflows.phase_transitions import PhaseTransitions, set_aside_reason
from casty_trio._workflows.queues.records import Ticket, end_of_delay
from casty_trio._workflows.records import (
    MAX_BYTES,
    PLAIN_START,
    Caller,
    JournalEntry,
    Message,
    PendingStart,
    Phase,
    Place,
    PlaceStatus,
    ScheduledStart,
    StartOptions,
    WorkflowState,
    cancelled,
)
from casty_trio._workflows.replay.execution import End, PauseReason
from casty_trio._workflows.result_queries import unknown_workflow
from casty_trio._workflows.served_type import ServedType
from casty_trio._workflows.stored_timers import MOVE_REVIEW_DELAY, review_reasons, schedule_review, set_alarm
from casty_trio._workflows.transaction import Effects, LoadedRun, WorkflowTransaction
from casty_trio.errors import WorkflowExistsError, WorkflowInboxFullError

MAX_LATENESS: Final = 1.0
"""An overdue ``alarm`` also fires the timers of ``run`` that were due up to this many seconds after the alarm was.

Timers beyond that need a new alarm, so that they do not overtake messages that wait in the store.
"""

MAX_MESSAGES: Final = 1_000
"""The maximum number of messages in the inbox of one workflow. They are a part of its state, so each commit writes them."""

MAX_WATCHERS: Final = 1_000
"""The maximum number of workflows that wait for the result of one workflow. They are a part of its state, too."""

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
"""The methods of `WorkflowEntity` that no program calls. Reports leave them out."""

WAKE: Final = PipedResult(Call("wake", {}, id="wake"))


class WorkflowEntity(Entity[WorkflowState], index=["status"]):
    """Stores the inputs of one workflow, and performs its operations."""

    def __init__(self, served: ServedType) -> None:
        task = running_task()
        assert task is not None  # the actor calls the constructor
        self._served = served
        self._cell = cast("ActorCell[Any]", task.cell)
        self._id = self._cell.context.entity.entity_id
        self._env = self._cell.runtime.env
        self._gateway = served.executions.gateway
        options = served.type.options
        self._messenger = WorkflowMessenger(self._cell, served, self._id)
        self._reporter = WorkflowFailureReporter(self._cell, options.name, served.meter, self._gateway.codec)
        self._phases = PhaseTransitions(self._cell, served, self._messenger, self._reporter)
        effects = Effects(self._id, options.journal_limit, self._gateway.errors, self._env, self._messenger, self._reporter)
        self._loader = RunLoader(self._cell, self.ctx, served, effects)
        self._cell.ref.add_watcher(self._loader)

    # --- For handles and other workflows ------------------------------------------------------------------------------

    async def start(self, argument: bytes, reuse_id: bool = False, options: StartOptions = PLAIN_START) -> bool:
        """Start the workflow. Returns False if the id is in use; with ``reuse_id``, an ended workflow is replaced."""
        if self.state.run_id and not (reuse_id and self.state.has_ended):
            self._served.places.drop_ticket(options)
            return False
        running_method(self.ctx, type(self), "start").erases_events = self.state.has_ended
        self._start(PendingStart(argument, options), None)
        return True

    async def start_child(self, argument: bytes, parent: Caller, options: StartOptions = PLAIN_START) -> None:
        """Start the workflow as a child. The parent gets the outcome as the reply to its call."""
        if self.state.run_id:
            text = f"the workflow {self._served.type.options.name}/{self._id} exists: leave id= out, or choose another one"
            self._messenger.reply(parent, self._gateway.errors.encode(WorkflowExistsError(text)))
        elif refusal := self._served.places.refusal(parent.queues):
            self._messenger.reply(parent, Refused(refusal))
        else:
            self._start(PendingStart(argument, options), parent)
            return
        self._served.places.drop_ticket(options)

    async def admit(self, ticket: Ticket) -> None:
        """Handle the queue's message that grants this workflow a place: start ``run``, or continue it after a pause.

        ``ticket`` is the granted request for a place. It may belong to a deleted workflow that had the same id. In that
        case, the place is released.
        """
        state = self.state
        place = self.state.place
        if place is None or place.ticket.id != ticket.id:
            # The ticket belongs to a second start with this id, or to a workflow that was deleted.
            self._served.places.send("leave", ticket)
        elif place.status is PlaceStatus.REQUESTED and place.ticket.round == ticket.round:
            state.place = Place(ticket, PlaceStatus.HELD)
            if state.pending is not None:
                self._commit(self._loader.launch(state, state.pending))
            else:
                state.status = "paused" if state.reason else "running"
                self._commit(
                    await self._loader.load(
                        state, resumes=place.resumes, force=place.force, accept_stored=place.accept_stored
                    )
                )
            return
        self._on_unchanged()

    async def start_scheduled(self, start: ScheduledStart) -> None:
        """Start the workflow for a schedule, unless it exists.

        If ``start`` has no argument or no queue key, this fills in the defaults for the workflow class.
        """
        if self.state.run_id:
            self._on_unchanged()
        else:
            queue = self._served.type.options.queue
            key = start.key or (start.schedule if queue is not None and queue.limit_per_key is not None else "")
            argument = self._served.type.scheduled_argument(start)
            self._start(PendingStart(argument, StartOptions(key, start.priority), start.planned, start.zone), None)

    async def send(self, message: bytes) -> bool:
        """Add a message to the inbox for ``ctx.receive``, and return True.

        If the workflow has ended, the message becomes a dead letter, and the result is False.
        """
        state = self._started_state()
        if state.has_ended:
            hold(self._reporter.report_unreceived, message)
            return False
        if len(state.inbox) >= MAX_MESSAGES or len(message) + sum(len(each.encoded) for each in state.inbox) > MAX_BYTES:
            raise WorkflowInboxFullError(
                f"the workflow {self._id!r} has not received {len(state.inbox)} messages, and keeps at most "
                f"{MAX_MESSAGES} or {MAX_BYTES} bytes: send this one later, or let run receive them"
            )
        now = self._env.wall_time()
        state.inbox.append(Message(message, now if state.phase is Phase.PAUSED and 0 < state.timer < now else 0.0))
        if state.open_count > len(state.open) or any(each.kind == "receive" for each in state.open):
            self._commit(await self._loader.load(self.state))
        else:
            self._on_unchanged()
        return True

    async def cancel(self, force: bool = False) -> None:
        """Cancel the tasks of ``run``.

        With ``force``, or before ``run`` has started, end the workflow without its compensations.
        """
        state = self._started_state()
        if state.has_ended:
            self._on_unchanged()
        elif state.pending is not None:
            transaction = self._loader.new_transaction(state, LoadedRun(Journal(state.run_id)))
            transaction.append(state.pending.entry(transaction.now))  # so that the dashboard shows its argument
            state.cancels = 1
            state.pending = None
            self._commit(
                transaction, End("cancelled", cancelled(f"{self._served.type.cls.__name__} was cancelled before it ran"))
            )
        elif force:
            transaction = await self._loader.load(state, replays=False)
            transaction.run.close()
            transaction.take_results()
            self._messenger.cancel_children(transaction.run.journal, force=True)
            state.cancels = 1
            self._commit(
                transaction, End("cancelled", cancelled(f"{self._served.type.cls.__name__} was cancelled by force"))
            )
        else:
            is_first = not state.cancels
            state.cancels = 1
            transaction = await self._loader.load(state, resumes=bool(state.reason))
            transaction.take_results()
            if is_first:
                transaction.record(JournalEntry("cancel", transaction.now))
            self._commit(transaction)

    async def cancel_child(self, call_id: str, force: bool) -> None:
        """Cancel this workflow at the request of its parent, which has started it with ``call_id``.

        The parent sends the message again after each replay, which must not resume a paused child.
        """
        state = self.state
        if state.parent is not None and state.parent.call_id == call_id and (force or not state.cancels):
            await self.cancel(force)
        else:
            self._on_unchanged()

    async def resume(self, force: bool = False, accept_stored: bool = False) -> None:
        """Replay a paused ``run``, and retry failing steps and set-aside calls now; see `WorkflowHandle.resume`."""
        if self._started_state().has_run:
            self._commit(await self._loader.load(self.state, resumes=True, force=force, accept_stored=accept_stored))
        else:
            self._on_unchanged()

    async def info(self) -> WorkflowInfo:
        self._on_unchanged()
        return self._started_state().info()

    async def watch(self, watcher: Caller) -> None:
        """Send this workflow's outcome to ``watcher``, another workflow, as soon as this workflow has ended."""
        state = self.state
        errors = self._gateway.errors
        if not state.run_id:
            self._messenger.reply(watcher, errors.encode(unknown_workflow(self._served.type.options.name, self._id)))
        elif state.outcome is not None:
            self._messenger.reply(watcher, state.outcome)
        elif state.phase is Phase.QUEUED and (refusal := self._served.places.refusal(watcher.queues)):
            self._messenger.reply(watcher, Refused(refusal))
        elif len(state.watchers) >= MAX_WATCHERS:
            text = f"{MAX_WATCHERS} workflows wait for the result of {self._id!r} already: let an entity pass it on"
            self._messenger.reply(watcher, errors.encode(WorkflowInboxFullError(text)))
        else:
            state.watchers.append(watcher)
        self._on_unchanged()

    # --- For the workflow itself --------------------------------------------------------------------------------------

    async def advance(self) -> None:
        """Commit the results of the attempts that have ended, and let ``run`` continue.

        If the journal in memory is missing or out of date, this only sends `wake` to this entity, which loads the journal.
        """
        # This method does not await, so it needs no task of its own.
        self._loader.is_notified, state = False, self.state
        if not state.has_run:
            self._on_unchanged()
        elif self._loader.run is not None and self._loader.turn == state.turn:
            self._commit(self._loader.new_transaction(state, self._loader.run))
        else:
            self._cell.ref.put(WAKE)

    async def wake(self) -> None:
        """Commit the results of finished step attempts, after loading and replaying the journal if necessary.

        `advance` sends this call if the memory is out of date, as after a failed transaction.
        """
        if self.state.has_run:
            self._commit(await self._loader.load(self.state))

    async def on_reply(self, call_id: str, reply: bytes) -> None:
        """Pass the reply of an entity or another workflow to ``run``. A refused call pauses the workflow."""
        if not self.state.has_run:
            self._on_unchanged()
            return
        transaction = await self._loader.load(self.state)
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
        """Handle the stored timer ``alarm``: fire the due timers of ``run``, retry steps, or end the delay of the start."""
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
        transaction = await self._loader.load(self.state)
        transaction.take_results()
        transaction.respond()
        transaction.now = max(transaction.now, due)  # the clock of the store may be ahead
        transaction.end_backoffs()
        transaction.fire_timers(min(due + MAX_LATENESS, transaction.now))
        self._commit(transaction)

    async def review(self) -> None:
        """Handle the stored timer ``review``, which keeps a workflow going without messages.

        It starts steps again after a crash or a move, looks for set-aside calls, and retries a workflow that another process
        has paused. For an ended workflow, the timer fires when ``retention`` is over, and this deletes the workflow.
        """
        state = self.state
        if state.has_ended or not state.run_id:
            self.ctx.delete()
            hold(self._cell.context.passivate)
            return
        if state.calls:
            await self._check_calls()
        if state.phase is Phase.WORKING or self._loader.was_paused_elsewhere(state):
            self._commit(await self._loader.load(self.state), is_review=True)
            hold(self._loader.notify)  # its own timers do not keep an entity from being passivated
        else:
            self._phases.update_status(state, self._loader.attempts)
            schedule_review(self._cell, state, self._served.type.options.retention)
            self._on_unchanged()

    async def _check_calls(self) -> None:
        """Pause if the message of a call is set aside. Warn if a call gets no reply for another reason."""
        state = self.state
        was_set_aside, state.set_aside = state.set_aside, await self._served.set_aside.contains(call_prefix(state.run_id))
        if state.set_aside and self._loader.was_paused_elsewhere(state):
            await self._served.set_aside.retry(call_prefix(state.run_id))
            state.set_aside = False
        elif state.set_aside and not was_set_aside:
            hold(self._reporter.report_pause, PauseReason(set_aside_reason(state)))
            hold(self._served.results.publish, self._id, state)
        if not state.set_aside:
            self._reporter.report_long_calls(state)

    # --- The start ----------------------------------------------------------------------------------------------------

    def _started_state(self) -> WorkflowState:
        if not self.state.run_id:
            raise unknown_workflow(self._served.type.options.name, self._id)
        return self.state

    def _start(self, start: PendingStart, parent: Caller | None) -> None:
        self._loader.reset()
        tracer = self._cell.runtime.tracer
        now = self._env.wall_time()
        trace = None if tracer is None else tracer.current()
        state = self.state = WorkflowState(self._env.token(16).hex(), started=now, changed=now, parent=parent, trace=trace)
        hold(self._served.meter.count, "started")
        if (due := end_of_delay(now, start.options.delay, start.options.not_before)) > now:
            state.timer = due
        self._enter_queue(start)

    def _enter_queue(self, start: PendingStart) -> None:
        """Ask the queue of the workflow's class for a place.

        Without a queue, a delayed workflow waits for the end of its delay, and any other workflow calls ``run`` now.
        """
        state = self.state
        options = replace(start.options, delay=0.0, not_before=state.timer)
        state.place = self._served.places.enqueue(self._env, self._id, options)
        if state.place is not None:
            self._wait_in_queue(replace(start, options=PLAIN_START))
        elif state.timer:
            self._wait_in_queue(replace(start, options=replace(options, ticket=None)))
        else:
            self._commit(self._loader.launch(state, start))

    def _wait_in_queue(self, start: PendingStart) -> None:
        state = self.state
        state.enter(Phase.QUEUED)
        state.status = "queued"
        state.pending = start
        set_alarm(self._cell, state)
        self._on_unchanged()

    # --- The commit ---------------------------------------------------------------------------------------------------

    def _commit(self, transaction: WorkflowTransaction, end: End | None = None, *, is_review: bool = False) -> None:
        """Finish a transaction: let ``run`` take the pending results, and store the entries, the phase and the timers.

        ``end`` is an outcome from outside ``run``, as for a forced cancellation. ``is_review`` is True if the stored timer
        ``review`` has just fired, and so has to be set again.
        """
        state = transaction.state
        run = transaction.run
        before = review_reasons(transaction.state)
        transaction.take_results()
        transaction.respond()
        must_retry = self._phases.enter_next(transaction, end)
        state.has_attempts = not state.has_ended and transaction.attempts.may_run(state.crashes)
        transaction.summarize()
        if state.phase in (Phase.PAUSED, Phase.ENDED):
            run.close()
        if state.has_ended:
            state.open = []
            state.open_count = 0
            state.calls = 0
            state.timer = 0.0
        for entry in transaction.entries:
            running_method(self.ctx, type(self), "emit").events.append(self._gateway.codec.encode(entry, check=False))
        self._phases.update_status(state, self._loader.attempts)
        set_alarm(self._cell, state)
        if is_review or must_retry or before != review_reasons(state):
            schedule_review(
                self._cell, state, self._served.type.options.retention, MOVE_REVIEW_DELAY if must_retry else math.inf
            )
        state.turn += bool(
            transaction.entries
            or transaction.attempts.ended
            or transaction.has_started_steps
            or state.phase is not before[0]
        )
        self._loader.turn = state.turn
        hold(self._loader.on_stored, state.phase, state.status, state.crashes)
        if state.status not in UNDER_WAY:
            hold(self._served.results.publish, self._id, state)

    def _on_unchanged(self) -> None:
        """Finish a method that adds nothing to the journal. After its commit, the wait for passivation starts again."""
        state = self.state
        hold(self._loader.on_stored, state.phase, state.status, state.crashes)
