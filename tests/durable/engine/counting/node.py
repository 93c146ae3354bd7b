"""The actor, and the program of each node."""

import logging
import os

import anyio

from casty_trio import Actor, Behaviors, ClusteredActorSystem, kept, shutdown_on_signals

SYSTEM = "counting"


class Tally(Actor):
    """Each number comes from a timer. So the list shows a timer that is saved without its value, and the reverse."""

    numbers = kept(list[int])

    async def begin(self, delay: float, interval: float) -> None:
        self.ctx.schedule_kept("count", delay, self._count, 0, interval)
        await self.ctx.save()

    async def _count(self, number: int, interval: float) -> None:
        self.numbers.append(number)
        await anyio.sleep(0.05)  # so that stops and the crash meet running methods
        self.ctx.schedule_kept("count", interval, self._count, number + 1, interval)
        if int(self.ctx.id) % 4 == 0:  # its timer has to start it each time
            self.ctx.passivate()


async def serve(store: str) -> None:
    async with ClusteredActorSystem(SYSTEM, store=store) as system, shutdown_on_signals(system):
        system.spawn(Behaviors.sharded(Tally))
        await system.wait_for(1)
        os.write(1, b"serving")
        await anyio.sleep_forever()


def main(store: str, loop: str) -> None:
    logging.basicConfig(level="WARNING", format=f"%(asctime)s %(process)d {loop} %(levelname)s %(message)s")
    anyio.run(serve, store, backend=loop)
