"""The program of `tests.sim.jobs`: workflows in two queues, an entity that starts them, and workflows of schedules.

Letters and parcels share the queue ``mail``, which has both limits. Chores have a queue without a limit per key, so some of
them have no key. They are also the children of letters and parcels. No node serves telegrams.
Postcards are plain jobs without a queue or a limit.
"""

from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Literal, NamedTuple, Protocol, TypeAlias

import trio

from casty_trio import (
    ApplicationError,
    Backoff,
    Entity,
    Every,
    Passivation,
    Queue,
    Workflow,
    WorkflowCancelled,
    job as background_job,
    step,
)
from tests.sim.tills import PlannedBugError

MAIL: Final = Queue(limit=3, limit_per_key=1, name="mail")
CHORES: Final = Queue(limit=2, name="chores")

INTERVAL: Final = 4
"""Seconds between two planned times of each schedule."""

Script: TypeAlias = Literal[
    "step",
    "sleep",
    "nothing",
    "failure",
    "children",
    "message",  # waits for a signature without a timeout
    "narrow step",  # has a limit on each node
    "payment",  # has only one attempt
    "outage",  # fails until the faults end
    "hanging step",  # exceeds its timeout until the faults end
    "poison",  # kills its node until the faults end
    "fixed bug",  # raises in the old release
    "new step",  # the old release cannot replay it
    "wrong argument",
    "bug",  # this and the following ones fail until an operator repairs them
    "bug beside a step",
    "stuck step",
    "stuck branch",
]

NEED_REPAIR: Final[tuple[Script, ...]] = ("bug", "bug beside a step", "stuck step", "stuck branch")
NEED_NEW_RELEASE: Final[tuple[Script, ...]] = ("fixed bug", "new step")

LONG_SLEEP: Final = 6.0
"""Seconds for which no node keeps a run, so that any node continues it."""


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

    def has_faults(self) -> bool: ...
    def kill(self, host: str) -> None: ...
    def working(self, host: str, job: Job, name: str) -> AbstractContextManager[None]: ...
    def planned(self, workflow_id: str, planned_time: datetime | None) -> None: ...


@dataclass(frozen=True)
class Signature:
    pass


class UndeliverableError(ApplicationError):
    pass


class Scripted(Workflow[int, None]):
    """Follows the script of its job, and cleans up after a cancellation."""

    def __init__(self, witness: Witness, host: str, *, is_new_release: bool) -> None:
        self._witness = witness
        self._host = host
        self._is_new_release = is_new_release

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
                await self._follow_rare(job)

    async def _follow_rare(self, job: Job) -> None:
        match job.script:
            case "message":
                await self.ctx.receive(Signature)
            case "narrow step":
                await self.ctx.gather(self.weigh(job.number), self.weigh(job.number))
            case "payment":
                await self.pay(job.number)
            case "outage" | "hanging step" | "poison":
                await self.misbehave(job.number)
            case "fixed bug":
                if not self._is_new_release:
                    raise PlannedBugError(f"job {job.number}")
                await self.work(job.number)
            case "new step":
                if self._is_new_release and self.ctx.patched("weighing"):
                    await self.weigh(job.number)
                await self.ctx.sleep(LONG_SLEEP)
                await self.work(job.number)
            case _:
                pass

    async def _hit_bug(self, number: int) -> None:
        await self.work(number)
        self._fail_until_repaired(number)
        await self.work(number)

    def _fail_until_repaired(self, number: int) -> None:
        if number not in self._witness.repaired:
            raise PlannedBugError(f"job {number}")

    def _working(self, number: int, name: str) -> AbstractContextManager[None]:
        return self._witness.working(self._host, self._witness.jobs[number], name)

    @step
    async def work(self, number: int, times: int = 1) -> None:
        with self._working(number, "work"):
            await trio.sleep(self._witness.jobs[number].seconds * times)

    @step(limit_per_node=1)
    async def weigh(self, number: int) -> None:
        with self._working(number, "weigh"):
            await trio.sleep(0.5)

    @step(attempts=1)
    async def pay(self, number: int) -> None:
        with self._working(number, "pay"):
            await trio.sleep(2.0)

    @step(attempts=2, backoff=Backoff(0.2, 1))
    async def jam(self, number: int) -> None:
        with self._working(number, "jam"):
            self._fail_until_repaired(number)

    @step(timeout=1.0, backoff=Backoff(0.5, 1.5))
    async def misbehave(self, number: int) -> None:
        script = self._witness.jobs[number].script
        with self._working(number, "misbehave"):
            if not self._witness.has_faults():
                return
            if script == "outage":
                raise ConnectionError(script)
            if script == "poison":
                self._witness.kill(self._host)
            await trio.sleep_forever()


class Letter(Scripted, queue=MAIL):
    pass


class Parcel(Scripted, queue=MAIL):
    pass


class Chore(Scripted, queue=CHORES):
    pass


class Telegram(Scripted, queue=CHORES):
    pass


@background_job(name="Postcard")
async def postcard(seconds: float) -> None:
    await trio.sleep(seconds)


CLASSES: Final[dict[str, type[Scripted]]] = {"Letter": Letter, "Parcel": Parcel, "Chore": Chore, "Telegram": Telegram}
QUEUES: Final = {"Letter": "mail", "Parcel": "mail", "Chore": "chores", "Telegram": "chores"}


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
