"""One ticket machine in a cluster of three nodes. When its node leaves, it continues on another node."""

from __future__ import annotations

import os
from contextlib import AsyncExitStack
from dataclasses import dataclass

import anyio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, Settings

STORED = {"next": 1}
"""Stands in for a database. With a real one, give the singleton a lease: see docs/how-to/fence-your-database.md."""


@dataclass(frozen=True)
class Draw:
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Close:
    """The stop message."""


TicketMsg = Draw | Close


def tickets(node_id: str) -> Behavior[TicketMsg]:
    """The ticket machine on one node. It continues with the stored number."""

    def drawing(number: int) -> Behavior[TicketMsg]:
        def receive(ctx: ActorContext[TicketMsg], msg: TicketMsg) -> Behavior[TicketMsg]:
            match msg:
                case Draw(reply_to):
                    reply_to.tell(f"ticket {number} from {node_id}")
                    return drawing(number + 1)
                case Close():
                    STORED["next"] = number
                    return Behaviors.stopped()

        return Behaviors.receive(receive)

    def setup(_: ActorContext[TicketMsg]) -> Behavior[TicketMsg]:
        print(f"{node_id} runs the machine, from ticket {STORED['next']}")
        return drawing(STORED["next"])

    return Behaviors.setup(setup)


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
        refs = [
            system.spawn(Behaviors.singleton(tickets(system.node_id), stop_message=Close()), "tickets") for system in systems
        ]
        for _ in range(2):
            print(await systems[2].ask(refs[2], Draw, timeout=30.0))
        await systems[0].leave()
        print(await systems[2].ask(refs[2], Draw, timeout=30.0))


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
