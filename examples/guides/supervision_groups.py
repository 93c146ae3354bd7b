"""Strategies for groups of actors (one for one, rest for one, all for one), and a failure that is escalated."""

import logging
import os

import anyio

from casty_trio import (
    Actor,
    ActorSystem,
    AllForOneStrategy,
    Directive,
    OneForOneStrategy,
    RestForOneStrategy,
    SupervisionStrategy,
)
from casty_trio.events import ActorRestarted

logging.getLogger("casty_trio").addHandler(logging.NullHandler())  # hides the tracebacks of failures


class Worker(Actor):
    """Counts the jobs since its last start."""

    def __init__(self) -> None:
        self._count = 0

    async def work(self, job: str) -> None:
        if job == "boom":
            raise ValueError(job)
        self._count += 1

    async def count(self) -> int:
        return self._count


async def show(system: ActorSystem, strategy: SupervisionStrategy) -> None:
    """Start three workers with a common strategy, let the second one fail, and print their counts."""
    team = {name: await system.start(Worker, strategy=strategy) for name in ("task-a", "task-b", "task-c")}
    for worker in team.values():
        await worker.work("something")

    system.tell(team["task-b"].work, "boom")
    await team["task-b"].count()  # returns after the restart

    counts = [f"{name} {await worker.count()}" for name, worker in team.items()]
    print(f"{type(strategy).__name__}: {', '.join(counts)}")


class Manager(Actor):
    """Passes jobs to a child, whose failures are escalated to the manager."""

    async def on_start(self) -> None:
        print("The manager starts")
        escalate = OneForOneStrategy(decider=lambda failure: Directive.escalate)
        self._worker = await self.ctx.start(Worker, strategy=escalate)

    async def assign(self, job: str) -> None:
        self.ctx.tell(self._worker.work, job)

    async def count(self) -> int:
        return await self._worker.count()


async def main() -> None:
    async with ActorSystem("groups") as system:
        await show(system, OneForOneStrategy())
        await show(system, RestForOneStrategy())
        await show(system, AllForOneStrategy())

        manager = await system.start(Manager, strategy=OneForOneStrategy())
        async with system.events(ActorRestarted) as restarts:
            await manager.assign("something")
            await manager.assign("boom")
            await anext(restarts)
        print(f"Its new worker has counted to {await manager.count()}")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
