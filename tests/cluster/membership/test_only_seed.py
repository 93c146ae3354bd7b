"""The only seed of a cluster without a store, when it starts and restarts."""

import pytest
import trio

from casty_trio import ClusteredActorSystem
from casty_trio.testing import Simulation, simulate
from tests.sim.shop import PORT, make_node

SEEDS = [("node-1", PORT)]


@pytest.mark.parametrize("downtime", [0.2, 27])
@pytest.mark.parametrize("is_killed", [False, True])
def test_restarted_only_seed_founds_no_second_cluster(is_killed, downtime):
    """S1, V3."""
    clusters = []

    async def scenario(sim: Simulation):
        async def run_node(env, name):
            async with ClusteredActorSystem("shop", name, PORT, env=env, seed_nodes=SEEDS, insecure=True) as node:
                await node.wait_for(1, timeout=60)
                clusters.append(node.report().cluster_id)
                await sim.host(name).wait_terminated()

        async with trio.open_nursery() as nursery:
            for name in ("node-1", "node-2", "node-3"):
                nursery.start_soon(sim.host(name).run, run_node)
            await trio.sleep(8)
            seed = sim.host("node-1")
            seed.crash(reset=True) if is_killed else seed.terminate()
            await seed.wait_ended()
            await trio.sleep(downtime)
            nursery.start_soon(seed.run, run_node)
            await trio.sleep(20)
            nursery.cancel_scope.cancel()

    simulate(scenario, 1)
    assert clusters == [clusters[0]] * 4


@pytest.mark.parametrize(("seeds", "seconds"), [(SEEDS, 1), (None, 0)])
def test_only_seed_founds_a_cluster_after_a_second_and_a_node_without_seeds_immediately(seeds, seconds):
    async def scenario(sim: Simulation):
        started = trio.current_time()
        async with make_node(sim, seed_nodes=seeds) as node:
            await node.wait_for(1)
            return trio.current_time() - started

    assert simulate(scenario, 1).value == pytest.approx(seconds, abs=0.3)
