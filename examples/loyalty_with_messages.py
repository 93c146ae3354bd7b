"""The loyalty programme of `loyalty.py` with a behaviour, messages and `ShardEnvelope`, as a program for casty has them.

The behaviour is durable: the points are in a file, so the customers still have them after a restart.
The node and the client run in one process, so that their output is in order.
"""

from __future__ import annotations

import io
import os
import sys
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import anyio

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusterClient,
    ClusteredActorSystem,
    ShardEnvelope,
)


@dataclass(frozen=True)
class AddPoints:
    amount: int


@dataclass(frozen=True)
class GetPoints:
    reply_to: ActorRef[int]


LoyaltyMsg = AddPoints | GetPoints
Customers = ActorRef[ShardEnvelope[LoyaltyMsg]]


def loyalty_entity(entity_id: str) -> Behavior[LoyaltyMsg]:
    """One customer. The state is the number of points."""

    def on_command(ctx: ActorContext[LoyaltyMsg], points: int, msg: LoyaltyMsg) -> int | Behavior[LoyaltyMsg]:
        match msg:
            case AddPoints(amount):
                print(f"  [{entity_id}] +{amount} points (total: {points + amount})")
                return points + amount
            case GetPoints(reply_to):
                reply_to.tell(points)
                return Behaviors.same()

    return Behaviors.durable_state(initial_state=0, on_command=on_command)


async def points_of(client: ClusterClient, loyalty: Customers, user: str) -> int:
    """Ask for the points of a customer. The reply includes all points that this client has sent before."""
    return await client.ask(loyalty, lambda r: ShardEnvelope(user, GetPoints(reply_to=r)), timeout=5.0)


async def send_points(client: ClusterClient, loyalty: Customers) -> None:
    print("── Cluster running ──\n\n── Sending points ──")
    for user, amounts in {"user-1": (100, 50), "user-2": (200,)}.items():
        for amount in amounts:
            loyalty.tell(ShardEnvelope(user, AddPoints(amount)))
        await points_of(client, loyalty, user)  # otherwise, user-2 might print first
    print()


async def show_points(client: ClusterClient, loyalty: Customers) -> None:
    print("── Querying points, after a restart ──")
    for user in ("user-1", "user-2"):
        print(f"  {user}: {await points_of(client, loyalty, user)} points")


async def run_node(store: Path, use: Callable[[ClusterClient, Customers], Awaitable[None]]) -> None:
    """Run a node while ``use`` runs with a client."""
    async with ClusteredActorSystem("loyalty-cluster", store=store) as cluster:
        cluster.spawn(Behaviors.sharded(loyalty_entity), "loyalty")
        async with ClusterClient(system_name="loyalty-cluster", store=store) as client:
            await use(client, client.entity_ref("loyalty"))


async def main(folder: Path) -> None:
    store = folder / "loyalty.db"
    await run_node(store, send_points)
    await run_node(store, show_points)  # after a restart


if __name__ == "__main__":
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8")  # on Windows, the encoding of a pipe lacks the lines of the headings
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    with tempfile.TemporaryDirectory() as place:
        anyio.run(main, Path(place), backend=loop)
