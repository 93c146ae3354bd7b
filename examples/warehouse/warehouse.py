"""The node with two stocks, in the hall and in the cellar. It runs until it is killed. From the root of the checkout:

python -m examples.warehouse.warehouse FOLDER [port]
"""

import os
import sys
from pathlib import Path

import anyio

from casty_trio import Call, ClusteredActorSystem, tls
from examples.warehouse.stock import SYSTEM, Stock


async def main(folder: Path, port: int) -> None:
    config = tls.Config.from_paths(folder / "warehouse.pem", folder / "ca.pem", folder / "warehouse.key")
    async with ClusteredActorSystem(SYSTEM, "127.0.0.1", port, "warehouse", tls=config, messages=[Call[Stock]]) as system:
        await system.start(Stock, name="hall")
        await system.start(Stock, name="cellar")
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, Path(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 25550, backend=loop)
