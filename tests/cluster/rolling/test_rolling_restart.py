"""Three nodes restart in turn under the load of a client, while a fourth joins.

Each message is handled once, and no ask fails.
"""

from functools import partial
from random import Random

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.chaos import child
from tests.cluster.membership.chaos.processes import processes
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run
from tests.cluster.rolling.workload import Load, Work, spawn_actors
from tests.helpers.long_cases import long_after

NODES = ("n1", "n2", "n3")
JOINING = "n4"
TIMEOUT = 60.0


@pytest.mark.parametrize("seed", long_after(2, range(200)))
def test_rolling_restart_of_simulated_nodes_loses_nothing(seed: int) -> None:
    """C8, S2, S8: the seed chooses the latency, the order and times of the restarts, and whether there is a store."""
    rng = Random(seed)
    handled: list[str] = []

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.0001, rng.choice((0.002, 0.01, 0.05)))))
        contacts = [(name, PORT) for name in NODES]
        store = MemoryStore() if seed % 2 else None
        async with cluster(sim, *NODES, store=store, on_start=partial(spawn_actors, record=handled.append)) as nodes:
            await nodes.form(*NODES)
            async with ClusterClient(contacts, NAME, messages=[Work], env=sim.env("client")) as client:
                load = Load(client, rng)
                members = list(NODES)
                joins_beside = rng.choice(NODES)
                async with load.running():
                    for name in rng.sample(NODES, len(NODES)):
                        await trio.sleep(rng.uniform(0, 2))
                        sim.host(name).terminate()
                        if name == joins_beside:
                            await trio.sleep(rng.uniform(0, 1))
                            nodes.start(JOINING)
                            members.append(JOINING)
                        assert await nodes.wait_ended(name) is None
                        await trio.sleep(rng.uniform(0, 1))
                        nodes.start(name)
                        await nodes.wait_formed(*members)
                await trio.sleep(10)  # subscribers finish their work, and late duplicates arrive
                assert load.problems(handled) == []

    run(scenario, seed)


async def test_rolling_restart_of_real_processes_loses_nothing() -> None:
    """C8, S2, S8: the nodes run on Trio, asyncio and uvloop. The oldest leaves first, so the singleton has to move."""
    async with processes(len(NODES) + 1, module="tests.cluster.rolling.child") as nodes:

        def handled() -> list[str]:
            return [label for node in nodes.nodes.values() for label in node.handled]

        async def restart(name: str) -> None:
            node = nodes.nodes[name]
            await nodes.wait(lambda: len(node.handled) > 100, TIMEOUT, f"{name} to be busy")
            await nodes.say(name, "leave")
            if name == NODES[0]:
                await nodes.say(JOINING, "go")
            await nodes.wait(lambda: name in nodes.ended, TIMEOUT, f"{name} to end")
            assert node.how == "left", nodes.told()
            await nodes.start(name, NODES)
            await nodes.agreed(*NODES, JOINING, within=TIMEOUT)

        for name in NODES:
            await nodes.start(name, NODES[:1])
        await nodes.start(JOINING, NODES, go=False)
        await nodes.agreed(*NODES, within=TIMEOUT)
        contacts = [(child.HOST, nodes.nodes[name].port) for name in NODES]
        async with ClusterClient(contacts, child.NAME, messages=[Work]) as client:
            load = Load(client, Random(0), late_timeout=TIMEOUT)  # the default leaves them only 2 s to spare
            async with load.running():
                for name in NODES:
                    await restart(name)
            with trio.move_on_after(10):  # the assertion names the messages that are still missing
                await nodes.wait(lambda: load.expected <= set(handled()), TIMEOUT, "the last messages")
        assert load.problems(handled()) == [], nodes.told()
