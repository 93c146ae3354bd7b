"""A client that connects to a node while that node joins its cluster."""

from contextlib import suppress

import pytest
import trio

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem
from casty_trio.errors import ConnectError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, SimulatedEnv, Simulation, simulate
from tests.helpers.long_cases import long_after


class Cart(Actor):
    async def total(self) -> int:
        return 0


@pytest.mark.parametrize("has_store", [True, False], ids=["store", "seeds"])
@pytest.mark.parametrize("seed", long_after(2, range(10)))
def test_client_enters_its_block_with_the_sharded_types_of_the_cluster(has_store: bool, seed: int) -> None:
    async def scenario(sim: Simulation) -> None:
        options = {"store": MemoryStore()} if has_store else {"seed_nodes": [("old", 1)]}

        async def run_node(name: str) -> None:
            async with ClusteredActorSystem("shop", name, 1, env=sim.env(name), insecure=True, **options) as node:
                if name == "old":
                    node.spawn(Behaviors.sharded(Cart, num_shards=7))
                await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_node, "old")
            await trio.sleep(3)
            sim.network.set_conditions(Conditions(delay=(0.01, 0.1)), between=("old", "new"))
            nursery.start_soon(run_node, "new")
            await trio.sleep(0.001)
            async with ClusterClient([("new", 1)], "shop", env=sim.env("client")) as client:
                assert client.num_shards("Cart") == 7
                assert await client.proxy(Cart, client.entity_ref("Cart", "ann")).total() == 0
            nursery.cancel_scope.cancel()

    simulate(scenario, seed)


def test_node_that_starts_to_leave_sends_away_a_client_that_waits_for_its_state(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async def run_node(name: str, seconds: float) -> None:
            async with ClusteredActorSystem("shop", name, 1, name, env=sim.env(name), insecure=True, seed_nodes=[("a", 1)]):
                await trio.sleep(seconds)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_node, "a", 60)
            nursery.start_soon(run_node, "slow", 60)
            await trio.sleep(3)
            sim.network.set_conditions(Conditions(delay=(2, 2)), between=("slow", "new"))
            nursery.start_soon(run_node, "new", 0.5)
            await trio.sleep(0.1)
            nursery.start_soon(sim.host("client").run, connect)
            await trio.sleep(5)
            nursery.cancel_scope.cancel()

    async def connect(env: SimulatedEnv, name: str) -> None:
        with suppress(ConnectError):
            async with ClusterClient([("new", 1)], "shop", env=env):
                await trio.sleep_forever()

    simulate(scenario, 0)
    assert "has not confirmed the leave" not in caplog.text
