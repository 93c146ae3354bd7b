"""The node that sends messages to actors of the warehouse, and watches them. From the root of the checkout:

python -m examples.warehouse.office FOLDER PORT
"""

from __future__ import annotations

import logging
import os
import sys
from pathlib import Path

import anyio

from casty_trio import ActorContext, ActorRef, Behavior, Behaviors, ClusteredActorSystem, Terminated, tls
from casty_trio.errors import NodeGoneError, UnknownActorError
from casty_trio.settings import LinkSettings
from examples.warehouse.messages import SYSTEM, Close, Count, Deliver, StockMessage


def watch(ref: ActorRef[StockMessage], ended: anyio.Event) -> Behavior[str]:
    """Print how a local or remote actor ends."""

    def setup(ctx: ActorContext[str]) -> Behavior[str]:
        ctx.watch(ref)
        return Behaviors.receive(lambda ctx, message: None, on_signal=on_signal)

    def on_signal(ctx: ActorContext[str], signal: Terminated) -> None:
        node_is_gone = isinstance(signal.failure, NodeGoneError)
        print(f"{ref.path}: its node is gone" if node_is_gone else f"{ref.path} has stopped", flush=True)
        ended.set()

    return Behaviors.setup(setup)


async def main(folder: Path, port: int) -> None:
    config = tls.Config.from_paths(folder / "office.pem", folder / "ca.pem", folder / "office.key")
    link = LinkSettings(gone_after=1.0)  # seconds until a node that cannot be reached counts as gone
    async with ClusteredActorSystem(SYSTEM, "127.0.0.1", 0, "office", tls=config, settings=link) as system:
        stock: ActorRef[StockMessage] = system.resolve(f"casty://{SYSTEM}@127.0.0.1:{port}/stock")
        guard: ActorRef[StockMessage] = system.resolve(f"casty://{SYSTEM}@127.0.0.1:{port}/guard")
        closed, lost = anyio.Event(), anyio.Event()
        system.spawn(watch(stock, closed))
        system.spawn(watch(guard, lost))
        stock.tell(Deliver("a crate of oranges"))
        await stock.send(Deliver("a barrel of tea"))
        count = await system.ask(stock, Count)
        print(f"{count} things in stock")
        stock.tell(Close())
        await closed.wait()
        try:
            await system.ask(stock, Count)
        except UnknownActorError as error:
            print(f"The stock cannot be counted: {error}")
        print("The guard is awake", flush=True)
        await lost.wait()


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    logging.getLogger("casty_trio").setLevel("ERROR")  # otherwise it logs warnings about failed connections
    anyio.run(main, Path(sys.argv[1]), int(sys.argv[2]), backend=loop)
