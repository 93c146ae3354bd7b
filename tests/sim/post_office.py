"""The program of `tests.sim.jobs`: workflows in two queues, an entity that starts them, and workflows of schedules.

Letters and parcels share the queue ``mail``, which has both limits. Chores have a queue without a limit per key, so some of
them have no key. They are also the children of letters and parcels.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Literal, NamedTuple, Protocol, TypeAlias

import trio

from casty_trio import ApplicationError, Backoff, Entity, Every, Passivation, Queue, Workflow, WorkflowCancelled, step
from tests.sim.tills import PlannedBugError

MAIL: Final = Queue(limit=3, limit_per_key=1, name="mail")
CHORES: Final = Queue(limit=2, name="chores")

INTERVAL: Final = 4
"""Seconds between two planned times of each schedule."""

Script: TypeAlias = Literal[
    "step", "sleep", "nothing", "failure", "bug", "bug beside a step", "stuck step", "stuck branch", "children"
]


class Job(NamedTuple):
    """One call of ``start``. Its number is the argument, so the journal shows which of several calls has had an effect.

    Attributes:
        kind: the name of the workflow type.
        seconds: the duration of each step.
        children: the numbers of the jobs that the script ``children`` starts together.
    """

    number: int
    kind: str
    id: str
    key: str | None = None
    priority: int = 0
    delay: float | None = None
    reuse_id: bool = False
    script: Script = "step"
    seconds: float = 0.0
    children: tuple[int, ...] = ()


class Witness(Protocol):
    """Has the jobs by their numbers, and learns what the steps do."""

    jobs: list[Job]
    repaired: set[int]

    def working(self, job: Job) -> AbstractContextManager[None]: ...
    def planned(self, workflow_id: str, planned_time: datetime | None) -> None: ...


class UndeliverableError(ApplicationError):
    pass


class Scripted(Workflow[int, None]):
    """Follows the script of its job, and cleans up after a cancellation."""

    def __init__(self, witness: Witness) -> None:
        self._witness = witness

    async def run(self, number: int) -> None:
        try:
            await self._follow(self._witness.jobs[number])
        except WorkflowCancelled:
            await self.work(number)
            raise

    async def _follow(self, job: Job) -> None:
        if job.script == "nothing":
            return
        await self.work(job.number)
        match job.script:
            case "sleep":
                await self.ctx.sleep(1.0)
                await self.work(job.number)
            case "failure":
                raise UndeliverableError(job.id)
            case "bug":
                await self._hit_bug(job.number)
            case "bug beside a step":
                await self.ctx.gather(self._hit_bug(job.number), self.work(job.number, times=3))
            case "stuck step":
                await self.jam(job.number)
            case "stuck branch":
                await self.ctx.gather(self.jam(job.number), self.work(job.number, times=3))
            case "children":
                children = [self._witness.jobs[each] for each in job.children]
                await self.ctx.gather(
                    *(
                        self.ctx.child(Chore, each.number, id=each.id, key=each.key, priority=each.priority)
                        for each in children
                    )
                )
            case _:
                pass

    async def _hit_bug(self, number: int) -> None:
        await self.work(number)
        self._fail_until_repaired(number)
        await self.work(number)

    def _fail_until_repaired(self, number: int) -> None:
        if number not in self._witness.repaired:
            raise PlannedBugError(f"job {number}")

    @step
    async def work(self, number: int, times: int = 1) -> None:
        job = self._witness.jobs[number]
        with self._witness.working(job):
            await trio.sleep(job.seconds * times)

    @step(attempts=2, backoff=Backoff(0.2, 1))
    async def jam(self, number: int) -> None:
        with self._witness.working(self._witness.jobs[number]):
            self._fail_until_repaired(number)


class Letter(Scripted, queue=MAIL):
    pass


class Parcel(Scripted, queue=MAIL):
    pass


class Chore(Scripted, queue=CHORES):
    pass


CLASSES: Final[dict[str, type[Scripted]]] = {"Letter": Letter, "Parcel": Parcel, "Chore": Chore}
QUEUES: Final = {"Letter": "mail", "Parcel": "mail", "Chore": "chores"}


@dataclass
class Orders:
    numbers: list[int] = field(default_factory=list)


class Clerk(Entity[Orders], num_shards=1, passivation=Passivation(idle=3.0)):
    def __init__(self, witness: Witness) -> None:
        self._witness = witness

    async def order(self, numbers: list[int]) -> None:
        self.state.numbers += numbers
        for job in (self._witness.jobs[each] for each in numbers):
            start = self.ctx.workflow(CLASSES[job.kind], job.id).start
            self.ctx.tell(start, job.number, key=job.key, priority=job.priority, delay=job.delay, reuse_id=job.reuse_id)


class Collection(Workflow[datetime, None], schedule=Every(seconds=INTERVAL, overlap="allow")):
    """Has a declared schedule."""

    def __init__(self, witness: Witness) -> None:
        self._witness = witness

    async def run(self, planned_time: datetime) -> None:
        self._witness.planned(self.ctx.id, planned_time)


class Round(Workflow[float, None], queue=Queue(limit=1)):
    """Has a schedule that is set at run time. It may take longer than the interval."""

    def __init__(self, witness: Witness) -> None:
        self._witness = witness

    async def run(self, seconds: float) -> None:
        self._witness.planned(self.ctx.id, self.ctx.planned_time)
        await self.ctx.sleep(seconds * self.ctx.random())
