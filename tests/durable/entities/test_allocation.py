"""The keyword ``allocation`` of an entity class."""

from collections import Counter
from typing import Any

import pytest

from casty_trio import Entity
from casty_trio.cluster import ExplicitShards, RendezvousHash
from casty_trio.errors import SettingsError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import cluster, run


class Cart(Entity[int], num_shards=4, allocation=ExplicitShards(dict.fromkeys(range(4), "n2"))):
    def __init__(self, node: str) -> None:
        self.node = node

    async def add(self) -> tuple[str, int]:
        self.state += 1
        return self.node, self.state


class GiftCart(Cart):
    pass


@pytest.mark.parametrize("cls", [Cart, GiftCart], ids=["own", "inherited"])
def test_strategy_of_the_class_moves_its_entities_with_their_states(cls: type[Cart]) -> None:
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
            assert results == {("n2", 2): len(ids)}

    run(scenario)


@pytest.mark.parametrize("allocation", [RendezvousHash, "hash"], ids=["class", "string"])
def test_value_that_is_not_a_strategy_is_refused(allocation: Any) -> None:
    with pytest.raises(SettingsError, match=r"allocation must be .*AllocationStrategy"):

        class Wrong(Entity[int], allocation=allocation):
            pass
