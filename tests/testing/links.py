"""Simulated nodes that are connected by address, without a cluster."""

from math import inf

from casty_trio import ClusteredActorSystem
from casty_trio.testing import SimulatedEnv
from casty_trio.testing._simulation import NodeProgram
from tests.helpers.fault_plans.runner import Bench
from tests.sim.memberships import Suspicions
from tests.sim.traffic import MESSAGES, Traffic

__all__ = ["links"]

PORT = 25_520


def links(bench: Bench) -> NodeProgram:
    """Nodes that are connected by address, and run `Traffic`.

    Example::

        run_plan(links, Swarm().plan(seed=7))
    """
    traffic = Traffic(bench, port=PORT)
    bench.observer.add(Suspicions())
    # Without members, no node is declared gone, so the nodes wait for each other without a limit.
    link = bench.plan.knobs.link(keep_alive=1.0, dead_after=6.0, gone_after=inf)

    async def node(env: SimulatedEnv, name: str) -> None:
        system = ClusteredActorSystem(
            "bench", name, PORT, name, messages=MESSAGES, settings=link, insecure=True, env=env, check_serialization=False
        )
        async with system:
            await traffic.run(system, name)

    return node
