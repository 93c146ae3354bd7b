"""The room of the guide to streams notices that the reader of a stream has gone."""

from dataclasses import replace

import pytest
import trio

from casty_trio import Behaviors
from casty_trio.testing import Conditions, SimulatedCluster, Simulation, simulate
from tests.docs.test_guide_samples import block_with, load


@pytest.mark.parametrize("fault", ["crash", "silence"])
def test_user_goes_offline_when_the_client_is_lost(fault: str, capsys: pytest.CaptureFixture[str]) -> None:
    block = block_with("async def attend(")
    guide = load(replace(block, code=block.code.partition("async def main")[0]))

    async def scenario(sim: Simulation) -> None:
        cluster = SimulatedCluster(sim, lambda node: node.spawn(Behaviors.sharded(guide.Room)), nodes=1)
        online = trio.Event()

        async def attend(*_: object) -> None:
            async with cluster.client() as client, client.stream(client.proxy(guide.Room, "lobby").attend, "ann") as stream:
                await anext(stream)
                online.set()
                await trio.sleep_forever()

        async with cluster, trio.open_nursery() as nursery:
            nursery.start_soon(sim.host("client").run, attend)
            await online.wait()
            await trio.sleep(20)
            assert capsys.readouterr().out == ""

            if fault == "crash":
                sim.host("client").crash()
            else:
                sim.network.set_conditions(Conditions(stalled=True), between=("client", "node-1"))
            await trio.sleep(20)
            assert capsys.readouterr().out == "ann has gone\n"
            nursery.cancel_scope.cancel()

    simulate(scenario, seed=1)
