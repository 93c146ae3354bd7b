"""Messages of clients while shards move because a node joins and another leaves."""

from collections.abc import Callable
from typing import Any

import pytest
import trio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusterClient, ClusteredActorSystem, ShardEnvelope
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.membership.simulated_clusters import PORT, cluster
from tests.sim.shop import Fill, Msg, Put

IDS = [f"user-{number}" for number in range(12)]


def spawner(handled: dict[str, list[int]]) -> Callable[[ClusteredActorSystem], None]:
    """Create a function that spawns recording entities on a node. They share ``handled``."""

    def counter(entity_id: str) -> Behavior[Msg]:
        def receive(ctx: ActorContext[Any], message: Msg) -> None:
            if isinstance(message, Put | Fill):
                handled[entity_id].append(message.number if isinstance(message, Put) else len(message.ballast))

        return Behaviors.receive(receive)

    def spawn(system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(counter, num_shards=12), "cart")

    return spawn


async def send_repeatedly(client: ClusterClient, sent: list[int]) -> None:
    carts: ActorRef[ShardEnvelope[Put]] = client.entity_ref("cart", num_shards=12)
    while True:
        sent.append(len(sent))
        for entity in IDS:
            carts.tell(ShardEnvelope(entity, Put(sent[-1])))
        await trio.sleep(0.05)


@pytest.mark.long
@pytest.mark.parametrize(("seed", "keeps_running"), [(0, False), (1, False), (2, False), (3, True)])
@pytest.mark.parametrize("contact", ["n1", "n2"])
def test_client_messages_survive_joining_and_leaving_nodes(seed: int, contact: str, *, keeps_running: bool) -> None:
    """S2, W5: each message is handled once and in order, also if the leaving node is the contact, or keeps running."""
    handled: dict[str, list[int]] = {entity: [] for entity in IDS}
    sent = list[int]()

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(delay=(0.0, 0.4)))
        spawn = spawner(handled)
        async with cluster(sim, "n1", "n2", "n3") as nodes:
            await nodes.form("n1", "n2", "n3", on_start=spawn)
            async with ClusterClient([(contact, PORT)], "shop", env=sim.env("client-1")) as client:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(send_repeatedly, client, sent)
                    await trio.sleep(5)
                    nodes.start("n4", on_start=spawn)
                    await nodes.wait_formed("n1", "n2", "n3", "n4")
                    await trio.sleep(8)
                    if keeps_running:
                        await nodes.systems["n2"].leave()
                    else:
                        sim.host("n2").terminate()
                        assert await nodes.wait_ended("n2") is None
                    await trio.sleep(5)
                    nursery.cancel_scope.cancel()
                await trio.sleep(5)
                assert client.statistics().dropped == 0

    simulate(scenario, seed)
    assert all(handled[entity] == sent for entity in IDS)


def handle_large_messages(rate: float) -> dict[str, list[int]]:
    """Send 80 KB to each entity at this rate, and stop the contact meanwhile. Return what the entities have handled.

    The kernel of the client takes all bytes immediately.
    """
    handled: dict[str, list[int]] = {entity: [] for entity in IDS}

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(rate=rate, window=1_000_000), between=("client-1", "n1"))
        async with cluster(sim, "n1", "n2") as nodes:
            await nodes.form("n1", "n2", on_start=spawner(handled))
            async with ClusterClient([("n1", PORT)], "shop", env=sim.env("client-1")) as client:
                carts: ActorRef[ShardEnvelope[Fill]] = client.entity_ref("cart", num_shards=12)
                for entity in IDS:  # half of them are on n1
                    carts.tell(ShardEnvelope(entity, Fill(b"x" * 80_000)))
                await trio.sleep(1)
                sim.host("n1").terminate()
                assert await nodes.wait_ended("n1") is None
                await trio.sleep(5)

    simulate(scenario, 0)
    return handled


def test_large_messages_of_a_slow_client_arrive_although_the_node_leaves(caplog: pytest.LogCaptureFixture) -> None:
    assert handle_large_messages(70_000) == {entity: [80_000] for entity in IDS}
    assert "may not have arrived" not in caplog.text


def test_client_logs_that_a_leaving_node_may_not_have_read_everything(caplog: pytest.LogCaptureFixture) -> None:
    assert [] in handle_large_messages(10_000).values()
    assert "bytes written to n1 may not have arrived" in caplog.text
