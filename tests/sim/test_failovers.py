"""Small, old clusters whose store loses its last commits, while entities delete themselves beside a projection.

Each seed draws one or two nodes, and an order of faults. Between the faults, the nodes change shared values and sell carts.
In the end, all nodes crash, and a new node shows what the store has kept.
"""

from dataclasses import dataclass
from itertools import count

import pytest
import trio

from casty_trio import Behaviors, ClusteredActorSystem, Entity
from casty_trio._actors.behaviors.projection import PersistedEvent
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import Cluster, cluster, run
from tests.helpers.long_cases import long_after
from tests.stores.standby import stop_replication

DAY = 86_400


@dataclass(frozen=True)
class CartSold:
    number: int


class OneTimeCart(Entity[int], num_shards=2):
    async def check_out(self, number: int) -> None:
        self.ctx.emit(CartSold(number))

    async def clear(self) -> None:
        self.ctx.delete()


class Shop:
    """The nodes, their faults, and a record of the sales.

    Attributes:
        sales: the numbers of all confirmed sales. Each is an event, an item of a shared set, and 1 in a shared counter.
        lost_events: the sales whose commits the store has lost.
        lost_items: the part of them that no living node could write again.
        projected: the sales that the projection has received.
    """

    def __init__(self, nodes: Cluster, store: MemoryStore) -> None:
        self.sales: set[int] = set()
        self.lost_events: set[int] = set()
        self.lost_items: set[int] = set()
        self.projected: set[int] = set()
        self._nodes = nodes
        self._store = store
        self._rng = nodes.sim.rng("shop")
        self._names: list[str] = []
        self._new_names = (f"n{number}" for number in count(1))

    def _project(self, stored: PersistedEvent[CartSold]) -> None:
        self.projected.add(stored.event.number)

    def _serve(self, system: ClusteredActorSystem) -> None:
        system.serve(OneTimeCart)
        system.spawn(Behaviors.projection(self._project, CartSold), "sales")

    def any_node(self) -> ClusteredActorSystem:
        return self._nodes.systems[self._rng.choice(self._names)]

    async def add_node(self) -> None:
        self._names.append(next(self._new_names))
        self._nodes.start(self._names[-1], on_start=self._serve)
        await self._nodes.wait_formed(*self._names)

    async def sell(self) -> int:
        system = self.any_node()
        number = len(self.sales)
        cart = system.entity(OneTimeCart, f"cart {self._rng.randrange(2)}")
        await cart.check_out(number)
        await cart.clear()
        # The values are in several rows, so that the next change does not always write the lost row again.
        await system.data.counter(f"count {number % 2}").add(1)
        await system.data.set(f"sales {number % 2}", int).add(number, write="all", timeout=20)
        self.sales.add(number)
        return number

    async def grow_old(self) -> None:
        days = self._rng.randint(2, 9)
        for name in self._names:
            self._nodes.sim.host(name).env.clock.jump(days * DAY)
        await self._settle()

    async def fail_over(self) -> None:
        fail_over = stop_replication(self._store)
        number = await self.sell()
        await trio.sleep(self._rng.choice([0, 2.5]))  # the nodes rejoin only if a heartbeat is lost, too
        fail_over()
        self.lost_events.add(number)
        if self._rng.random() < 0.2:
            self.lost_items.add(number)
            await self.crash()
        else:
            await self._settle()

    async def replace_node(self) -> None:
        await self.add_node()
        oldest = self._names.pop(0)
        self._nodes.sim.host(oldest).terminate()
        assert await self._nodes.wait_ended(oldest) is None
        await self._nodes.wait_formed(*self._names)

    async def rejoin(self) -> None:
        system = self.any_node()
        system.down(system.node_id)
        await self._settle()

    async def crash(self) -> None:
        while self._names:
            self._nodes.sim.host(self._names.pop()).crash()
        await self.add_node()

    async def _settle(self) -> None:
        await trio.sleep(3)
        await self._nodes.wait_formed(*self._names)


@pytest.mark.parametrize("seed", long_after(3, range(200)))
def test_cluster_loses_at_most_what_its_store_has_lost(seed: int) -> None:
    """V4, D12."""

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        rng = sim.rng("faults")
        async with cluster(sim, seed_nodes=None, store=store) as nodes:
            shop = Shop(nodes, store)
            for _ in range(rng.choice([1, 1, 2])):
                await shop.add_node()
            await trio.sleep(1)  # until the projection has started for the first time
            await shop.sell()
            for fault in rng.sample([shop.grow_old, shop.fail_over, rng.choice([shop.rejoin, shop.replace_node])], 3):
                await fault()
                await shop.sell()
            await shop.crash()
            await trio.sleep(3)

            data = shop.any_node().data
            items = {*data.set("sales 0", int).value, *data.set("sales 1", int).value}
            assert items == shop.sales - shop.lost_items
            assert data.counter("count 0").value + data.counter("count 1").value == len(items)
            assert shop.projected >= shop.sales - shop.lost_events

    run(scenario, seed)
