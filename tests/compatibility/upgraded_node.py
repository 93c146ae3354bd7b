"""A node for `test_rolling_upgrade`. Its argument is the store, and it runs until its input ends."""

import sys
from dataclasses import dataclass

import anyio

from casty_trio import ClusteredActorSystem, Entity, Queue, Workflow, job, step


@dataclass
class Count:
    value: int = 0


class Tally(Entity[Count], index=["value"], num_shards=6):
    async def add(self) -> int:
        self.state.value += 1
        self.ctx.emit(self.state.value)
        return self.state.value


@job
async def double(number: int) -> int:
    return 2 * number


class Visit(Workflow[str, int], queue=Queue(limit=2)):
    @step
    async def greet(self) -> None:
        pass

    async def run(self, name: str) -> int:
        await self.greet()
        return await self.ctx.entity(Tally, name).add()


async def main(store: str) -> None:
    async with ClusteredActorSystem("shop", store=store) as system:
        system.serve(Tally)
        system.serve(double)
        system.serve(Visit)
        await system.wait_for(1)
        print("ready", flush=True)
        await anyio.to_thread.run_sync(sys.stdin.read, abandon_on_cancel=True)
