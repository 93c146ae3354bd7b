"""A parent that distributes tasks to workers, and starts a new worker when one has stopped."""

import os

import anyio

from casty_trio import Actor, ActorSystem, Terminated


class Worker(Actor):
    """Stops after ``patience`` tasks."""

    def __init__(self, name: str, patience: int) -> None:
        self._name = name
        self._patience = patience

    async def do(self, task: str) -> None:
        print(f"{self._name} does {task}")
        self._patience -= 1
        if self._patience == 0:
            self.ctx.stop(self)


class Team(Actor):
    def __init__(self) -> None:
        self._workers: list[Worker] = []

    async def hire(self, name: str) -> None:
        print(f"{name} is hired")
        worker = await self.ctx.start(Worker, name, 2, name=name)
        self.ctx.watch(worker)
        self._workers.append(worker)

    async def assign(self, task: str) -> None:
        """Let the workers take turns."""
        worker = self._workers.pop(0)
        self._workers.append(worker)
        await worker.do(task)

    async def on_terminated(self, signal: Terminated) -> None:
        name = signal.ref.address.name
        print(f"{name} has retired")
        self._workers = [worker for worker in self._workers if worker.ref != signal.ref]
        await self.hire(f"{name}-junior")


async def main() -> None:
    async with ActorSystem("company") as system:
        team = await system.start(Team, name="team")
        for name in ("ann", "bob"):
            await team.hire(name)
        for task in ("the dishes", "the floor", "the windows"):
            await team.assign(task)
        await anyio.sleep(0.1)
        print(system.tree())


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
