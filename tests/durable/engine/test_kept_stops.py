"""D17: the pending saves of `kept` values start when a stop starts, because the node may be killed before its end."""

import pytest
import trio

from casty_trio import Actor, Behaviors, ClusteredActorSystem, kept
from casty_trio.testing import SimulatedCluster, Simulation, simulate


class Account(Actor):
    balance = kept(int, save_every=600)

    async def add_twice(self, pause: float) -> None:
        self.balance += 1
        await trio.sleep(pause)
        self.balance += 1

    async def follow_rates(self) -> None:
        self.ctx.start_soon(trio.sleep_forever)

    async def read(self) -> int:
        return self.balance


def spawn(node: ClusteredActorSystem) -> None:
    node.spawn(Behaviors.sharded(Account))


def balance_after_kill(pause: float) -> int:
    """Stop the only node during a method and an endless task, kill it after 4 s, and read the balance on the next node."""
    balances: list[int] = []

    async def scenario(sim: Simulation) -> None:
        async with SimulatedCluster(sim, spawn, nodes=1) as cluster:
            node = cluster.nodes["node-1"]
            await node.proxy(Account, "bank").follow_rates()
            node.tell(node.proxy(Account, "ann").add_twice, pause)
            await trio.sleep(1)

            with trio.move_on_after(4) as kill:
                await cluster.stop("node-1")
            assert kill.cancelled_caught
            sim.host("node-1").crash(reset=True)

            await cluster.start("node-2")
            balances.append(await cluster.nodes["node-2"].proxy(Account, "ann", call_timeout=60).read())

    simulate(scenario, seed=1)
    return balances[0]


@pytest.mark.parametrize("pause", [0, 2], ids=["idle", "in a method"])
def test_kill_during_a_stop_loses_no_earlier_change(pause: float) -> None:
    """D17."""
    assert balance_after_kill(pause) == 2


def test_stop_does_not_save_half_of_a_method() -> None:
    assert balance_after_kill(pause=60) == 0
