"""Jobs in the simulator."""

from casty_trio import ClusteredActorSystem, job, step
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate


@step
def double(number: int) -> int:
    return 2 * number


@job(attempts=1)
async def compute(number: int) -> int:
    return await double(number)


def test_nested_plain_step_runs_in_the_env_of_its_node() -> None:
    async def scenario(sim: Simulation) -> None:
        async with ClusteredActorSystem("shop", "n1", env=sim.env("n1"), store=MemoryStore(), insecure=True) as node:
            node.serve(compute)
            handle = await node.job(compute).start(21)
            assert await handle.result() == 42

    simulate(scenario, seed=1)
