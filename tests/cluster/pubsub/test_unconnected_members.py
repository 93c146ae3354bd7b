"""A node that may choose an actor avoids members to which it has never had a connection."""

import pytest
import trio

from casty_trio import ActorContext, Behaviors, ClusterClient, ClusteredActorSystem, ServiceKey, Topic
from casty_trio.testing import Conditions, Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, cluster, run

COUNTERS = ServiceKey[int]("counters")
NUMBERS = Topic[int]("numbers")


@pytest.mark.parametrize("way", ["path", "group", "key"])
def test_tells_avoid_a_new_member_behind_a_broken_link(way: str) -> None:
    """They would wait for the connection, and be lost when one of the two members goes down (C13)."""
    handled: list[int] = []

    async def count(ctx: ActorContext[int], number: int) -> None:
        handled.append(number)

    def serve(system: ClusteredActorSystem) -> None:
        counter = system.spawn(Behaviors.discoverable(Behaviors.receive(count), key=COUNTERS), "counter")
        system.client_receptionist().register_service(counter)
        system.pubsub.subscribe(NUMBERS, counter, group="counters")

    async def scenario(sim: Simulation) -> None:
        sim.network.set_conditions(Conditions(stalled=True), between=("n2", "n3"))
        async with cluster(sim, on_start=serve) as nodes:
            await nodes.form("n1")
            nodes.start("n2", "n3")
            await trio.sleep(4)
            node = nodes.systems["n2"]
            assert node.pubsub.count_subscribers(NUMBERS) == 3

            async with ClusterClient([("n2", PORT)], NAME, env=sim.env("client")) as client:
                for number in range(20):
                    if way == "path":
                        client.service_ref("/counter").tell(number)
                    elif way == "group":
                        node.pubsub.publish(NUMBERS, number)
                    else:
                        node.service_ref(COUNTERS).tell(number)
                await trio.sleep(1)

    run(scenario)
    assert sorted(handled) == list(range(20))
