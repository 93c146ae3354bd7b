"""S12: a node leaves while a singleton moves between two other nodes."""

from collections.abc import AsyncIterator

import trio

from casty_trio import Actor, Behaviors, ClusteredActorSystem, resource
from casty_trio.testing import simulate

NAMES = ["n1", "n2", "n3"]


def test_leaving_node_passes_its_held_tells_to_the_next_host():
    """S12."""
    sent, arrived = [], []

    class Ledger(Actor):
        @resource
        async def file(self) -> AsyncIterator[None]:
            try:
                yield
            finally:
                await trio.sleep(3)

        async def add(self, number: int) -> None:
            arrived.append(number)

    class Cart(Actor):
        @resource
        async def session(self) -> AsyncIterator[None]:
            try:
                yield
            finally:
                await trio.sleep(0.2)
                sent.append(int(self.ctx.id))
                self.ctx.tell(self.ctx.proxy(Ledger).add, sent[-1])

        async def open(self) -> None: ...

    async def scenario(sim):
        nodes = {}

        async def run_node(env, name):
            async with ClusteredActorSystem("shop", name, 1, env=env, seed_nodes=[("n1", 1)], insecure=True) as nodes[name]:
                nodes[name].spawn(Behaviors.singleton(Ledger))
                nodes[name].spawn(Behaviors.sharded(Cart))
                await sim.host(name).wait_terminated()

        async with trio.open_nursery() as nursery:
            for name in NAMES:
                nursery.start_soon(sim.host(name).run, run_node)
                await trio.sleep(5)
            for number in range(30):
                await nodes["n1"].proxy(Cart, str(number)).open()
            sim.host("n1").terminate()
            sim.host("n3").terminate()
            await trio.sleep(15)
            assert sent
            assert sorted(arrived) == sorted(sent)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)
