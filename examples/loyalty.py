"""A loyalty programme: one actor for each customer, in a cluster of two nodes, and a client that calls them.

The nodes and the client share a process here, but they communicate over TCP, as they would on three machines.
The points are in memory. `loyalty_two_processes/` stores them, so that they survive a restart.
"""

import os

import anyio

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem


class Customer(Actor):
    def __init__(self) -> None:
        self._points = 0

    async def earn(self, points: int) -> None:
        self._points += points  # an actor runs one call at a time, so this needs no lock

    async def points(self) -> int:
        return self._points


async def main() -> None:
    # "loyalty" is the name of the cluster. The second node joins it through the first one.
    async with (
        ClusteredActorSystem("loyalty") as first,
        ClusteredActorSystem("loyalty", seed_nodes=[first.address]) as second,
    ):
        # Each customer starts at its first call, on one of the two nodes.
        for node in (first, second):
            node.spawn(Behaviors.sharded(Customer))
        await second.wait_for(2)  # until both nodes are members

        async with ClusterClient([first.address], "loyalty") as client:
            # A proxy has the methods of its class, so mypy and pyright check these calls.
            await client.proxy(Customer, "user-1").earn(100)
            await client.proxy(Customer, "user-1").earn(50)
            await client.proxy(Customer, "user-2").earn(200)

            for user in ("user-1", "user-2"):
                points = await client.proxy(Customer, user).points()
                print(f"{user}: {points} points")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
