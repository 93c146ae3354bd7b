"""The invariants of queues and schedules. They use the commits of the store and what the workflows see, and no counter.

A queue *admits* a ticket in the commit that stores its message ``admit``. Times are those of the simulation.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import reduce
from math import inf
from typing import Any, Final, NamedTuple

import msgspec
import trio

from casty_trio import AskError
from casty_trio._base.errors import HandlerTimeoutError
from casty_trio._workflows.queues.records import QUEUE_TYPE
from casty_trio._workflows.schedules.records import SCHEDULE_TYPE
from casty_trio.errors import StaleOwnerError
from casty_trio.events import ActorFailed, Event
from casty_trio.testing._simulation import WALL_TIME_AT_START
from tests.fault_plans.observer import Invariant, Life
from tests.sim.method_invariants import decode
from tests.sim.post_office import CHORES, INTERVAL, MAIL, QUEUES, Job
from tests.sim.store_server import StoreServer
from tests.sim.tills import PlannedBugError
from tests.sim.workflow_invariants import ENDED, ROUNDING

DECLARED: Final = {"mail": MAIL, "chores": CHORES}

SCHEDULED: Final = {"Collection": "Collection", "rounds": "Round"}
"""The type of the workflows of each schedule."""


class Rules(NamedTuple):
    """What an operator has last stored for a queue."""

    limit: float
    limit_per_key: float
    is_paused: bool

    @classmethod
    def of(cls, queue: str, state: Mapping[str, Any]) -> Rules:
        overrides = state.get("overrides", {})
        total, per_key = (overrides.get(name, getattr(DECLARED[queue], name)) or inf for name in cls._fields[:2])
        return cls(total, per_key, state.get("is_paused", False))

    def or_else(self, other: Rules) -> Rules:
        """The weaker rules. One commit may contain a change, and admissions before and after it."""
        per_key = max(self.limit_per_key, other.limit_per_key)
        return Rules(max(self.limit, other.limit), per_key, self.is_paused and other.is_paused)


class Admission(NamedTuple):
    """The message ``admit`` for a round of a ticket, with its position in the store."""

    position: int
    at: float
    queue: str
    round: int
    rules: Rules


@dataclass(eq=False)
class Run:
    """One workflow, from its start until its end or its deletion.

    Attributes:
        job: the start that has had the effect; None for the workflow of a schedule.
        status: as in the store, or ``deleted``.
        ticket: the id and the round of its last ticket.
        entered: the time of the commit that has sent its ticket to the queue.
        gave_way: while it is paused and has no place in the total, the last position of a message at that time.
    """

    kind: str
    id: str
    run_id: str
    job: Job | None
    status: str = ""
    phase: str = ""
    ticket: tuple[str, int] = ("", 0)
    entered: float = inf
    ended: float = inf
    gave_way: float = inf

    def __str__(self) -> str:
        return f"{self.kind}/{self.id} ({self.status})"

    @property
    def is_over(self) -> bool:
        return self.ended < inf


@dataclass
class Tables:
    """The history of the store.

    Attributes:
        runs: all workflows that there have been.
        latest: the last run of each type and id.
        states: the states of queues and schedules, by type and id.
        admissions: by the id and the round of the ticket.
        returned: the ids of the tickets for which a message ``leave`` was stored.
        open_changes: for each queue, the rules that the calls under way allow.
        told: for each job that a clerk has told, the clerk, its number among the jobs of the clerk, and the time.
    """

    server: StoreServer
    jobs: Sequence[Job]
    runs: list[Run] = field(default_factory=list)
    latest: dict[tuple[str, str], Run] = field(default_factory=dict)
    states: defaultdict[tuple[str, str], dict[str, Any]] = field(default_factory=lambda: defaultdict(dict))
    admissions: dict[tuple[str, int], Admission] = field(default_factory=dict)
    returned: set[str] = field(default_factory=set)
    open_changes: defaultdict[str, list[Rules]] = field(default_factory=lambda: defaultdict(list))
    told: dict[int, tuple[str, int, float]] = field(default_factory=dict)
    _revisions: set[tuple[Any, ...]] = field(default_factory=set)
    _position: int = 0

    def select(self, query: str) -> list[Any]:
        return self.server.select(query)

    @contextmanager
    def changing(self, queue: str, rules: Rules) -> Generator[None]:
        """An operator changes a queue. One commit may contain this change, admissions, and the next change."""
        self.open_changes[queue].append(rules)
        yield
        self.open_changes[queue].remove(rules)  # after an error, the call may still take effect

    def read(self) -> list[Admission]:
        """Read a commit. Returns its admissions."""
        before = {queue: self.rules(queue) for queue in DECLARED}
        messages = self.select(f"SELECT position, kind, message FROM casty_message WHERE position > {self._position}")
        self._position = max((position for position, _, _ in messages), default=self._position)
        revisions = set(self.select("SELECT kind, id, revision FROM casty_entity"))
        changed, self._revisions = sorted(revisions - self._revisions), revisions
        for kind, entity_id, _ in changed:
            [(state,)] = self.select(f"SELECT state FROM casty_entity WHERE kind = '{kind}' AND id = '{entity_id}'")
            self._read_state(kind, entity_id, state)
        new: list[Admission] = []
        for position, kind, encoded in messages:
            if (kind in QUEUES or kind == QUEUE_TYPE) and (call := decode(encoded, dict))["method"] in ("admit", "leave"):
                ticket = msgspec.msgpack.decode(call["arguments"]["ticket"])
                number, queue = ticket.get("round", 0), ticket["queue"]
                if call["method"] == "leave":
                    self.returned.add(ticket["id"])
                elif (ticket["id"], number) not in self.admissions:  # a review repeats the message
                    rules = reduce(Rules.or_else, [before[queue], self.rules(queue), *self.open_changes[queue]])
                    new.append(Admission(position, trio.current_time(), queue, number, rules))
                    self.admissions[ticket["id"], number] = new[-1]
        return new

    def _read_state(self, kind: str, entity_id: str, encoded: bytes | None) -> None:
        if kind in QUEUES or kind in SCHEDULED.values():
            self._read_workflow(kind, entity_id, {} if encoded is None else decode(encoded, dict))
        elif encoded is not None and kind in (QUEUE_TYPE, SCHEDULE_TYPE):
            self.states[kind, entity_id] = decode(encoded, dict)
        elif encoded is not None and kind == "Clerk":
            for index, number in enumerate(decode(encoded, dict)["numbers"]):
                self.told.setdefault(number, (entity_id, index, trio.current_time()))

    def _read_workflow(self, kind: str, workflow_id: str, state: Mapping[str, Any]) -> None:
        run, run_id, now = self.latest.get((kind, workflow_id)), state.get("run_id"), trio.current_time()
        if run is not None and run.run_id != run_id and not run.is_over:
            run.status, run.ended = "deleted", now  # or one commit has ended it, and has used its id again
        if not run_id:
            return
        if run is None or run.run_id != run_id:
            job = self.jobs[self._argument(kind, workflow_id, state)] if kind in QUEUES else None
            run = self.latest[kind, workflow_id] = Run(kind, workflow_id, run_id, job)
            self.runs.append(run)
        run.status, run.phase, place = state["status"], state["phase"], state["place"] or {}
        if place:
            run.ticket, run.entered = (place["ticket"]["id"], place["ticket"].get("round", 0)), min(run.entered, now)
        run.gave_way = min(run.gave_way, self._position) if place.get("status") == "given up" else inf
        if run.status in ENDED:
            run.ended = min(run.ended, now)

    def _argument(self, kind: str, workflow_id: str, state: Mapping[str, Any]) -> int:
        if state["pending"] is not None:
            return msgspec.msgpack.decode(state["pending"]["argument"], type=int)
        query = f"SELECT event FROM casty_event WHERE kind = '{kind}' AND id = '{workflow_id}' ORDER BY revision LIMIT 1"
        return msgspec.msgpack.decode(decode(self.select(query)[0][0], dict)["value"], type=int)

    def rules(self, queue: str) -> Rules:
        return Rules.of(queue, self.states[QUEUE_TYPE, queue])

    def unfinished_in(self, queue: str) -> list[Run]:
        return [run for run in self.runs if not run.is_over and QUEUES.get(run.kind) == queue]

    def first_admission(self, run: Run) -> Admission | None:
        return self.admissions.get((run.ticket[0], 0))


class Limits(Invariant):
    """The workflows that have a place fit the limits under which the last of them was admitted.

    Parameters:
        is_planned: whether nodes only leave and join. Otherwise, a node that was replaced may still run its steps.

    Attributes:
        steps: the number of running steps of each job.
    """

    name = "J1 a queue never exceeds its limits"

    def __init__(self, tables: Tables, *, is_planned: bool) -> None:
        self.steps = Counter[Job | None]()
        self._tables, self._is_planned = tables, is_planned
        self._full: set[tuple[str, int]] = set()

    def on_store_changed(self, admissions: Sequence[Admission]) -> None:
        for admission in admissions:
            if admission.rules.is_paused:
                self.fail(f"the paused queue {admission.queue} has admitted a workflow")
        for queue in DECLARED:
            self._check(queue)

    def step_started(self, job: Job) -> None:
        runs = [run for run in self._tables.runs if run.job == job]
        if not any(self._tables.first_admission(run) for run in runs):
            self.fail(f"a step of {job} runs, and its workflow was never admitted")
        self._check(QUEUES[job.kind])

    def _check(self, queue: str) -> None:
        in_total, by_key = dict[Run, Admission](), defaultdict[str, dict[Run, Admission]](dict)
        for run in self._tables.unfinished_in(queue):
            admission = self._tables.admissions.get(run.ticket)
            is_active = run.status == "running" or (self._is_planned and self.steps[run.job] > 0)
            if is_active and (admission is None or run.gave_way < inf):
                self.fail(f"{run} runs without a place")
            elif admission is not None and (is_active or run.status == "queued" or run.phase == "working"):
                in_total[run] = admission
            if run.job is not None and run.job.key is not None and (first := self._tables.first_admission(run)):
                by_key[run.job.key][run] = first
        self._compare("limit", in_total)
        for holders in by_key.values():
            self._compare("limit_per_key", holders)

    def _compare(self, name: str, holders: Mapping[Run, Admission]) -> None:
        if holders:
            last = max(holders.values())
            if len(holders) > (limit := getattr(last.rules, name)):
                self.fail(f"{last.queue} has {name}={limit}, and these have a place: {', '.join(map(str, holders))}")
            elif len(holders) == limit:
                self._full.add((name, last.position))

    def report(self) -> Mapping[str, float]:
        return Counter(f"admissions up to the {name}" for name, _ in self._full)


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

    def on_store_changed(self) -> None:
        for run in self._tables.runs:
            if run.job is not None and run not in self._admitted and (admission := self._tables.first_admission(run)):
                if admission.at < self._earliest(run.job) - ROUNDING:
                    self.fail(f"{run.job} is admitted before the end of its delay")
                self._admitted[run] = run.job, admission.position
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
            entered = entered + one.delay if told is None else inf  # a told delay counts from its arrival in the queue
        elif told is not None:
            if other_told is not None and told[0] == other_told[0] and told[1] < other_told[1]:
                return True
            entered = told[2]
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


class Endings(Invariant):
    """The commit that ends a workflow gives its place back. A review would hide a leak, but only after a long wait."""

    name = "J3 an end gives the place back"

    def __init__(self, tables: Tables) -> None:
        self._tables = tables

    def on_store_changed(self) -> None:
        for run in self._tables.runs:
            if run.status in ENDED and run.ticket[0] and run.ticket[0] not in self._tables.returned:
                self.fail(f"{run} has kept its ticket")


class Pauses(Invariant):
    """A queue with too many paused workflows admits no new one. Only the planted bugs make an actor fail."""

    name = "J4 an outage does not use up the backlog"

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._known: dict[Run, float] = {}  # paused runs whose message the queue has handled, with `Run.gave_way`

    def on_store_changed(self, admissions: Sequence[Admission]) -> None:
        paused = [run for run in self._tables.runs if run.gave_way < inf and not run.is_over]
        for admission in admissions:
            known = [run for run in paused if self._known.get(run) == run.gave_way and QUEUES[run.kind] == admission.queue]
            if not admission.round and len(known) >= admission.rules.limit:
                self.fail(f"{admission.queue} has admitted a new workflow beside {', '.join(map(str, known))}")
        for run in paused:
            query = (
                f"SELECT 1 FROM casty_message WHERE id = '{QUEUES[run.kind]}' AND name = '' AND position <= {run.gave_way}"
            )
            if self._known.get(run) != run.gave_way and not self._tables.select(query):
                self._known[run] = run.gave_way

    def on_event(self, life: Life, event: Event) -> None:
        if isinstance(event, ActorFailed):
            is_expected = isinstance(event.failure, PlannedBugError | AskError | HandlerTimeoutError | StaleOwnerError)
            was_deleted = "the journal has 0 entries" in str(event.failure)  # while its node was loading it
            if not (is_expected or was_deleted):
                self.fail(f"{event.ref.path} has failed: {event.failure!r}", life.node)

    def report(self) -> Mapping[str, float]:
        return {"paused": len(self._known), "returns": sum(number > 0 for _, number in self._tables.admissions)}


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
            time, following = self._next[name], self._tables.states[SCHEDULE_TYPE, name].get("next_run", 0.0)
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
                run.kind == kind and self.planned[run.id] <= passed and run.ended >= time for run in self._tables.runs
            )
            if passed < time + INTERVAL - ROUNDING and not has_overlap:
                self.fail(f"there is no workflow of {kind} for the time {time}, which the schedule has passed at {passed}")
        for name, kind in SCHEDULED.items():
            state, skipped = self._tables.states[SCHEDULE_TYPE, name], sum(each == kind for each, _ in self._skipped())
            started = sum(run.kind == kind for run in self._tables.runs)
            if state.get("started", 0) != started or state.get("skipped", 0) < skipped:
                self.fail(f"{name} has started {started} workflows and skipped {skipped} times, and has the state {state}")

    def _regular(self, kind: str) -> Iterator[Run]:
        return (run for run in self._tables.runs if run.kind == kind and "trigger" not in run.id)

    def _skipped(self) -> list[tuple[str, float]]:
        started = {(kind, self.planned.get(run.id)) for kind in SCHEDULED.values() for run in self._regular(kind)}
        return [each for each in self._passed if each not in started]

    def report(self) -> Mapping[str, float]:
        return {"planned times": len(self._passed), "skipped times": len(self._skipped())}


def _simulated(wall_time: float) -> float:
    return round(wall_time - WALL_TIME_AT_START, 3)
