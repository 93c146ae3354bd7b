"""A simulated cluster with a topic of prices, and a client that may follow it."""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import trio

from casty_trio import ClusterClient, ClusteredActorSystem, Topic
from casty_trio.events import Lagged
from casty_trio.settings import ClientSettings
from casty_trio.testing import Simulation
from tests.cluster.membership.simulated_clusters import NAME, PORT, Cluster, cluster, run


@dataclass(frozen=True)
class Price:
    amount: int


PRICES: Topic[Price] = Topic("prices")


def register(system: ClusteredActorSystem) -> None:
    system.client_receptionist().register_topic(PRICES, Price)


def with_client(
    program: Callable[[Cluster, ClusterClient], Awaitable[object]],
    on_start: Callable[[ClusteredActorSystem], None] = register,
    client: ClientSettings | None = None,
    **options: Any,
) -> None:
    """Run a program with two nodes and a client, whose contact is n1."""

    async def scenario(sim: Simulation) -> None:
        async with cluster(sim, **options) as nodes:
            await nodes.form("n1", "n2", on_start=on_start)
            await trio.sleep(0.5)

            async def run_client(env: Any, _: str) -> None:
                async with ClusterClient([("n1", PORT)], NAME, env=env, settings=client) as entered:
                    await program(nodes, entered)

            await sim.host("c1").run(run_client)

    run(scenario)


def publish(nodes: Cluster, node: str, *amounts: int) -> None:
    for amount in amounts:
        nodes.systems[node].pubsub.publish(PRICES, Price(amount))


async def take(prices: AsyncIterator[Price | Lagged], seconds: float = 1) -> list[int | Lagged]:
    """The messages that arrive within some seconds."""
    taken: list[int | Lagged] = []
    with trio.move_on_after(seconds):
        while True:
            price = await anext(prices)
            taken.append(price.amount if isinstance(price, Price) else price)
    return taken
