"""A node without a store loads no workflows, but still replies to the requests about them."""

import pytest

from casty_trio import ClusterClient, ClusteredActorSystem, job
from casty_trio.errors import RequestRefusedError, UnknownActorError
from casty_trio.testing import Simulation
from tests.sim.shop import Carts, run_node_and_client


@job
async def double(number: int) -> int:
    return 2 * number


def test_start_names_the_missing_store() -> None:
    async def scenario(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        for caller in (node, client):
            with pytest.raises(UnknownActorError, match="give the nodes a store"):
                await caller.job(double).start(21)

    run_node_and_client(scenario)


def test_inspector_lists_nothing_and_refuses_actions() -> None:
    async def scenario(sim: Simulation, node: ClusteredActorSystem, client: ClusterClient, carts: Carts) -> None:
        assert (await node.inspector.workflows()).counts == {}
        assert (await node.inspector.queues()).queues == ()
        assert (await node.inspector.schedules()).schedules == ()
        with pytest.raises(RequestRefusedError, match="has no store"):
            await node.inspector.cancel_all()
        with pytest.raises(RequestRefusedError, match="there is no workflow double/7"):
            await node.inspector.cancel("double", "7")

    run_node_and_client(scenario)
