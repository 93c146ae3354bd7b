"""The last assignments of a coordinator whose node leaves reach all members."""

import pytest
import trio

from casty_trio import Actor, Behaviors, ClusteredActorSystem
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import Cluster, cluster, run


class Room(Actor):
    async def visit(self) -> None:
        pass


def spawn_rooms(system: ClusteredActorSystem) -> None:
    system.spawn(Behaviors.sharded(Room, role="rooms", num_shards=10))


async def visit_rooms(system: ClusteredActorSystem) -> None:
    async with trio.open_nursery() as calls:
        for number in range(30):
            calls.start_soon(system.proxy(Room, str(number)).visit)


async def hand_over(nodes: Cluster) -> None:
    """Let n1 leave, and wait until it announces that. Its shards have moved by then."""
    system = nodes.systems["n1"]
    before = [member.status for member in system.members]
    nodes.sim.host("n1").terminate()
    while before == [member.status for member in system.members]:  # noqa: ASYNC110 - virtual time costs nothing
        await trio.sleep(0.001)


# The next coordinator is faster than the last assignments in about half of all seeds.
@pytest.mark.parametrize("seed", range(6))
def test_distant_member_finds_the_moved_shards_while_the_next_coordinator_waits_for_a_failed_member(seed: int) -> None:
    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.03, 0.03)), between=("far", "n1"))
        async with cluster(sim, on_start=spawn_rooms) as nodes:
            await nodes.form("n1", "host", roles=["rooms"])
            nodes.start("fails", "far")
            await nodes.wait_formed("n1", "host", "fails", "far")
            await visit_rooms(nodes.systems["far"])

            await hand_over(nodes)
            sim.host("fails").crash()
            with trio.fail_after(1):
                await visit_rooms(nodes.systems["far"])

    run(scenario, seed)
