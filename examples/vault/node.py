"""The node: accepts clients with a certificate from its authority, until SIGTERM or Ctrl-C. From the root of the checkout:

python -m examples.vault.node FOLDER [port]
"""

import logging
import os
import signal
import sys
from pathlib import Path

import anyio

from casty_trio import ClusteredActorSystem, tls
from examples.vault.box import SYSTEM, Box


async def main(folder: Path, port: int) -> None:
    config = tls.Config.from_paths(folder / "node-1.pem", folder / "ca.pem", folder / "node-1.key")
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with ClusteredActorSystem(SYSTEM, port=port, tls=config, store=folder / "vault.db") as system:
            system.serve(Box)
            print(system.address.port, flush=True)
            await anext(signals)
            access = (await system.inspector.network()).access
            assert access is not None
    print(f"connections accepted: {access.accepted}, refused: {access.refused}")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    logging.basicConfig(stream=sys.stdout, format="log: %(message)s")
    anyio.run(main, Path(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 25540, backend=loop)
