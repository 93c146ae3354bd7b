"""Decides at the end of each transaction whether a workflow ends, pauses, waits or starts steps; see `Phase`."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from casty_trio._actors.cell import ActorCell
from casty_trio._actors.hosting.hosted_actor import HostedActor
from casty_trio._base.held_calls import hold
from casty_trio._durable.entities.messages import Returned
from casty_trio._workflows.failure_reports import WorkflowFailureReporter
from casty_trio._workflows.outgoing_messages import WorkflowMessenger
from casty_trio._workflows.records import MAX_WARNINGS, Phase, WorkflowState, short_text
from casty_trio._workflows.replay.execution import ENDED, End, PauseReason
from casty_trio._workflows.served_type import ServedType
from casty_trio._workflows.steps.attempts import StepAttempts
from casty_trio._workflows.transaction import LoadedRun, WorkflowTransaction

CRASHED: Final = PauseReason(
    "its node has ended each time that its steps ran, also when no other suspect ran: check them, and call resume()"
)


class PhaseTransitions:
    """Changes the phase and the status of one workflow, and causes the messages and reports that belong to the change."""

    def __init__(
        self, cell: ActorCell[Any], served: ServedType, messenger: WorkflowMessenger, reporter: WorkflowFailureReporter
    ) -> None:
        self._cell = cell
        self._served = served
        self._messenger = messenger
        self._reporter = reporter
        self._env = cell.runtime.env

    def enter_next(self, transaction: WorkflowTransaction, end: End | None) -> bool:
        """At the end of a transaction, end or pause the workflow, or start its ready steps.

        ``end`` is an outcome from outside ``run``, as for a forced cancellation. Returns True if ready steps were not
        started because the shard may be moving; the caller then has to try again soon.
        """
        run = transaction.run
        execution = transaction.run.execution
        pause = run.pause or (None if execution is None else execution.pause)
        if execution is not None and execution.warnings:
            self._warn(transaction.state, execution.warnings)
            execution.warnings.clear()
        if execution is not None and execution.phase is ENDED and not self._waits_for_children(run):
            end = execution.end
        if end is not None:
            self._end(transaction.state, transaction.attempts, end)
        elif pause is not None:
            self._pause(transaction.state, pause)
        return end is None and pause is None and execution is not None and self._start_steps(transaction)

    def update_status(self, state: WorkflowState, attempts: StepAttempts) -> None:
        """Set ``state.status`` to ``paused`` if any step is paused or any call is set aside, and otherwise to ``running``.

        The status changes only in the phases `WORKING` and `WAITING`. In every phase, this tells the workflow's queue if the
        workflow gives up its place or needs it again.
        """
        if state.phase in (Phase.WORKING, Phase.WAITING):
            reason = next((each.reason for each in state.failures.values() if each.reason), "")
            state.paused_on = self._cell.runtime.uid if reason or state.set_aside else 0
            state.reason = reason or (set_aside_reason(state) if state.set_aside else "")
            state.status = "paused" if state.reason else "running"
            state.last_failure = state.last_failure if state.failures else ""
        self._served.places.update(state, is_idle=state.phase is not Phase.WORKING and not attempts.active)

    def _start_steps(self, transaction: WorkflowTransaction) -> bool:
        """Let the ready steps start after the commit, and enter `WORKING`, or `WAITING` if there are no steps to run.

        Returns True if ready steps were not started because the shard may be moving.
        """
        state = transaction.state
        policy = self._cell.policy
        ready = transaction.ready_steps()
        assert isinstance(policy, HostedActor)  # it is an entity
        if ready and state.place is not None and state.lacks_place:  # one step is paused, and another one is due
            self._served.places.come_back(state.place)
            ready = []
        must_retry = bool(ready) and not policy.may_start_work
        if ready and not must_retry:
            transaction.start_steps(ready)
        state.enter(Phase.WORKING if ready or transaction.attempts.active else Phase.WAITING)
        return must_retry

    def _warn(self, state: WorkflowState, warnings: dict[str, BaseException | None]) -> None:
        for warning, error in warnings.items():
            if (line := short_text(warning)) not in state.warnings:
                state.warnings = (*state.warnings, line)[-MAX_WARNINGS:]
                hold(partial(self._cell.context.log.warning, "%s", line, exc_info=error))

    def _pause(self, state: WorkflowState, pause: PauseReason) -> None:
        state.enter(Phase.PAUSED)
        state.status, state.changed, state.reason = "paused", self._env.wall_time(), short_text(pause.reason)
        state.paused_on = 0 if pause is CRASHED else self._cell.runtime.uid
        hold(self._reporter.report_pause, pause)

    def _waits_for_children(self, run: LoadedRun) -> bool:
        """Cancel the children that are still open after ``run`` has ended, and return whether there are any.

        A deploy may have left children that the new code does not await. They must not outlive their parent (F10).
        """
        if not run.has_cancelled_children:
            run.has_cancelled_children = True
            self._messenger.cancel_children(run.journal)
        return any(run.journal.operations[number].kind == "child" for number in run.journal.open)

    def _end(self, state: WorkflowState, attempts: StepAttempts, end: End) -> None:
        """Store the outcome, and send it to the parent and the watchers. Unreceived messages become dead letters."""
        state.enter(Phase.ENDED)
        state.status, state.reason = end.status, short_text(end.reason)
        state.result, state.error = (end.outcome, None) if isinstance(end.outcome, Returned) else (None, end.outcome)
        for caller in filter(None, [state.parent, *state.watchers]):
            self._messenger.reply(caller, end.outcome)
        if state.inbox:
            hold(self._reporter.report_unread_at_end, state.unread_messages)
        for message in state.inbox:
            hold(self._reporter.report_unreceived, message.encoded)
        state.watchers = []
        state.inbox = []
        state.failures = {}
        state.last_failure = ""
        state.paused_on = 0
        state.changed = self._env.wall_time()
        hold(attempts.cancel_all)
        hold(self._served.meter.count, end.status)


def set_aside_reason(state: WorkflowState) -> str:
    names = " or ".join([each.name for each in state.open if each.kind == "call"][:3]) or "an entity"
    return f"its call of {names} was set aside: correct the failure that the entity has logged, and call resume()"
