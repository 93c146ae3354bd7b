"""A feature flag on three nodes: a client switches it on, and an actor on another node applies it without a restart."""

from __future__ import annotations

import os
from contextlib import AsyncExitStack
from dataclasses import dataclass

import anyio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem


@dataclass(frozen=True)
class Switched:
    on: bool


@dataclass(frozen=True)
class Order:
    item: str
    reply_to: ActorRef[str]


def shop(system: ClusteredActorSystem) -> Behavior[Switched | Order]:
    """Sells wrapped items while the flag is on. A background task of the actor receives the changes."""
    wrapping = system.data.flag("gift-wrapping")

    def selling(wraps: bool) -> Behavior[Switched | Order]:
        def receive(ctx: ActorContext[Switched | Order], message: Switched | Order) -> Behavior[Switched | Order]:
            match message:
                case Switched(on):
                    print(f"{system.node_id}: gift wrapping is {'on' if on else 'off'}")
                    return selling(on)
                case Order(item, reply_to):
                    reply_to.tell(f"{item}, wrapped" if wraps else item)
                    return Behaviors.same()

        return Behaviors.receive(receive)

    def setup(ctx: ActorContext[Switched | Order]) -> Behavior[Switched | Order]:
        async def follow() -> None:
            async with wrapping.changes() as values:
                async for on in values:
                    ctx.self.tell(Switched(on))

        ctx.start_soon(follow)
        return selling(wraps=False)

    return Behaviors.setup(setup)


async def main() -> None:
    async with AsyncExitStack() as stack:
        systems = list[ClusteredActorSystem]()
        for number in (1, 2, 3):
            seeds = [systems[0].self_node.address] if systems else []
            system = ClusteredActorSystem("shop", "127.0.0.1", 0, f"node-{number}", seed_nodes=seeds)
            systems.append(await stack.enter_async_context(system))
        await systems[0].wait_for(3)

        ref = systems[2].spawn(shop(systems[2]), "shop")
        bought = await systems[2].ask(ref, Order, "tea")
        print(bought)
        async with ClusterClient([systems[0].self_node.address], "shop") as client:
            await client.data.flag("gift-wrapping").switch(True, write="all")
        while bought == "tea":
            bought = await systems[2].ask(ref, Order, "tea")
        print(bought)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
