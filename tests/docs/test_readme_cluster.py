"""The classes in the README do in a cluster what it says."""

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from textwrap import indent

import trio

from casty_trio import Actor, Behaviors, kept, reentrant
from casty_trio.stores import ClusterMemory
from casty_trio.testing import SimulatedCluster, Simulation, simulate
from tests.docs.blocks import Block, blocks
from tests.node.objects.test_other_processes import client_of
from tests.node.test_planned_stop_on_both_loops import node

SETUP = "\n\nasync def use(client):\n"


def block_with(text: str) -> Block:
    [block] = [each for each in blocks(Path(__file__).parents[2] / "README.md") if text in each.code]
    return block


def test_clock_ticks_three_times_and_is_cancelled() -> None:
    block = block_with("class Clock")
    definition, _, caller = block.code.partition("\n\n\n")
    printed: list[str] = []
    module = block.create_module("readme")
    vars(module).update(Actor=Actor, reentrant=reentrant, AsyncIterator=AsyncIterator, trio=trio, print=printed.append)
    replace(block, code=definition + SETUP + indent(caller, "    ")).run_in(module)

    async def scenario(sim: Simulation) -> None:
        async with node(sim, "a") as a:
            a.spawn(Behaviors.sharded(module.Clock))
            async with client_of(sim) as client:
                await module.use(client)
                await trio.sleep(0.1)
                [method] = [method for each in a.report().types for method in each.methods]
                assert method.calls["cancelled"] == 1

    simulate(scenario, seed=1)
    assert printed == ["tick"] * 3


def test_visits_survive_a_rolling_deploy_without_a_database() -> None:
    block = block_with("class Visits")
    module = block.create_module("readme")
    vars(module).update(Actor=Actor, kept=kept)
    block.run_in(module)

    async def scenario(sim: Simulation) -> list[int]:
        cluster = SimulatedCluster(sim, lambda node: node.spawn(Behaviors.sharded(module.Visits)), store=ClusterMemory())
        async with cluster, cluster.client() as client:
            visits = client.proxy(module.Visits, "home")
            before = await visits.add()
            await cluster.roll()
            return [before, await visits.add()]

    assert simulate(scenario, seed=1).value == [1, 2]
