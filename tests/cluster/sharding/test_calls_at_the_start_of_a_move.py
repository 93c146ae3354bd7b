"""A long call arrives in the same round of the scheduler in which the move of its shard starts."""

import anyio
from anyio.lowlevel import checkpoint

from casty_trio import Actor, Behaviors
from casty_trio.testing import Conditions, Simulation, simulate
from tests.node.test_planned_stop_on_both_loops import node

CALLS = 100
CALLS_PER_ROUND = 4
"""Long calls start in many rounds in a row, so that some of them meet the start of the move."""


class Report(Actor):
    async def render(self) -> None:
        await anyio.sleep(9)

    async def status(self) -> None:
        pass


def test_other_actors_of_the_shard_keep_replying() -> None:
    """S2."""

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0, 0)))  # so that the move starts while the calls start
        async with node(sim, "a") as stays, node(sim, "b") as leaves:
            for system in (stays, leaves):
                system.spawn(Behaviors.sharded(Report))
            await stays.wait_for(2)
            slow = [leaves.proxy(Report, f"slow-{number}", call_timeout=60) for number in range(CALLS)]
            for report in slow:
                await report.status()

            async with anyio.create_task_group() as tasks:
                tasks.start_soon(leaves.leave)
                for number, report in enumerate(slow):
                    tasks.start_soon(report.render)
                    if number % CALLS_PER_ROUND == 0:
                        await checkpoint()
                await anyio.sleep(0.5)
                with anyio.fail_after(6):
                    async with anyio.create_task_group() as checks:
                        for number in range(CALLS):
                            checks.start_soon(stays.proxy(Report, f"quick-{number}").status)

    simulate(scenario, seed=2)
