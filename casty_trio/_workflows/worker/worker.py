"""The worker of a node. One task repeats one call of the store, the *exchange*: it commits for many runs, and takes more.

Hints and due times start an exchange early. The *poll*, an exchange each second, is the guarantee: it needs no hint, frees
the runs of lost nodes, and compares the runs in memory with those that the store has given to this node.

A failed exchange is in doubt. Commits are safe to repeat, and a poll finds the runs whose take has had no reply.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import anyio
from anyio.lowlevel import checkpoint

from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._base.event_loop import ParkingLot, current_time
from casty_trio._base.interfaces.member import MemberStatus
from casty_trio._cluster.membership.service import ClusterService
from casty_trio._durable.engine.committer import BATCH_BYTES
from casty_trio._durable.engine.store_calls import BATCH, BatchQueue, RefusalError, StoreCalls
from casty_trio._stores.runs.records import CommitVerdict, ExchangeResult, QueueLimits, RunCommit, RunRow, Take, WorkerRow
from casty_trio._workflows.hints import RunHints
from casty_trio._workflows.steps.attempts import Processes, StepNode
from casty_trio._workflows.steps.limits import NodeLimits
from casty_trio._workflows.worker.hosted_run import HostedRun, RunNode
from casty_trio._workflows.worker.served_type import ServedType
from casty_trio._workflows.worker.set_aside_calls import SetAsideCalls
from casty_trio.errors import StoreUnavailableError

POLL_INTERVAL: Final = 1.0

CONFIRMED_FOR: Final = 3.0
"""Seconds for which an exchange shows a lone node that it is a member. A new node needs longer to replace it (C11)."""

PAUSED_INTERVAL: Final = 10.0
"""Seconds between two searches for the runs that other processes could not continue."""

MAX_TAKEN: Final = 100
"""The maximum number of runs that are taken together. Their replays share one turn of the event loop."""

REST_FACTOR: Final = 10
MAX_REST: Final = 0.02
"""After an exchange that has found nothing, hints wait `REST_FACTOR` times its duration, up to this many seconds.

Otherwise, each start in a full queue would cost an exchange on each node."""

MAX_IDLE_RUNS: Final = 1_000
"""The number of runs in memory, beyond the running steps, from which waiting runs are released immediately."""

QUIET_STOP: Final = 5.0
"""Seconds after which a stopping node logs that it waits for steps."""

RELEASE_TIMEOUT: Final = 5.0
"""Seconds for which a stopping node waits for its last commits. Its removal frees the remaining runs."""


@dataclass(eq=False, slots=True)
class _PendingCommit:
    commit: RunCommit
    result: CommitVerdict | RefusalError | None = None
    waiting: ParkingLot = field(default_factory=ParkingLot)


class Worker:
    """Takes the runs that this node can start, runs each in a task, and commits their changes together.

    Parameters:
        queues: the queues that the served classes declare.

    Attributes:
        runs: the runs that this node has taken, by their numbers.
        tasks: the same, with those that have left it, until their last threads have ended.
        standing_clock: returns the time of a store whose clock moves only in jumps; None except in ``check_workflow``.
    """

    def __init__(
        self,
        cluster: ClusterService,
        calls: StoreCalls,
        hints: RunHints,
        limits: NodeLimits,
        processes: Processes,
        nursery: ServiceNursery,
        queues: Mapping[str, QueueLimits],
    ) -> None:
        self.runs: dict[int, HostedRun] = {}
        self.tasks: dict[int, HostedRun] = {}
        self.standing_clock: Callable[[], float] | None = None
        self._cluster = cluster
        self._runtime = cluster.runtime
        self._calls = calls
        self._hints = hints
        self._limits = limits
        self._nursery = nursery
        self._queues = queues
        self._types: dict[str, ServedType] = {}
        self._starting: list[HostedRun] = []  # their steps have not reached the limits yet
        self._commits = BatchQueue[_PendingCommit](lambda pending: pending.commit.number)
        self._postponed: dict[_PendingCommit, int] = {}
        self._registered: object = None
        self._is_stopping = False
        self._is_woken = False
        self._is_exchanging = False
        self._may_find_work = False
        self._polls = 0
        self._poll_at = self._paused_at = self._rests_until = -math.inf  # in scheduler time
        self._due_at = math.inf
        self._next_due = math.inf  # the same, in the time of the store
        self._clock_offset = 0.0
        self._confirmed_at = -math.inf  # the start of the last exchange that has found this node among the members
        self._wakeup = ParkingLot()
        self._changed = ParkingLot()
        steps = StepNode(self._runtime, limits, processes, self._start_task, self._wait_confirmed, lambda: self._is_stopping)
        self._node = RunNode(
            steps,
            calls,
            SetAsideCalls(calls),
            self.now,
            self._delay_until,
            self._commit,
            hints.publish,
            self._is_member,
            self._is_crowded,
        )
        hints.on_hint = limits.on_room = self.wake
        cluster.on_changed.append(self._on_members_changed)
        cluster.on_ended.insert(0, lambda _: self.abandon_runs())  # before this node joins again with another uid

    def add_type(self, served: ServedType) -> None:
        self._types[served.type.options.name] = served
        self._paused_at = -math.inf
        self._poll_soon()

    def now(self) -> float:
        """Return the time of the store: that of the last exchange, plus the time since. No wall clock affects it."""
        return current_time() + self._clock_offset if self.standing_clock is None else self.standing_clock()

    def _delay_until(self, time: float) -> float:
        """Return the seconds until the clock of the store reaches a time by itself."""
        delay = max(0.0, time - self.now())
        return math.inf if delay and self.standing_clock is not None else delay

    def wake(self) -> None:
        """Start an exchange soon, because there may be work or events."""
        self._is_woken = True
        self._wakeup.unpark()

    def abandon_runs(self) -> None:
        """Drop all runs without a commit, because this node is no longer a member."""
        while self.runs:
            self.runs.popitem()[1].abandon()
        self._commits.clear()
        self._postponed.clear()
        self._changed.unpark_all()

    # --- Stopping -----------------------------------------------------------------------------------------------------

    def start_stopping(self) -> None:
        """Record that the loss of this node is no crash. From now on, it takes no run, and starts no step."""
        if not self._is_stopping:
            self._is_stopping = True
            self.wake()
            for run in self.runs.values():
                run.notify()

    async def wait_stopped(self) -> None:
        """Wait for the running steps. After ``stop_timeout``, cancel them. A run whose thread lives is not released."""
        self.start_stopping()
        timeout = self._runtime.all_settings.workflows.stop_timeout
        with anyio.move_on_after(timeout), closing(self._runtime.call_later(QUIET_STOP, partial(self._log_wait, timeout))):
            await self._wait_until(lambda: not any(run.attempts.expects_result for run in self.runs.values()))
        for run in self.runs.values():
            run.interrupt()
        with anyio.move_on_after(RELEASE_TIMEOUT):
            await self._wait_until(lambda: not self.runs and self.is_settled)

    @property
    def busy_workflows(self) -> list[str]:
        """The types and ids of the workflows whose steps or threads have not ended."""
        return [f"{run.row.kind}/{run.row.id}" for run in self.runs.values() if run.attempts.active]

    def _log_wait(self, timeout: float) -> None:
        # A warning, because a program without a log handler would seem to hang.
        text = "stopping: waiting up to %g s (WorkflowSettings.stop_timeout) for the steps of %.200s"
        self._runtime.log.warning(text, timeout, ", ".join(self.busy_workflows))

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._changed.park()

    # --- For test systems ---------------------------------------------------------------------------------------------

    @property
    def is_settled(self) -> bool:
        """Whether no exchange and no transaction is under way. Steps may run."""
        is_busy = self._is_woken or self._is_exchanging or self._commits
        return not is_busy and all(run.is_idle for run in self.tasks.values())

    @property
    def next_due(self) -> float:
        """The next time of the store at which a run wakes; infinity for none."""
        return min([math.inf if self._is_stopping else self._next_due, *(run.wakes_at for run in self.runs.values())])

    async def poll(self) -> None:
        """Start a poll, and wait for its end."""
        await self._wait_until(lambda: not self._is_exchanging)
        polls = self._polls
        self._poll_soon()
        await self._wait_until(lambda: self._polls > polls)

    async def release_idle(self) -> None:
        """Release the runs that only wait."""
        for run in self.runs.values():
            run.release_if_idle()
        await self._wait_until(lambda: all(run.attempts.active for run in self.runs.values()))

    # --- The exchange -------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Exchange with the store until the node stops."""
        while True:
            await self._wait_for_exchange()
            self._is_exchanging = True
            is_poll = current_time() >= self._poll_at
            self._may_find_work |= self._is_woken or is_poll or current_time() >= self._due_at
            self._is_woken = False
            if is_poll:
                self._poll_at = current_time() + POLL_INTERVAL
            if current_time() >= self._due_at:
                self._due_at = math.inf
            if self._is_member(self._runtime.uid):
                await self._try_exchange(is_poll=is_poll)
            self._polls += is_poll
            self._is_exchanging = False
            self._changed.unpark_all()

    async def _wait_for_exchange(self) -> None:
        """Wait for a commit, a hint or a due time."""
        if not (self._commits or self._is_woken):
            await self._park_until(min(self._poll_at, self._due_at))
        while not self._commits and current_time() < (end := min(self._rests_until, self._poll_at, self._due_at)):
            await self._park_until(end)
        await checkpoint()  # further runs may join this exchange

    async def _park_until(self, time: float) -> None:
        with closing(self._runtime.call_later(max(0.0, time - current_time()), self.wake)):
            await self._wakeup.park()

    async def _try_exchange(self, *, is_poll: bool) -> None:
        store = self._calls.store.runs
        await self._register()
        uid = self._runtime.uid
        batch = self._next_batch()
        commits = [pending.commit for pending in batch]
        take = self._next_take(commits)
        held = list(self.runs) if is_poll else None
        started = current_time()
        try:
            result = await self._calls.attempt("exchange", partial(store.exchange, uid, commits, take, held))
        except StoreUnavailableError as error:
            if batch and self._commits.failed(batch, error):
                self._finish(batch[0], RefusalError(f"the store refuses its change: {error}"))
            elif len(batch) == 1:
                self._postpone(batch[0], current_time() - started)
            self._poll_soon()
            return
        self._clock_offset = result.now - current_time()
        if not (result.is_member and self._is_member(uid)):
            self.abandon_runs()
            return
        self._confirmed_at = started
        is_in_vain = not (is_poll or batch or result.taken or result.events)
        self._rests_until = current_time() + min(REST_FACTOR * (current_time() - started), MAX_REST) * is_in_vain
        self._distribute(batch, result)
        if take is not None:
            self._after_take(take, result)
        if is_poll:
            for run in self.runs.values():
                run.check_clock()
            with suppress(StoreUnavailableError):
                if await self._calls.attempt("remove_expired", partial(store.remove_expired, BATCH)) == BATCH:
                    self._poll_soon()

    def _postpone(self, pending: _PendingCommit, seconds: float) -> None:
        """Leave a commit out for as long as its failure has taken, so that a locked row does not stop all others."""

        def put_back() -> None:
            if pending in self._postponed:
                self._commits[pending] = self._postponed.pop(pending)
                self._poll_soon()

        if pending in self._commits:
            self._postponed[pending] = self._commits.pop(pending)
            self._runtime.call_later(seconds, put_back)

    async def _register(self) -> None:
        # The last declaration of a queue counts. It is repeated when the members change, so that a rollback takes effect.
        worker = WorkerRow(self._runtime.uid, tuple(self._types), self._is_stopping)
        if (current := (worker, tuple(self._cluster.by_uid))) != self._registered:
            queues = {} if self._is_stopping else dict(self._queues)
            await self._calls.retry(partial(self._calls.store.runs.register, worker, queues))
            self._registered = current

    def _next_batch(self) -> list[_PendingCommit]:
        batch: list[_PendingCommit] = []
        size = 0
        for pending in self._commits.next_batch() if self._commits else ():
            batch.append(pending)
            commit = pending.commit
            size += len(commit.state or b"") + len(commit.outcome or b"") + sum(map(len, commit.entries))
            size += sum(len(each.body) for each in commit.commands) + sum(len(each.message) for each in commit.messages)
            if size >= BATCH_BYTES:
                break
        return batch

    def _next_take(self, commits: list[RunCommit]) -> Take | None:
        """Return the room of this node; None if it stops, or if nothing suggests that there is work."""
        if self._is_stopping or self._cluster.self_node.status != MemberStatus.UP:
            return None
        if not (self._may_find_work or any(_leaves(each) or each.commands or not each.keeps_place for each in commits)):
            return None
        self._starting = [run for run in self._starting if run.is_starting]
        expected = Counter(run.row.needs for run in self._starting)
        limit = max(0, min(self._limits.free_steps() - len(self._starting), MAX_TAKEN))
        slots = {name: max(0, free - expected[name]) for name, free in self._limits.free_slots().items()}
        return Take(limit, dict.fromkeys(self._types, limit), slots, current_time() >= self._paused_at)

    def _after_take(self, take: Take, result: ExchangeResult) -> None:
        self._may_find_work = len(result.taken) >= take.limit or any(row.needs for row in result.taken)
        if not take.limit and self._starting and self._limits.free_steps():
            self._is_woken = self._is_woken or bool(result.verdicts)  # these runs may turn out to need no slot
        self._next_due = math.inf if result.next_due is None else result.next_due
        self._due_at = current_time() + max(self._delay_until(self._next_due), 1e-6)
        if take.paused and len(result.taken) < take.limit and len(take.kinds) == len(self._types):
            self._paused_at = current_time() + PAUSED_INTERVAL

    def _distribute(self, batch: list[_PendingCommit], result: ExchangeResult) -> None:
        """Pass events and verdicts to the runs, start the taken ones, and send hints to the other nodes."""
        for number, events in result.events.items():
            if number in self.runs:
                self.runs[number].add_events(events)
        if batch:
            self._commits.succeeded(batch)
        self._send_hints([pending.commit for pending in batch], result)
        for pending, verdict in zip(batch, result.verdicts, strict=True):
            self._finish(pending, verdict)
            if verdict == "lost" or (verdict == "accepted" and _leaves(pending.commit)):
                self.runs.pop(pending.commit.number, None)  # not in its task: this exchange may have taken it again
        in_doubt = {pending.commit.number for pending in (*self._commits, *self._postponed)} if result.lost else ()
        for number in result.lost:
            if number in self.runs and number not in in_doubt:
                self.runs.pop(number).abandon()
        for row in result.taken:
            if row.number not in self.runs:  # otherwise, its release is in doubt, and the next poll returns it again
                self._start_run(row, result.journals.get(row.number, []))

    def _send_hints(self, commits: list[RunCommit], result: ExchangeResult) -> None:
        def makes_work(commit: RunCommit) -> bool:
            run = self.runs.get(commit.number)
            frees_place = not commit.keeps_place or (commit.outcome is not None and run is not None and run.row.queue)
            is_due = commit.releases and commit.due is not None and commit.due <= result.now
            return bool(frees_place or is_due or commit.commands)

        for owner in result.owners:
            self._hints.wake(owner)
        if result.has_woken or any(map(makes_work, commits)):
            self._hints.announce()

    def _finish(self, pending: _PendingCommit, result: CommitVerdict | RefusalError) -> None:
        self._commits.pop(pending, None)
        pending.result = result
        pending.waiting.unpark()

    def _poll_soon(self) -> None:
        self._poll_at = -math.inf
        self.wake()

    def _on_members_changed(self) -> None:
        self._poll_soon()  # this node may have come up, or another one may have left runs behind

    # --- For the runs -------------------------------------------------------------------------------------------------

    def _start_run(self, row: RunRow, journal: list[bytes]) -> None:
        run = HostedRun(row, journal, self._types[row.kind], self._node)
        self._start_task(partial(self._host, run, self.tasks.get(row.number)), f"{row.kind}/{row.id}")
        self.runs[row.number] = self.tasks[row.number] = run
        self._starting.append(run)

    async def _host(self, run: HostedRun, previous: HostedRun | None) -> None:
        await run.run(previous)
        for runs in (self.runs, self.tasks):
            if runs.get(run.row.number) is run:
                del runs[run.row.number]
        self._changed.unpark_all()

    def _start_task(self, function: Callable[[], Any], name: str) -> None:
        gate = self._runtime.gate
        self._nursery.start_soon(function if gate is None else partial(gate.guard, function), name)

    async def _commit(self, commit: RunCommit) -> CommitVerdict:
        pending = _PendingCommit(commit)
        if commit.number not in self.runs:
            return "lost"
        self._commits[pending] = 0
        self._wakeup.unpark()
        self._changed.unpark_all()
        while pending.result is None:
            await pending.waiting.park()
        if isinstance(pending.result, RefusalError):
            raise pending.result
        return pending.result

    async def _wait_confirmed(self) -> None:
        # A lone node sends no heartbeats, so the cluster cannot notice that it was paused.
        since = current_time() - CONFIRMED_FOR
        await self._wait_until(lambda: len(self._cluster.by_uid) > 1 or self._confirmed_at >= since)
        while self._cluster.is_unconfirmed():
            await self._cluster.wait_confirmed()

    def _is_member(self, uid: int) -> bool:
        return uid in self._cluster.by_uid and not self._cluster.gossip.ended

    def _is_crowded(self) -> bool:
        return len(self.runs) > self._limits.steps.taken + MAX_IDLE_RUNS


def _leaves(commit: RunCommit) -> bool:
    return commit.releases or commit.outcome is not None
