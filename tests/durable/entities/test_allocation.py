"""The keyword ``allocation`` of an entity class."""

from collections import Counter
from typing import Any

import pytest

from casty_trio import Entity
from casty_trio.cluster import RendezvousHash
from casty_trio.errors import SettingsError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import cluster, run


class Cart(Entity[int], allocation=RendezvousHash()):
    def __init__(self, node: str) -> None:
        self.node = node

    async def add(self) -> tuple[str, int]:
        self.state += 1
        return self.node, self.state


class GiftCart(Cart):
    pass


@pytest.mark.parametrize("cls", [Cart, GiftCart], ids=["own", "inherited"])
def test_node_that_joins_gets_a_share_of_few_entities_with_their_states(cls: type[Cart]) -> None:
    """S4."""
    ids = [f"cart-{number}" for number in range(20)]

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, store=MemoryStore(), on_start=lambda node: node.serve(cls, node.node_id)) as nodes:
            await nodes.form("n1")
            first = nodes.systems["n1"]
            for each in ids:
                await first.entity(cls, each).add()

            nodes.start("n2")
            await first.wait_for(2)
            results = Counter([await first.entity(cls, each).add() for each in ids])
            assert results.keys() == {("n1", 2), ("n2", 2)}
            assert min(results.values()) >= len(ids) / 4

    run(scenario)


@pytest.mark.parametrize("allocation", [RendezvousHash, "hash"], ids=["class", "string"])
def test_value_that_is_not_a_strategy_is_refused(allocation: Any) -> None:
    with pytest.raises(SettingsError, match=r"allocation must be .*AllocationStrategy"):

        class Wrong(Entity[int], allocation=allocation):
            pass
