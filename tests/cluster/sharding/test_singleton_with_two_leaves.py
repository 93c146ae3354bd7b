"""S12: a node leaves while a singleton moves between two other nodes."""

from collections.abc import AsyncIterator

import trio

from casty_trio import Actor, Behaviors, ClusteredActorSystem, resource
from casty_trio.testing import simulate

NAMES = ["n1", "n2", "n3"]


def test_leaving_node_passes_its_held_tells_to_the_next_host():
    """S12."""
    arrived = []

    class Ledger(Actor):
        @resource
        async def file(self) -> AsyncIterator[None]:
            try:
                yield
            finally:
                await trio.sleep(3)

        async def add(self, number: int) -> None:
            arrived.append(number)

    async def scenario(sim):
        nodes = {}

        async def run_node(env, name):
            async with ClusteredActorSystem("shop", name, 1, env=env, seed_nodes=[("n1", 1)], insecure=True) as nodes[name]:
                nodes[name].spawn(Behaviors.singleton(Ledger))
                await sim.host(name).wait_terminated()

        async with trio.open_nursery() as nursery:
            for name in NAMES:
                nursery.start_soon(sim.host(name).run, run_node)
                await trio.sleep(5)
            sim.host("n1").terminate()
            await trio.sleep(0.5)
            for number in range(3):
                nodes["n3"].tell(nodes["n3"].proxy(Ledger).add, number)
            sim.host("n3").terminate()
            await trio.sleep(15)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)
    assert arrived == [0, 1, 2]
