"""Nodes without a store whose processes end and start again, or only seem to have ended."""

import pytest
import trio

from casty_trio import Actor, Behaviors
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import Cluster, cluster, run
from tests.helpers.fault_plans.faults import start_firewall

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


class Board(Actor):
    """Records the nodes on which its task runs."""

    def __init__(self, running: list[str], node: str) -> None:
        self.running = running
        self.node = node

    async def on_start(self) -> None:
        self.ctx.start_soon(self._work)

    async def _work(self) -> None:
        self.running.append(self.node)
        try:
            await trio.sleep_forever()
        finally:
            self.running.remove(self.node)


async def start_board(nodes: Cluster, *names: str) -> list[str]:
    """Form a cluster whose first node runs a `Board`. Return the list of the nodes on which it runs."""
    running: list[str] = []
    await nodes.form(*names)
    for name in names:
        nodes.systems[name].spawn(Behaviors.singleton(Behaviors.of(Board, running, name)))
        await trio.sleep(0.1)
    assert running == [names[0]]
    return running


async def wait_for_successor(running: list[str], host: str) -> float:
    """Wait until the `Board` runs on another node than ``host``, and return the seconds that this took."""
    started_at = trio.current_time()
    with trio.fail_after(20):
        while not set(running) - {host}:  # noqa: ASYNC110 - virtual time costs nothing
            await trio.sleep(0.05)
    return trio.current_time() - started_at


def test_singleton_behind_a_rejecting_firewall_ends_before_its_successor_starts() -> None:
    """C6."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *NAMES) as nodes:
            running = await start_board(nodes, *NAMES)
            start_firewall(sim.network, "n1", NAMES)
            assert await nodes.wait_formed("n2", "n3") < 7  # the removal does not wait
            await wait_for_successor(running, "n1")
            assert "n1" not in running

    run(scenario)


def test_restart_ends_the_wait_for_a_host_that_refuses_connections() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *NAMES) as nodes:
            running = await start_board(nodes, *NAMES)
            await kill(nodes, "n1")
            await nodes.wait_formed("n2", "n3")
            nodes.start("n1")
            assert await wait_for_successor(running, "n1") < 1

    run(scenario)


def test_killed_bystander_delays_a_move_only_until_its_removal() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, *NAMES) as nodes:
            running = await start_board(nodes, *NAMES)
            await kill(nodes, "n3")
            sim.host("n1").terminate()
            assert await wait_for_successor(running, "n1") < 8

    run(scenario)


def test_successor_in_a_cluster_of_two_starts_at_the_removal() -> None:
    """There, a refusal causes no early suspicion."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, "n1", "n2") as nodes:
            running = await start_board(nodes, "n2", "n1")
            await kill(nodes, "n2")
            await nodes.wait_formed("n1")
            assert await wait_for_successor(running, "n2") < 1

    run(scenario)
