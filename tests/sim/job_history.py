"""The history of the store in `tests.sim.jobs`, which is read after each transaction. Times are those of the simulation."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final, NamedTuple

import msgspec
import trio

from casty_trio._stores.workflow_commands import SCHEDULE_TYPE
from casty_trio._workflows.records import ENDED_STATUSES, RunStart, decode_record
from tests.sim.method_invariants import decode
from tests.sim.post_office import CHORES, MAIL, QUEUES, Job
from tests.sim.store_server import StoreServer

DECLARED: Final = {"mail": MAIL, "chores": CHORES}

SCHEDULED: Final = {"Collection": "Collection", "rounds": "Round"}
"""The type of the workflows of each schedule."""


class Rules(NamedTuple):
    """The declaration of a queue, with the changes of operators."""

    limit: float
    limit_per_key: float
    is_paused: bool


class Row(NamedTuple):
    """Some columns of a run. ``place`` numbers the admissions of its queue."""

    status: str = "queued"
    reason: str = ""
    owner: int = 0
    last_commit: int = 0
    place: int | None = None
    entries: int = 0


@dataclass(eq=False)
class Run:
    """One workflow, from its start until its end or its deletion.

    Attributes:
        job: the start that has had the effect; None for the workflow of a schedule.
        entered: the time at which its row was added.
        changed: the time at which `row` has last changed.
        first_place: the number of its first admission; 0 before.
        losses: how often its owner was removed from the cluster.
        steps: the uid of the node of each running step.
        resumes: the calls of ``resume``.
        is_signed: whether its message is stored.
    """

    kind: str
    id: str
    job: Job | None
    entered: float
    changed: float
    row: Row = field(default_factory=Row)
    first_place: int = 0
    ended: float = inf
    losses: int = 0
    steps: list[int] = field(default_factory=list[int])
    resumes: int = 0
    is_signed: bool = False

    def __repr__(self) -> str:
        return f"{self.kind}/{self.id} ({self.script}, {self.status})"

    @property
    def status(self) -> str:
        """As in the store, or ``deleted``."""
        return self.row.status

    @property
    def script(self) -> str:
        return "scheduled" if self.job is None else self.job.script

    @property
    def is_over(self) -> bool:
        return self.ended < inf


class Change(NamedTuple):
    """A run that a transaction has changed, and its previous row."""

    run: Run
    before: Row

    @property
    def is_admission(self) -> bool:
        return self.run.job is not None and self.run.row.place not in (None, 0, self.before.place)


class Tables:
    """The current content of the store, and all runs that it has had.

    Attributes:
        runs: by their numbers.
        latest: the last run of each type and id.
        of_job: the run of each job that has had an effect, by the number of the job.
        members: the uids in the table of members.
        schedules: their states, by name.
        told: for each job that a clerk has told, the clerk, and its number among the jobs of the clerk.
    """

    def __init__(self, server: StoreServer, jobs: Sequence[Job]) -> None:
        self.jobs = jobs
        self.runs: dict[int, Run] = {}
        self.latest: dict[tuple[str, str], Run] = {}
        self.of_job: dict[int, Run] = {}
        self.members: set[int] = set()
        self.schedules = defaultdict[str, dict[str, Any]](dict)
        self.told: dict[int, tuple[str, int]] = {}
        self._server = server
        self._rows: dict[int, tuple[Any, ...]] = {}
        self._entities: set[tuple[Any, ...]] = set()

    def select(self, query: str) -> list[Any]:
        return self._server.select(query)

    def read(self) -> list[Change]:
        """Read the effects of a transaction."""
        self._read_entities()
        members = {uid for (uid,) in self.select("SELECT uid FROM casty_member")}
        for run in self.unfinished() if members != self.members else ():
            run.losses += run.row.owner in self.members - members
        self.members = members
        rows = {row[0]: row[1:] for row in self.select(f"SELECT number, {', '.join(Row._fields)} FROM casty_run")}
        for number in self._rows.keys() - rows.keys():
            if not self.runs[number].is_over:
                self._change(self.runs[number], Row("deleted"))  # or one transaction has ended it, and used its id again
        changed = [number for number, row in rows.items() if self._rows.get(number) != row]
        self._rows = rows
        return [self._change(self.runs.get(number) or self._add(number), Row(*rows[number])) for number in changed]

    def _add(self, number: int) -> Run:
        [(kind, workflow_id, start)] = self.select(f"SELECT kind, id, start FROM casty_run WHERE number = {number}")
        job = self.jobs[int(msgspec.msgpack.decode(decode_record(RunStart, start).argument))] if kind in QUEUES else None
        now = trio.current_time()
        run = self.runs[number] = self.latest[kind, workflow_id] = Run(kind, workflow_id, job, now, now)
        if job is not None:
            self.of_job.setdefault(job.number, run)
        return run

    def _change(self, run: Run, row: Row) -> Change:
        change = Change(run, run.row)
        run.row = row
        run.changed = trio.current_time()
        run.first_place = run.first_place or row.place or 0
        if row.status in (*ENDED_STATUSES, "deleted"):
            run.ended = min(run.ended, run.changed)
        return change

    def _read_entities(self) -> None:
        entities = set(self.select("SELECT kind, id, state FROM casty_entity WHERE state IS NOT NULL"))
        for kind, entity_id, state in entities - self._entities:
            if kind == SCHEDULE_TYPE:
                self.schedules[entity_id] = decode(state, dict)
            elif kind == "Clerk":
                self.told |= {number: (entity_id, index) for index, number in enumerate(decode(state, dict)["numbers"])}
        self._entities = entities

    def rules(self, queue: str) -> Rules:
        query = f"SELECT total_override, per_key_override, is_paused FROM casty_queue WHERE name = '{queue}'"
        [(total, per_key, is_paused)] = self.select(query) or [(None, None, False)]
        total = DECLARED[queue].limit if total is None else total
        per_key = DECLARED[queue].limit_per_key if per_key is None else per_key
        return Rules(total or inf, per_key or inf, bool(is_paused))

    def unfinished(self) -> list[Run]:
        return [run for run in self.runs.values() if not run.is_over]

    def rivals(self, run: Run) -> tuple[list[Run], list[Run]]:
        """Return the other unfinished runs in the queue of a run, and those of them with its key."""
        in_queue = [each for each in self.unfinished() if each is not run and QUEUES.get(each.kind) == QUEUES[run.kind]]
        key = run.job and run.job.key
        return in_queue, [each for each in in_queue if key and each.job and each.job.key == key]

    def obstacle(self, run: Run, *, is_new: bool) -> str:
        """Return the reason why the queue of a run must not admit it; empty if there is room."""
        rules = self.rules(QUEUES[run.kind])
        in_queue, of_key = self.rivals(run)
        if rules.is_paused:
            return "its queue is paused"
        if len(holders := [each for each in in_queue if each.row.place]) >= rules.limit:
            return f"{holders} fill its queue"
        keeps_order = is_new and rules.limit_per_key == 1
        holders = [each for each in of_key if (each.first_place if keeps_order else each.row.place)]
        return f"{holders} fill its key" if len(holders) >= rules.limit_per_key else ""
