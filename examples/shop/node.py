"""A node that hosts entities. It hands them over and ends at SIGTERM or Ctrl-C. From the root of the checkout:

python -m examples.shop.node NAME FOLDER
"""

import logging
import os
import sys
from pathlib import Path

import anyio

from casty_trio import Behaviors, ClusteredActorSystem, shutdown_on_signals
from examples.shop.entities import NUM_SHARDS, ROLE, SETTINGS, STATE, SYSTEM, Cart, Loyalty, account


async def main(name: str, folder: Path) -> None:
    system = ClusteredActorSystem(SYSTEM, node_id=name, roles={ROLE}, settings=SETTINGS, store=folder / STATE)
    async with system, shutdown_on_signals(system):
        system.serve(Cart)
        system.serve(Loyalty)
        accounts = Behaviors.sharded(account, num_shards=NUM_SHARDS, role=ROLE, remember_entities=True)
        system.spawn(accounts, "account")
        await anyio.sleep_forever()


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    logging.getLogger("casty_trio").setLevel("ERROR")  # otherwise it logs warnings about the killed node
    anyio.run(main, sys.argv[1], Path(sys.argv[2]), backend=loop)
