"""The node that calls the actors of the warehouse, and watches them. From the root of the checkout:

python -m examples.warehouse.office FOLDER PORT
"""

import logging
import os
import sys
from pathlib import Path

import anyio

from casty_trio import Actor, Call, ClusteredActorSystem, Terminated, tls
from casty_trio.errors import NodeGoneError, UnknownActorError
from casty_trio.settings import LinkSettings
from examples.warehouse.stock import SYSTEM, Stock


class Watcher(Actor):
    """Prints how a stock ends, and then stops."""

    def __init__(self, stock: Stock) -> None:
        self.ctx.watch(stock)

    async def on_terminated(self, signal: Terminated) -> None:
        if isinstance(signal.failure, NodeGoneError):
            print(f"{signal.ref.path}: its node is gone", flush=True)
        else:
            print(f"{signal.ref.path} has stopped", flush=True)
        self.ctx.stop(self)


async def main(folder: Path, port: int) -> None:
    config = tls.Config.from_paths(folder / "office.pem", folder / "ca.pem", folder / "office.key")
    link = LinkSettings(gone_after=1.0)  # seconds until a node that cannot be reached counts as gone
    system = ClusteredActorSystem(SYSTEM, node_id="office", tls=config, settings=link, messages=[Call[Stock]])
    async with system:
        warehouse = f"casty://{SYSTEM}@127.0.0.1:{port}"
        hall = system.proxy(Stock, system.resolve(f"{warehouse}/hall"))
        cellar = system.proxy(Stock, system.resolve(f"{warehouse}/cellar"))
        hall_watcher = await system.start(Watcher, hall)
        cellar_watcher = await system.start(Watcher, cellar)

        system.tell(hall.deliver, "a crate of oranges")
        await hall.deliver("a barrel of tea")
        print(f"{await hall.count()} things in the hall")

        await hall.close()
        await system.wait_stopped(hall_watcher)
        try:
            await hall.count()
        except UnknownActorError as error:
            print(f"The hall cannot be counted: {error}")

        print("The cellar is still open", flush=True)  # at this line, run.py kills the warehouse
        await system.wait_stopped(cellar_watcher)


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    logging.getLogger("casty_trio").setLevel("ERROR")  # otherwise it logs warnings about failed connections
    anyio.run(main, Path(sys.argv[1]), int(sys.argv[2]), backend=loop)
