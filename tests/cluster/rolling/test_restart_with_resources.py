"""L24, S2: three nodes with sharded `Actor` objects restart in turn, and then one is killed.

In the restarts, no call fails or runs twice, and no resource is open twice. After the kill, each call ends in time.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.chaos import child
from tests.cluster.membership.chaos.processes import processes
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run
from tests.cluster.rolling.devices import CALL_TIMEOUT, OPENED_TWICE, Callers, spawn_devices
from tests.cluster.rolling.test_rolling_restart import NODES, TIMEOUT
from tests.helpers.long_cases import long_after


@pytest.mark.parametrize("seed", long_after(1, range(200)))
def test_simulated_nodes_with_resources_restart_in_turn(seed: int) -> None:
    rng = Random(seed)
    records: list[str] = []
    locked: set[str] = set()

    @contextmanager
    def lock(name: str) -> Iterator[None]:
        if name in locked:
            records.append(OPENED_TWICE)
        locked.add(name)
        try:
            yield
        finally:
            locked.discard(name)

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.0001, rng.choice((0.002, 0.01, 0.05)))))
        async with cluster(sim, *NODES, on_start=partial(spawn_devices, lock=lock, record=records.append)) as nodes:
            await nodes.form(*NODES)
            async with ClusterClient([(name, PORT) for name in NODES], NAME, env=sim.env("client")) as client:
                callers = Callers(client, rng)
                async with callers.running("restart"):
                    for name in rng.sample(NODES, len(NODES)):
                        await trio.sleep(rng.uniform(0, 3))
                        sim.host(name).terminate()
                        assert await nodes.wait_ended(name) is None
                        nodes.start(name)
                        await nodes.wait_formed(*NODES)
                assert callers.failed == []
                callers.check(records)
                async with callers.running("kill"):
                    await trio.sleep(rng.uniform(0, 3))
                    sim.host(rng.choice(NODES)).crash()
                    await callers.wait_for_results(200)
                assert callers.longest <= CALL_TIMEOUT + 0.01
                callers.check(records)

    run(scenario, seed)


async def test_real_processes_with_resources_restart_in_turn(tmp_path: Path) -> None:
    async with processes(len(NODES), module="tests.cluster.rolling.devices") as nodes:
        for name in NODES:
            await nodes.start(name, NODES[:1], locks=str(tmp_path))
        await nodes.agreed(*NODES, within=TIMEOUT)
        async with ClusterClient([(child.HOST, nodes.nodes[name].port) for name in NODES], child.NAME) as client:
            callers = Callers(client, Random(0))
            async with callers.running("restart"):
                for name in NODES:
                    await callers.wait_for_results(100)
                    await nodes.say(name, "leave")
                    await nodes.wait(partial(lambda name: name in nodes.ended, name), TIMEOUT, f"{name} to end")
                    await nodes.start(name, NODES, locks=str(tmp_path))
                    await nodes.agreed(*NODES, within=TIMEOUT)
            assert callers.failed == [], nodes.told()
            async with callers.running("kill"):
                await callers.wait_for_results(100)
                await nodes.kill(NODES[0])
                await callers.wait_for_results(200)
        assert callers.longest < CALL_TIMEOUT + 1
        callers.check([label for node in nodes.nodes.values() for label in node.handled])
