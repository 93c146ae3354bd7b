"""A feature flag on three nodes: a client switches it on, and an actor on another node applies it without a restart."""

import os
from contextlib import AsyncExitStack

import anyio

from casty_trio import Actor, ClusterClient, ClusteredActorSystem
from casty_trio.cluster import SharedFlag


class Shop(Actor):
    """Sells wrapped items while the flag is on. A background task of the actor receives the changes."""

    def __init__(self, wrapping: SharedFlag) -> None:
        self._wraps = False
        self.ctx.start_soon(self._follow, wrapping)

    async def order(self, item: str) -> str:
        return f"{item}, wrapped" if self._wraps else item

    async def _follow(self, wrapping: SharedFlag) -> None:
        async with wrapping.changes() as values:
            async for on in values:
                self.ctx.tell(self._switch, on)  # waits for its turn, so the flag never changes during an order

    async def _switch(self, on: bool) -> None:
        print(f"{self.ctx.cluster.node_id}: gift wrapping is {'on' if on else 'off'}")
        self._wraps = on


async def main() -> None:
    async with AsyncExitStack() as stack:
        systems = list[ClusteredActorSystem]()
        for number in (1, 2, 3):
            seeds = [systems[0].self_node.address] if systems else []
            system = ClusteredActorSystem("shop", "127.0.0.1", 0, f"node-{number}", seed_nodes=seeds)
            systems.append(await stack.enter_async_context(system))
        await systems[0].wait_for(3)

        shop = await systems[2].start(Shop, systems[2].data.flag("gift-wrapping"))
        bought = await shop.order("tea")
        print(bought)
        async with ClusterClient([systems[0].self_node.address], "shop") as client:
            await client.data.flag("gift-wrapping").switch(True, write="all")
        while bought == "tea":
            bought = await shop.order("tea")
        print(bought)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
