"""A node with a declared schedule and a recurring timer, which its test kills."""

import sys
from datetime import datetime

import anyio

from casty_trio import ClusteredActorSystem, Entity, Every, Workflow

HALF_SECOND = Every(seconds=0.5, overlap="allow")


class Times(Entity[list[datetime]], num_shards=4):
    async def plan(self) -> None:
        self.ctx.schedule("note", HALF_SECOND, self.note)

    async def note(self, planned: datetime | None = None) -> None:
        time = planned or self.ctx.planned_time
        assert time is not None  # a workflow passes it, and the timer has it
        self.state.append(time)

    async def read(self) -> list[datetime]:
        return self.state


class Beat(Workflow[datetime, None], schedule=HALF_SECOND):
    async def run(self, planned: datetime) -> None:
        await self.ctx.entity(Times, "schedule").note(planned)


async def main(store: str) -> None:
    async with ClusteredActorSystem("clock", store=store) as system:
        system.serve(Times)
        system.serve(Beat)
        await system.entity(Times, "timer").plan()
        await anyio.sleep_forever()


if __name__ == "__main__":
    anyio.run(main, sys.argv[1], backend=sys.argv[2])
