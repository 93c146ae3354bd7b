"""The client: a program outside the cluster, with a certificate. From the root of the checkout:

python -m examples.vault.client FOLDER NAME PORT THING
"""

import os
import sys
from pathlib import Path

import anyio

from casty_trio import ClusterClient, tls
from casty_trio.errors import HandshakeError
from examples.vault.box import SYSTEM, Box


async def main(folder: Path, name: str, port: int, thing: str) -> None:
    config = tls.Config.from_paths(folder / f"{name}.pem", folder / "ca.pem", folder / f"{name}.key")
    try:
        async with ClusterClient([("127.0.0.1", port)], SYSTEM, tls=config) as client:
            box = client.entity(Box, name)
            await box.lock(thing)
            things = await box.look()
            print(f"In the box of {name}: {' and '.join(things)}")
    except HandshakeError as error:
        print(f"{name} is refused: {error}")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    folder, name, port, thing = sys.argv[1:]
    anyio.run(main, Path(folder), name, int(port), thing, backend=loop)
