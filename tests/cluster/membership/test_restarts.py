"""Nodes without a store whose processes end and start again, or only seem to have ended."""

import pytest
import trio

from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import Cluster, cluster, run

NAMES = ("n1", "n2", "n3")


async def kill(nodes: Cluster, name: str) -> None:
    nodes.sim.host(name).crash(reset=True)
    await nodes.sim.host(name).wait_ended()


def test_seeds_that_restart_together_join_the_cluster_of_a_distant_seed() -> None:
    """C2."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *NAMES) as nodes:
            await nodes.form(*NAMES)
            founded = nodes.systems["n3"].cluster_state.cluster
            for name in ("n1", "n2"):
                sim.network.set_conditions(Conditions(delay=(0.05, 0.05)), between=(name, "n3"))
                await kill(nodes, name)

            nodes.start("n1", "n2")
            restarted = await nodes.wait_started("n1")
            await restarted.wait_for(1)
            assert restarted.cluster_state.cluster == founded

    run(scenario)


@pytest.mark.parametrize(("refuses", "seconds"), [(True, 0.0), (False, 3.0)])
def test_missing_seed_delays_the_first_start_only_if_it_is_silent(refuses: bool, seconds: float) -> None:
    async def scenario(sim: Simulation) -> None:
        sim.network.take_off("n3", refusing=refuses)
        async with cluster(sim, *NAMES) as nodes:
            assert seconds <= await nodes.form("n1", "n2") < seconds + 0.5

    run(scenario)
