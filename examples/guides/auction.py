"""An auction that closes on time, although its node restarts and it receives no further message."""

from __future__ import annotations

import os
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

import anyio

from casty_trio import (
    ActorContext,
    ActorRef,
    Behavior,
    Behaviors,
    ClusteredActorSystem,
)


@dataclass(frozen=True)
class Open:
    seconds: float


@dataclass(frozen=True)
class Bid:
    name: str
    amount: int
    reply_to: ActorRef[str]


@dataclass(frozen=True)
class Close:
    """Sent by the timer."""


@dataclass(frozen=True)
class Auction:
    winner: str = "nobody"
    amount: int = 0


AuctionMessage = Open | Bid | Close

closed = anyio.Event()  # this program ends when the auction is over


def auction(item: str) -> Behavior[AuctionMessage]:
    def on_command(
        ctx: ActorContext[AuctionMessage], state: Auction, message: AuctionMessage
    ) -> Auction | Behavior[AuctionMessage]:
        match message:
            case Open(seconds):
                ctx.timers.once("close", seconds, Close())  # stored together with the state
                return Auction()
            case Bid(name, amount, reply_to) if amount > state.amount:
                reply_to.tell(f"{name} offers {amount}")
                return replace(state, winner=name, amount=amount)
            case Bid(name, amount, reply_to):
                reply_to.tell(f"{amount} of {name} is not enough")
                return Behaviors.same()
            case Close():
                print(f"{item} goes to {state.winner} for {state.amount}")
                closed.set()
                return Behaviors.stopped()

    return Behaviors.durable_state(initial_state=Auction(), on_command=on_command)


async def main(folder: Path) -> None:
    def node() -> ClusteredActorSystem:
        return ClusteredActorSystem("auctions", store=folder / "state.db")

    auctions = Behaviors.sharded(auction, num_shards=10)
    async with node() as system:
        system.spawn(auctions, "auction")
        vase: ActorRef[AuctionMessage] = system.entity_ref("auction", "the vase")
        vase.tell(Open(seconds=1.0))
        for name, amount in (("ann", 50), ("bob", 40), ("carl", 70)):
            print(await system.ask(vase, lambda r, name=name, amount=amount: Bid(name, amount, r)))
    print("── After a restart, without a message ──")
    async with node() as system:
        system.spawn(auctions, "auction")
        await closed.wait()


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    with tempfile.TemporaryDirectory() as place:
        anyio.run(main, Path(place), backend=loop)
