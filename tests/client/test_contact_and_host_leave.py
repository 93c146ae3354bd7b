"""A client's contact leaves together with the host of a singleton."""

from collections.abc import AsyncIterator

import anyio
import pytest

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem, reentrant, resource
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import NAME, cluster, run


class Journal(Actor):
    def __init__(self, lines: list[int]) -> None:
        self._lines = lines

    @resource
    async def _file(self) -> AsyncIterator[None]:
        yield
        await anyio.sleep(1)

    async def write(self, line: int) -> None:
        self._lines.append(line)

    @reentrant
    async def export(self, pages: int) -> AsyncIterator[int]:
        for page in range(pages):
            await anyio.sleep(0.2)
            yield page


@pytest.mark.parametrize("seed", [1, 2])
def test_tells_keep_their_order_if_the_old_host_could_be_the_next_contact(seed: int) -> None:
    """S12."""
    lines = list[int]()

    def host(system: ClusteredActorSystem) -> None:
        if system.node_id != "n3":
            system.client_receptionist().register_service(system.spawn(Behaviors.singleton(Behaviors.of(Journal, lines))))

    async def export(client: ClusterClient) -> None:
        async with client.stream(client.proxy(Journal).export, 15) as pages:
            assert len([page async for page in pages]) == 15

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.001, 0.01)))
        async with cluster(sim, on_start=host, store=MemoryStore()) as nodes:
            await nodes.form("n1")
            nodes.start("n2", "n3")
            await nodes.wait_formed("n1", "n2", "n3")
            await nodes.systems["n1"].proxy(Journal).write(-1)
            await anyio.sleep(2)
            async with ClusterClient([nodes.systems["n3"].address], NAME, env=sim.env("web")) as client:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(export, client)
                    for line in range(300):
                        client.tell(client.proxy(Journal).write, line)
                        await anyio.sleep(0.02)
                        if line == 25:
                            sim.host("n1").terminate()
                            sim.host("n3").terminate()
                await anyio.sleep(5)

    run(scenario, seed)
    assert lines == list(range(-1, 300))
