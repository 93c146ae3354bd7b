"""A client that follows the prices of shares, also when its node leaves. All parts run in one process and use loopback."""

from __future__ import annotations

import os
from dataclasses import dataclass

import anyio
from anyio.abc import TaskStatus

from casty_trio import Actor, Behaviors, ClusterClient, ClusteredActorSystem, Topic
from casty_trio.events import Lagged


@dataclass(frozen=True)
class Price:
    symbol: str
    amount: int


PRICES: Topic[Price] = Topic("prices")


class Share(Actor):
    """A sharded actor, which may move to another node at any time. So it does not keep the refs of clients."""

    async def trade(self, amount: int) -> None:
        self.ctx.system.pubsub.publish(PRICES, Price(self.ctx.id, amount))


async def print_prices(client: ClusterClient, task_status: TaskStatus[None]) -> None:
    async with client.follow_topic(PRICES, Price) as prices:
        task_status.started()
        async for price in prices:
            # The change of the contact yields a Lagged when it starts, and another one when it ends.
            print("some prices may be missing" if isinstance(price, Lagged) else price)


def serve_prices(system: ClusteredActorSystem) -> None:
    """Spawn the shares on one node, and open their topic to clients."""
    system.spawn(Behaviors.sharded(Share))
    system.client_receptionist().register_topic(PRICES, Price)


async def main() -> None:
    async with ClusteredActorSystem("exchange", "127.0.0.1", 0, "node-1") as first:
        contact = first.self_node.address
        async with ClusteredActorSystem("exchange", "127.0.0.1", 0, "node-2", seed_nodes=[contact]) as second:
            serve_prices(first)
            serve_prices(second)
            await second.wait_for(2)
            async with ClusterClient([contact], "exchange") as client, anyio.create_task_group() as tasks:
                await tasks.start(print_prices, client)
                tea = second.proxy(Share, "tea")
                await tea.trade(12)
                await anyio.sleep(0.5)
                await first.leave()
                await anyio.sleep(0.5)
                await tea.trade(13)
                await anyio.sleep(0.5)
                tasks.cancel_scope.cancel()


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, backend=loop)
