"""One ticket machine in a cluster of three nodes. When its node leaves, it continues on another node."""

import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass

import anyio

from casty_trio import Actor, Behaviors, ClusteredActorSystem, Settings, resource

STORED = {"next": 1}
"""Stands in for a database. With a real one, use a transaction and a lease: see docs/how-to/fence-your-database.md."""


@dataclass
class Roll:
    next_ticket: int


class TicketMachine(Actor):
    @resource
    async def roll(self) -> AsyncIterator[Roll]:
        """Continue with the stored number, and store the next one before the machine moves."""
        roll = Roll(STORED["next"])
        print(f"{self.ctx.cluster.node_id} runs the machine, from ticket {roll.next_ticket}")
        try:
            yield roll
        finally:
            STORED["next"] = roll.next_ticket

    async def draw(self) -> str:
        number = self.roll.next_ticket
        self.roll.next_ticket += 1
        return f"ticket {number} from {self.ctx.cluster.node_id}"


async def main() -> None:
    async with AsyncExitStack() as stack:
        systems = list[ClusteredActorSystem]()
        for number in (1, 2, 3):
            system = ClusteredActorSystem(
                name="hall",
                host="127.0.0.1",
                port=0,
                node_id=f"node-{number}",
                seed_nodes=[systems[0].self_node.address] if systems else [],
                settings=Settings.local(),
            )
            systems.append(await stack.enter_async_context(system))
            await systems[0].wait_for(number)  # so node-1 is the oldest node, which hosts the singleton
        for system in systems:
            system.spawn(Behaviors.singleton(TicketMachine))

        machine = systems[2].proxy(TicketMachine)
        print(await machine.draw())
        print(await machine.draw())
        await systems[0].leave()
        print(await machine.draw())


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
