"""The node: hosts the customers until it gets SIGTERM or Ctrl-C. Their points are in a file. From the root of the checkout:

python -m examples.loyalty_two_processes.node [port [file]]
"""

import os
import signal
import sys

import anyio

from casty_trio import ClusteredActorSystem
from examples.loyalty_two_processes.customer import SYSTEM, Customer


async def main(port: int, file: str) -> None:
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with ClusteredActorSystem(SYSTEM, "127.0.0.1", port, "node-1", store=file) as system:
            system.serve(Customer)
            print(system.address.port, flush=True)
            await anext(signals)
            handled = system.report().type("Customer").handled
    print(f"The node has handled {handled} calls, and leaves.")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    arguments = sys.argv[1:]
    anyio.run(
        main, int(arguments[0]) if arguments else 25530, arguments[1] if len(arguments) > 1 else "loyalty.db", backend=loop
    )
