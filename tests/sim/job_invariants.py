"""The invariants of workers, queues and schedules. They use the rows of the store and what the steps see, and no counter."""

from collections import Counter
from collections.abc import Iterator, Mapping
from datetime import datetime
from math import inf
from typing import Final

import trio

from casty_trio._workflows.worker.exchange.take_planner import PAUSED_INTERVAL
from casty_trio.errors import AskError, HandlerTimeoutError, StaleOwnerError
from casty_trio.events import ActorFailed, Event
from casty_trio.testing._simulation import WALL_TIME_AT_START
from tests.helpers.fault_plans.observer import Invariant, Life
from tests.helpers.fault_plans.plan import Plan
from tests.sim.job_history import SCHEDULED, Change, Run, Tables
from tests.sim.post_office import INTERVAL, LONG_SLEEP, NEED_NEW_RELEASE, NEED_REPAIR, QUEUES, Job
from tests.sim.store_server import StoreFault
from tests.sim.tills import PlannedBugError
from tests.sim.workflow_invariants import ROUNDING

PATIENCE: Final = 3.0
"""Seconds for which a run may stand still without a reason. They cover a short sleep or a back-off, and a poll."""

TAKEOVER: Final = 35.0
"""Seconds after which the other nodes do the work of a node that has lost the store."""


class Limits(Invariant):
    """A queue admits a workflow only if it has room, and steps run only while their workflow has a place."""

    name = "J1 a queue never exceeds its limits"

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._figures = Counter[str]()

    def on_run_changed(self, change: Change) -> None:
        run = change.run
        self.check_steps(run)
        if change.is_admission:
            is_new = run.row.place == run.first_place
            if obstacle := self._tables.obstacle(run, is_new=is_new):
                self.fail(f"{run} is admitted although {obstacle}")
            rules = self._tables.rules(QUEUES[run.kind])
            in_queue, of_key = (1 + sum(bool(each.row.place) for each in runs) for runs in self._tables.rivals(run))
            self._figures["admissions up to the limit"] += in_queue == rules.limit
            self._figures["admissions up to the limit_per_key"] += of_key == rules.limit_per_key
            self._figures["returns"] += not is_new

    def check_steps(self, run: Run) -> None:
        if not (run.row.place or run.is_over) and self._tables.members.intersection(run.steps):
            self.fail(f"a step of {run} runs without a place")

    def report(self) -> Mapping[str, float]:
        return self._figures


class Claims(Invariant):
    """Each start and each commit takes effect once. Only a member that owns a run commits, and starts its steps."""

    name = "F1 only its owner continues a workflow"

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._commits: set[int] = set()
        self._attempts = Counter[tuple[Run, str]]()

    def on_run_changed(self, change: Change, uid: int) -> None:
        run, before = change
        if run.job is not None and self._tables.of_job[run.job.number] is not run:
            self.fail(f"{run.job} has started two workflows")
        if run.row.last_commit != before.last_commit:
            if uid != before.owner or uid not in self._tables.members or run.row.last_commit in self._commits:
                self.fail(f"{uid} has changed {run} from {before} to {run.row}")
            self._commits.add(run.row.last_commit)

    def step_started(self, run: Run, name: str, uid: int) -> None:
        if uid not in self._tables.members:
            self.fail(f"a step of {run} starts on the removed node {uid}")
        if run.row.owner != uid and run.status not in ("cancelled", "deleted"):  # its node may not have learned that yet
            self.fail(f"a step of {run} starts on {uid}, and its owner is {run.row.owner}")
        self._attempts[run, name] += 1
        allowed = {"pay": 1 + run.resumes, "jam": 2 * (1 + run.resumes) + run.losses}.get(name, inf)
        if self._attempts[run, name] > allowed:
            self.fail(f"the step {name} of {run} is repeated unasked")

    def report(self) -> Mapping[str, float]:
        return {"runs of lost nodes": sum(run.losses for run in self._tables.runs.values())}


class Order(Invariant):
    """Of two starts in a certain order, the second one is not admitted first, unless its key or its priority allows that.

    Attributes:
        called: the time at which the start of each job was called. For a child, that of its parent.
    """

    name = "J2 a queue admits in a defined order"

    def __init__(self, tables: Tables) -> None:
        self.called: dict[int, float] = {}
        self._tables = tables
        self._admitted: dict[Run, tuple[Job, int]] = {}
        self._pairs = 0

    def on_run_changed(self, run: Run) -> None:
        if run.job is not None and run.first_place and run not in self._admitted:
            if trio.current_time() < self._earliest(run.job) - ROUNDING:
                self.fail(f"{run.job} is admitted before the end of its delay")
            self._admitted[run] = run.job, run.first_place
            for other in self._admitted:
                self._compare(run, other)
                self._compare(other, run)

    def _compare(self, first: Run, second: Run) -> None:
        (one, position), (other, other_position) = self._admitted[first], self._admitted[second]
        if QUEUES[one.kind] == QUEUES[other.kind] and _outranks(one, other) and self._is_earlier(one, first.entered, other):
            self._pairs += 1
            if other_position < position:
                self.fail(f"{other} has overtaken {one}")

    def _is_earlier(self, one: Job, entered: float, other: Job) -> bool:
        told, other_told = self._tables.told.get(one.number), self._tables.told.get(other.number)
        if one.delay:
            entered += one.delay
        elif told is not None and other_told is not None and told[0] == other_told[0] and told[1] < other_told[1]:
            return True
        are_siblings = any(one.number in job.children and other.number in job.children for job in self._tables.jobs)
        return entered < self._earliest(other) - ROUNDING or (are_siblings and one.number < other.number)

    def _earliest(self, job: Job) -> float:
        return self.called[job.number] + (job.delay or 0.0)

    def report(self) -> Mapping[str, float]:
        return {"ordered pairs": self._pairs}


def _outranks(one: Job, other: Job) -> bool:
    """Whether a job that is in the queue goes before a later one."""
    if one.key is not None:
        return one.key == other.key
    return one.priority > other.priority or (one.priority == other.priority and other.key is None)


def cause_of_pause(run: Run) -> str:
    """Return the cause that a paused run names, if it has really happened; otherwise an empty string."""
    reason = run.row.reason
    if "its node has ended" in reason:
        return "crashes" if run.losses >= 4 else ""
    if "was interrupted" in reason:
        return "an unknown outcome" if run.script == "payment" and run.losses else ""
    if run.script in NEED_NEW_RELEASE:
        return "old code"
    if run.script in NEED_REPAIR:
        return "a bug" if PlannedBugError.__name__ in reason else ""
    return "a wrong argument" if run.script == "wrong argument" else ""


def needs_operator(run: Run) -> bool:
    return run.kind == "Telegram" or (run.status == "paused" and cause_of_pause(run) != "old code")


class Pauses(Invariant):
    """A workflow pauses or fails only for a cause of its own. Only the planted bugs make an actor fail."""

    name = "J4 one bad job harms no other"

    def __init__(self) -> None:
        self._paused: set[tuple[Run, str]] = set()

    def on_run_changed(self, run: Run) -> None:
        if run.status == "paused":
            self._paused.add((run, cause_of_pause(run)))
            if not cause_of_pause(run):
                self.fail(f"{run} has lost {run.losses} nodes, and has the reason: {run.row.reason}")
        if run.status == "paused" and run.row.place and not run.row.owner and run.job and not run.losses:
            self.fail(f"{run} has kept its place")
        if run.status == "failed" and run.script not in ("failure", "children"):
            self.fail(f"{run} has the reason: {run.row.reason}")

    def on_event(self, life: Life, event: Event) -> None:
        expected = PlannedBugError | ConnectionError | TimeoutError | AskError | HandlerTimeoutError | StaleOwnerError
        if isinstance(event, ActorFailed) and not isinstance(event.failure, expected):
            self.fail(f"{event.ref.path} has failed: {event.failure!r}", life.node)

    def report(self) -> Mapping[str, float]:
        return Counter(f"paused by {cause}" for _, cause in self._paused)


class Takeover(Invariant):
    """While one node is without the store for long, it loses its runs, and no step runs beside one of the next owner.

    Attributes:
        loss: that fault, if the plan has one.
    """

    name = "D5, F9 healthy nodes take over"

    def __init__(self, tables: Tables, plan: Plan) -> None:
        self.loss = next((each for each in plan.steps if isinstance(each, StoreFault) and each.seconds > TAKEOVER), None)
        self._tables = tables
        self._checks = 0

    @property
    def is_due(self) -> bool:
        """Whether the loss goes on, and the other nodes have had their time."""
        return self.loss is not None and TAKEOVER < trio.current_time() - self.loss.at < self.loss.seconds

    def step_started(self, run: Run) -> None:
        if self.loss is not None and len(set(run.steps)) > 1:
            self.fail(f"steps of {run} run on two nodes")

    def poll(self) -> None:
        if self.loss is None or not self.is_due:
            return
        healthy = {life.runtime.uid for life in self.observer.living() if life.node not in self.loss.callers}
        for run in self._tables.unfinished():
            self._checks += 1
            if run.row.owner and run.row.owner not in healthy:
                self.fail(f"{run} still belongs to the node without the store")

    def report(self) -> Mapping[str, float]:
        return {"checks during a loss": self._checks}


class Progress(Invariant):
    """Once the faults have ended and the cluster is whole, a job stands still only while it has a reason.

    The same holds during a long loss of one node, as soon as the `Takeover` is due.
    The nodes always have room, because the queues admit far fewer workflows than they can run.
    """

    name = "F2, J3 no job waits while there is room"

    def __init__(self, tables: Tables, nodes: int, takeover: Takeover) -> None:
        self._takeover = takeover
        self._tables = tables
        self._nodes = nodes
        self._excused: dict[Run, float] = {}  # the last time at which each run had a reason to stand still
        self._checks = 0

    def poll(self) -> None:
        now = trio.current_time()
        uids = {life.runtime.uid for life in self.observer.living()}
        # A slow call of the store may outlast the faults.
        is_whole = now > self.observer.healed_at + PATIENCE and uids == self._tables.members and len(uids) == self._nodes
        for run in self._tables.unfinished():
            self._checks += is_whole
            is_busy = bool(run.row.owner) if run.kind == "Postcard" else run.job is None or bool(run.steps)
            if not (is_whole or self._takeover.is_due) or is_busy or self.is_held_up(run):
                self._excused[run] = now
            elif now > max(self._excused.get(run, 0.0), _expected_at(run, run.job)) + PATIENCE:
                self.fail(f"{run} stands still since {run.changed}: {run.row}")

    def is_held_up(self, run: Run) -> bool:
        """Whether a run waits for an operator, a message or other runs."""
        tables = self._tables
        if run.job is None or run.status == "paused" or run.kind == "Telegram":
            return needs_operator(run)
        if run.row.place:
            children = [tables.of_job[each] for each in run.job.children if each in tables.of_job]
            return any(not child.is_over for child in children) or (run.script == "message" and not run.is_signed)
        return bool(tables.obstacle(run, is_new=not run.first_place))

    def report(self) -> Mapping[str, float]:
        return {"checks of progress": self._checks}


def _expected_at(run: Run, job: Job | None) -> float:
    """The end of the longest wait that the run may have started with its last change."""
    if job is None:
        return run.changed
    if not run.first_place:
        return run.entered + (job.delay or 0.0)
    if run.status == "paused":
        return run.changed + PAUSED_INTERVAL
    return run.changed + (LONG_SLEEP if job.script == "new step" else 0.0)


class PlannedTimes(Invariant):
    """A planned time has one workflow. It has none only if the next time had come before its turn, or after an overlap.

    Attributes:
        planned: the planned time that each workflow has seen, by its id.
    """

    name = "J7 each planned time starts one workflow"

    def __init__(self, tables: Tables) -> None:
        self.planned: dict[str, float] = {}
        self._tables = tables
        self._next = dict.fromkeys(SCHEDULED, 0.0)
        self._passed: dict[tuple[str, float], float] = {}  # for a type and a planned time: when the schedule has passed it

    def saw(self, workflow_id: str, planned_time: datetime | None) -> None:
        self.planned[workflow_id] = inf if planned_time is None else _simulated(planned_time.timestamp())

    def on_store_changed(self) -> None:
        for name, kind in SCHEDULED.items():
            time, following = self._next[name], self._tables.schedules[name].get("next_run", 0.0)
            while 0 < time < following - ROUNDING:
                self._passed[kind, _simulated(time)] = trio.current_time()
                time += INTERVAL
            self._next[name] = following
        if len(rounds := [run for run in self._regular("Round") if not run.is_over]) > 1:
            self.fail(f"these overlap: {', '.join(map(str, rounds))}")

    def poll(self) -> None:
        for kind in SCHEDULED.values():
            times = [self.planned[run.id] for run in self._regular(kind) if run.id in self.planned]
            for time, count in Counter(times).items():
                if count > 1 or time > trio.current_time() + ROUNDING:
                    self.fail(f"there are {count} workflows of {kind} for the time {time}")

    def has_passed(self, name: str, time: float) -> bool:
        return any(kind == SCHEDULED[name] and planned >= time for kind, planned in self._passed)

    def finish(self) -> None:
        self.poll()
        for kind, time in self._skipped():
            passed = self._passed[kind, time]
            has_overlap = kind == "Round" and any(
                run.kind == kind and self.planned[run.id] <= passed and run.ended >= time
                for run in self._tables.runs.values()
            )
            if passed < time + INTERVAL - ROUNDING and not has_overlap:
                self.fail(f"there is no workflow of {kind} for the time {time}, which the schedule has passed at {passed}")
        for name, kind in SCHEDULED.items():
            state, skipped = self._tables.schedules[name], sum(each == kind for each, _ in self._skipped())
            started = sum(run.kind == kind for run in self._tables.runs.values())
            if state.get("started", 0) != started or state.get("skipped", 0) < skipped:
                self.fail(f"{name} has started {started} workflows and skipped {skipped} times, and has the state {state}")

    def _regular(self, kind: str) -> Iterator[Run]:
        return (run for run in self._tables.runs.values() if run.kind == kind and "trigger" not in run.id)

    def _skipped(self) -> list[tuple[str, float]]:
        started = {(kind, self.planned.get(run.id)) for kind in SCHEDULED.values() for run in self._regular(kind)}
        return [each for each in self._passed if each not in started]

    def report(self) -> Mapping[str, float]:
        return {"planned times": len(self._passed), "skipped times": len(self._skipped())}


def _simulated(wall_time: float) -> float:
    return round(wall_time - WALL_TIME_AT_START, 3)
