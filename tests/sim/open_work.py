"""Load and invariant for entities that have open work and ask each other, in plans without faults."""

import random
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem
from casty_trio.errors import AskError
from tests.helpers.fault_plans.observer import Invariant

if TYPE_CHECKING:
    from tests.helpers.fault_plans.runner import Bench

TYPE: Final = "job"
IDS: Final = tuple(f"j{number:02}" for number in range(30))
TIMEOUT: Final = 60.0
FIRST_JOB_DELAY: Final = 6.0
"""Seconds after the start of a node at which it sends its first job."""

Way: TypeAlias = Literal["handler", "pipe", "task"]
Step: TypeAlias = tuple[str, Way, float]
"""The id of an entity, where it works, and for how many seconds."""


@dataclass(frozen=True)
class Job:
    """The first step is for the receiver. It then asks the entity of the next step, and replies with the number of steps."""

    steps: tuple[Step, ...]
    reply_to: ActorRef[int]


@dataclass(frozen=True)
class Finished:
    """The result of background work."""

    count: int
    reply_to: ActorRef[int]


class WorkFinishes(Invariant):
    """No planned change cancels work, or fails an ask.

    Attributes:
        steps: the number of finished steps.
    """

    name = "S2 work finishes"

    def __init__(self) -> None:
        self.steps: int = 0

    def report(self) -> Mapping[str, float]:
        return {"steps of jobs": self.steps}


class JobTraffic:
    """Jobs of up to three steps. Create it in a setup, and let the program of each node use `on`."""

    def __init__(self, bench: Bench) -> None:
        self._bench = bench
        self._invariant = bench.observer.add(WorkFinishes())

    @asynccontextmanager
    async def on(self, system: ClusteredActorSystem) -> AsyncGenerator[None]:
        """Send jobs from a node while the block is active."""
        system.spawn(Behaviors.sharded(self._entity, num_shards=6), TYPE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_jobs, system, self._bench.sim.rng(f"jobs of {system.node_id}"), nursery)
            yield
            nursery.cancel_scope.cancel()

    def _entity(self, entity_id: str) -> Behavior[Job | Finished]:
        async def receive(ctx: ActorContext[Job | Finished], message: Job | Finished) -> None:
            match message:
                case Finished(count, reply_to):
                    reply_to.tell(count)
                case Job(((_, "pipe", _), *_)):
                    ctx.pipe_to_self(self._work(ctx, message))
                case Job(((_, "task", _), *_)):
                    ctx.start_soon(tell_result, ctx, message)
                case Job():
                    message.reply_to.tell((await self._work(ctx, message)).count)

        async def tell_result(ctx: ActorContext[Job | Finished], job: Job) -> None:
            ctx.self.tell(await self._work(ctx, job))

        return Behaviors.receive(receive)

    async def _work(self, ctx: ActorContext[Any], job: Job) -> Finished:
        (_, _, seconds), *rest = job.steps
        try:
            await trio.sleep(seconds)
            count = await self._ask(ctx, ctx.system, tuple(rest)) if rest else 0
        except trio.Cancelled:
            self._check(f"the work of {ctx.self.path} is cancelled")
            raise
        self._invariant.steps += 1
        return Finished(count + 1, job.reply_to)

    async def _ask(self, asker: Any, system: Any, steps: tuple[Step, ...]) -> int:
        try:
            count: int = await asker.ask(system.entity_ref(TYPE, steps[0][0]), lambda r: Job(steps, r), timeout=TIMEOUT)
        except AskError as error:
            self._check(f"{system.node_id} asks {steps[0][0]}, and gets {error!r}")
            return 0
        if count != len(steps):
            self._check(f"a job of {len(steps)} steps has the reply {count}")
        return count

    def _check(self, problem: str) -> None:
        if trio.current_time() < self._bench.observer.healed_at + 30:  # in the end, all nodes stop together
            self._invariant.fail(problem)

    async def _send_jobs(self, system: ClusteredActorSystem, rng: random.Random, nursery: trio.Nursery) -> None:
        await trio.sleep(FIRST_JOB_DELAY)
        while self._bench.observer.healed_at == inf:
            ids = sorted(rng.sample(IDS, rng.randint(1, 3)))  # sorted, so that the asks form no circle
            steps = tuple[Step, ...]((each, rng.choice(("handler", "pipe", "task")), rng.uniform(0, 0.8)) for each in ids)
            nursery.start_soon(self._ask, system, system, steps)
            await trio.sleep(rng.expovariate(0.7))
