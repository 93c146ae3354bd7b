"""A node that has just joined has the services of the other members before its program uses them (R1)."""

import pytest
import trio

from casty_trio import ActorContext, Behavior, Behaviors, ClusteredActorSystem, ServiceKey
from casty_trio.stores import MemoryStore
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run

PAYMENTS = ServiceKey[int]("payments")


def payments(paid: list[int]) -> Behavior[int]:
    def receive(ctx: ActorContext[int], amount: int) -> None:
        paid.append(amount)

    return Behaviors.discoverable(Behaviors.receive(receive), key=PAYMENTS)


def test_first_tell_by_key_of_a_new_member_with_a_store_arrives() -> None:
    async def scenario(sim: Simulation) -> None:
        store, paid = MemoryStore(), list[int]()
        sim.network.set_conditions(Conditions(delay=(0.01, 0.03)))
        async with ClusteredActorSystem(NAME, "n1", env=sim.env("n1"), store=store, insecure=True) as old:
            old.spawn(payments(paid))
            async with ClusteredActorSystem(NAME, "n2", env=sim.env("n2"), store=store, insecure=True) as new:
                new.service_ref(PAYMENTS).tell(100)
                await trio.sleep(1)
        assert paid == [100]

    run(scenario)


def test_first_lookup_of_a_node_with_seeds_waits_for_the_join() -> None:
    """R1."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1", "n2")
            for system in nodes.systems.values():
                system.spawn(payments([]))
            nodes.start("n3")
            new = await nodes.wait_started("n3")
            assert len((await new.lookup(PAYMENTS)).instances) == 2

    run(scenario)


def test_lookup_waits_only_once_for_seeds_that_are_away() -> None:
    async def scenario(sim: Simulation) -> None:
        async with ClusteredActorSystem(
            NAME, "n2", PORT, env=sim.env("n2"), seed_nodes=[("n1", PORT)], insecure=True
        ) as node:
            node.spawn(payments([]))
            started = trio.current_time()
            for _ in range(2):
                assert len((await node.lookup(PAYMENTS)).instances) == 1
            assert trio.current_time() - started == pytest.approx(10)

    run(scenario)


def test_cancelled_lookups_share_the_wait_for_seeds_that_are_away(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(sim: Simulation) -> None:
        async with ClusteredActorSystem(
            NAME, "n2", PORT, env=sim.env("n2"), seed_nodes=[("n1", PORT)], insecure=True
        ) as node:
            for _ in range(3):
                with trio.move_on_after(3):
                    await node.lookup(PAYMENTS)
            with trio.fail_after(3):
                await node.lookup(PAYMENTS)

    run(scenario)
    [warning] = [each.getMessage() for each in caplog.records if "lookup finds only" in each.getMessage()]
    assert f"missing: n1:{PORT}" in warning
