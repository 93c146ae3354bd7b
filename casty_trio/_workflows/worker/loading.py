"""Loads the journal of a workflow, replays it, and passivates the entity when the workflow only waits.

The memory is ahead of the store, and an event loop cannot be rolled back. So after a failed method, the memory no longer
matches `WorkflowState.turn`, and the next transaction loads and replays the journal again.
"""

from __future__ import annotations

from typing import Any, Final

from anyio.lowlevel import checkpoint

from casty_trio._actors.cell import ActorCell
from casty_trio._actors.mailbox.items import PipedResult
from casty_trio._base.deadlines import ScheduledCall
from casty_trio._base.interfaces.workflow_handle import UNDER_WAY, WorkflowStatus
from casty_trio._base.refs.ref import ActorRef
from casty_trio._durable.engine.durable_actor import DurableActor
from casty_trio._durable.entities.context import EntityContext
from casty_trio._durable.entities.messages import Call
from casty_trio._workflows.journal import Journal, call_prefix
from casty_trio._workflows.phase_transitions import CRASHED
from casty_trio._workflows.records import JournalEntry, PendingStart, Phase, WorkflowState
from casty_trio._workflows.replay.execution import Execution
from casty_trio._workflows.served_type import ServedType
from casty_trio._workflows.steps.attempts import HARMLESS_CRASHES, StepAttempts
from casty_trio._workflows.steps.limits import GROUP_SIZES
from casty_trio._workflows.transaction import Effects, LoadedRun, WorkflowTransaction
from casty_trio.errors import CastyError

IDLE_TIME: Final = 5.0
"""Seconds after its last commit for which a workflow without running steps stays in memory."""

ENTRIES_PER_TURN: Final = 20
"""Entries that a replay applies before it lets other tasks run."""

ADVANCE: Final = PipedResult(Call("advance", {}, id="advance"))


class RunLoader:
    """Loads and replays the journal of one workflow, keeps the result in memory, and creates transactions on it.

    Attributes:
        run: the journal and the execution; None if they are not loaded.
        turn: the version of the state that ``run`` matches; -1 during a transaction, and after one that has failed.
        attempts: the attempts of its steps. They continue while the journal is loaded again.
        is_notified: whether a call of `WorkflowEntity.advance` is in the mailbox.
    """

    def __init__(self, cell: ActorCell[Any], ctx: EntityContext, served: ServedType, effects: Effects) -> None:
        self._cell = cell
        self._ctx = ctx
        self._served = served
        self._effects = effects
        self._id = effects.workflow_id
        self._idle_timer: ScheduledCall | None = None
        self.run: LoadedRun | None = None
        self.turn: int = -1
        self.attempts: StepAttempts = self._new_attempts()
        self.is_notified: bool = False

    def reset(self) -> None:
        """Drop the journal from memory, and cancel all step attempts, so that a new workflow can reuse the id."""
        self._unload()
        self.attempts.cancel_all()
        self.attempts = self._new_attempts()

    def _new_attempts(self) -> StepAttempts:
        return StepAttempts(self._cell, self._effects.errors, self._served.limits, self._served.type.run_step, self.notify)

    def notify(self) -> None:
        """Send ``advance`` to the workflow's entity, so that it commits the results of finished steps.

        Nothing is sent if that message is already in the mailbox. The entity handles it even while its shard is about to
        move.
        """
        if not self.is_notified and not self._cell.stopping:
            self.is_notified = True
            self._cell.ref.put(ADVANCE)

    # --- Transactions and replays -------------------------------------------------------------------------------------

    def new_transaction(self, state: WorkflowState, run: LoadedRun) -> WorkflowTransaction:
        """Start a transaction on a workflow whose journal is loaded.

        Unless the caller commits it, the next transaction loads and replays the journal again.
        """
        self.turn = -1
        return WorkflowTransaction(state, run, self.attempts, self._effects, self._cell.runtime.env.wall_time())

    def launch(self, state: WorkflowState, start: PendingStart) -> WorkflowTransaction:
        """Call ``run`` for the first time, and return the transaction, which the caller commits.

        The clock of the workflow starts now, so no timeout includes the wait in the queue.
        """
        self._unload()
        state.pending, state.timer, self.run = None, 0.0, LoadedRun(Journal(state.run_id))
        transaction = self.new_transaction(state, self.run)
        now = transaction.now
        entry = transaction.append(start.entry(now))
        for _ in self._new_execution(self.run).replay(now, is_new=True):
            pass
        transaction.open_wanted(entry)
        return transaction

    async def load(
        self,
        state: WorkflowState,
        *,
        replays: bool = True,
        resumes: bool = False,
        force: bool = False,
        accept_stored: bool = False,
    ) -> WorkflowTransaction:
        """Load and replay the journal if necessary, and start a transaction.

        ``replays=False`` only loads the journal. ``resumes`` continues a paused workflow, and retries its failed steps and
        set-aside calls. A workflow that another process has paused is continued even without ``resumes``. ``force`` lets a
        paused workflow continue although its code differs from the journal, and ``accept_stored`` although arguments do.
        """
        if self.run is None or self.turn != state.turn:
            self.run = await self._read_journal(state)
        if resumes:
            state.crashes = min(state.crashes, HARMLESS_CRASHES + len(GROUP_SIZES)) if state.paused_on else 0
            if state.calls:
                await self._served.set_aside.retry(call_prefix(state.run_id))
            state.set_aside = False
        resumes = resumes or self.was_paused_elsewhere(state)
        if resumes and state.place is not None and state.lacks_place:
            # The resume takes effect with the admission. A replay now would start calls and children without a place.
            state.place.resumes = True
            state.place.force |= force
            state.place.accept_stored |= accept_stored
            resumes = False
        transaction = self.new_transaction(state, self.run)
        if state.crashes > HARMLESS_CRASHES + len(GROUP_SIZES):
            transaction.run.pause = None if state.phase is Phase.PAUSED else CRASHED
        elif replays and transaction.run.execution is None and (resumes or state.phase is not Phase.PAUSED):
            is_paused = state.phase is Phase.PAUSED
            await self._replay(transaction, force=force and is_paused, accept_stored=accept_stored and is_paused)
        if resumes:
            transaction.end_backoffs(resumes=True)
        return transaction

    def was_paused_elsewhere(self, state: WorkflowState) -> bool:
        """Whether the workflow was paused by another process, which may have had other code."""
        return state.paused_on not in (0, self._cell.runtime.uid)

    async def _read_journal(self, state: WorkflowState) -> LoadedRun:
        """Discard the journal and the execution in memory, and read the journal from the store.

        If the state says that steps were running, but this node has none of them, it increments ``state.crashes``.
        """
        durable = self._cell.extras.durable
        assert isinstance(durable, DurableActor)  # it is an entity
        self._unload()
        await durable.wait_stored()  # earlier commits start their attempts, so the rollback drops only the others
        self.attempts.roll_back()
        if state.has_attempts and not (self.attempts.active or self.attempts.ended):
            state.crashes = state.crashes + 1
            state.has_attempts = False
        entries = [entry async for _, entry in self._ctx.history(JournalEntry)]
        if len(entries) != state.entries:
            raise CastyError(
                f"the journal has {len(entries)} entries instead of {state.entries}: another node has changed it"
            )
        return LoadedRun(Journal(state.run_id, entries))

    async def _replay(self, transaction: WorkflowTransaction, *, force: bool, accept_stored: bool) -> None:
        """Replay the journal, and register the steps and receives that are still open.

        If the workflow was paused, or its code has changed, this adds a journal entry that makes later replays take the same
        path. With ``force``, stored operations that the code no longer requests are skipped, and cause no pause.
        """
        if accept_stored:
            trial = await self._execute(transaction, accept_stored=True)
            if trial.accepted and (force or not trial.left_over):  # a repair that does not fit leaves no trace
                transaction.append(JournalEntry("resume", transaction.now, accepted=trial.accepted, timers=-1))
        if force:
            transaction.skip((await self._execute(transaction, force=True)).left_over)
        execution = await self._execute(transaction)
        last = transaction.run.journal.entries[-1]
        if execution.pause is not None:
            return
        for request in execution.open.values():
            transaction.track(request)
        if (moved := execution.moved) is not None:
            transaction.open_wanted(transaction.append(JournalEntry("deploy", execution.loop.now, numbers=moved)))
        elif last.timers < 0 or transaction.state.phase is Phase.PAUSED:
            transaction.record(JournalEntry("resume", transaction.now))
        elif execution.loop.timers.new or execution.waits.lost():
            transaction.open_wanted(transaction.append(JournalEntry("more", transaction.now)))

    async def _execute(
        self, transaction: WorkflowTransaction, *, force: bool = False, accept_stored: bool = False
    ) -> Execution:
        execution = self._new_execution(transaction.run)
        for count, _ in enumerate(execution.replay(transaction.now, force=force, accept_stored=accept_stored), 1):
            if count % ENTRIES_PER_TURN == 0:
                await checkpoint()
        return execution

    def _new_execution(self, run: LoadedRun) -> Execution:
        run.close()
        actor = self._cell.context
        run.execution = self._served.executions.new_execution(self._id, run.journal, actor.log, lambda: actor.system)
        return run.execution

    # --- Leaving the memory -------------------------------------------------------------------------------------------

    def on_stored(self, phase: Phase, status: WorkflowStatus, crashes: int) -> None:
        """Update the node's memory after a commit of the workflow. The arguments are the committed values.

        It tells the queries of ``result()`` whether the workflow is under way. It restarts the passivation timer, or stops
        that timer while steps run. ``crashes`` is the number of node crashes that have interrupted steps since the
        workflow's last progress. It is passed to `StepAttempts.on_stored`.
        """
        if phase is not Phase.NEW and status in UNDER_WAY and not self._cell.ended:
            self._served.results.under_way.add(self._id)
        else:
            self._served.results.under_way.discard(self._id)
        self.attempts.on_stored(crashes, is_working=phase is Phase.WORKING)
        if self._idle_timer is not None:
            self._idle_timer.close()
        if phase is not Phase.WORKING:
            self._idle_timer = self._cell.runtime.call_later(IDLE_TIME, self._passivate_if_idle)
        if phase is Phase.ENDED and not self._cell.extras.is_storing:
            self._passivate_if_idle()

    def on_actor_ended(self, ref: ActorRef[Any], failure: Exception | None) -> None:
        """Close the execution when the entity has stopped; implements `Watcher`."""
        self._served.results.under_way.discard(self._id)
        self._unload()

    def _passivate_if_idle(self) -> None:
        if not (self.attempts.active or self._cell.ended):  # otherwise, the end of the last step leads here again
            self._cell.context.passivate()

    def _unload(self) -> None:
        if self.run is not None:
            self.run.close()
        if self._idle_timer is not None:
            self._idle_timer.close()
        self.run = self._idle_timer = None
