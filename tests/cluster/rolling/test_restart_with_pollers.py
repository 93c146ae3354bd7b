"""S2, S4: three nodes with polling entities restart in turn, while a fourth joins.

No ask fails, each leave takes under ten seconds, and the shards end up balanced.
"""

from random import Random

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.chaos import child
from tests.cluster.membership.chaos.processes import processes
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run
from tests.cluster.rolling.pollers import Askers, spawn_devices
from tests.cluster.rolling.test_rolling_restart import JOINING, NODES, TIMEOUT
from tests.helpers.long_cases import long_after
from tests.node.test_pollers_on_both_loops import Where

DEVICES = 300
MAX_LEAVE = 10.0


@pytest.mark.parametrize("seed", long_after(1, range(200)))
def test_simulated_nodes_with_pollers_restart_in_turn(seed: int) -> None:
    rng = Random(seed)

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.0001, rng.choice((0.002, 0.01, 0.05)))))
        contacts = [(name, PORT) for name in NODES]
        async with cluster(sim, *NODES, on_start=spawn_devices) as nodes:
            await nodes.form(*NODES)
            async with ClusterClient(contacts, NAME, messages=[Where], env=sim.env("client")) as client:
                askers = Askers(client, DEVICES)
                members = list(NODES)
                joins_beside = rng.choice(NODES)
                async with askers.running():
                    for name in rng.sample(NODES, len(NODES)):
                        await trio.sleep(rng.uniform(0, 2))
                        sim.host(name).terminate()
                        with trio.fail_after(MAX_LEAVE):
                            if name == joins_beside:
                                nodes.start(JOINING)
                                members.append(JOINING)
                            assert await nodes.wait_ended(name) is None
                        nodes.start(name)
                        await nodes.wait_formed(*members)
                    await askers.wait_balanced(4)
                assert askers.failed == []

    run(scenario, seed)


async def test_real_processes_with_pollers_restart_in_turn() -> None:
    async with processes(len(NODES) + 1, module="tests.cluster.rolling.pollers") as nodes:
        for name in NODES:
            await nodes.start(name, NODES[:1])
        await nodes.start(JOINING, NODES, go=False)
        await nodes.agreed(*NODES, within=TIMEOUT)
        contacts = [(child.HOST, nodes.nodes[name].port) for name in NODES]
        async with ClusterClient(contacts, child.NAME, messages=[Where]) as client:
            askers = Askers(client, DEVICES)
            async with askers.running():
                for name in NODES:
                    await nodes.say(name, "leave")
                    if name == NODES[0]:
                        await nodes.say(JOINING, "go")
                    await nodes.wait(lambda name=name: nodes.nodes[name].how == "left", MAX_LEAVE, f"{name} to leave")  # type: ignore[misc] # a lambda with a default
                    await nodes.wait(lambda name=name: name in nodes.ended, TIMEOUT, f"{name} to end")  # type: ignore[misc] # a lambda with a default
                    await nodes.start(name, NODES)
                    await nodes.agreed(*NODES, JOINING, within=TIMEOUT)
                await askers.wait_balanced(4)
        assert askers.failed == [], nodes.told()
