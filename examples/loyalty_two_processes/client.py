"""The client: a program outside the cluster. From the root of the checkout:

python -m examples.loyalty_two_processes.client [port [file]]
"""

import os
import sys

import anyio

from casty_trio import ClusterClient
from examples.loyalty_two_processes.customer import SYSTEM, Customer


async def main(port: int, file: str) -> None:
    # The node accepts only clients that can read the secret in its store.
    async with ClusterClient(contact_points=[("127.0.0.1", port)], system_name=SYSTEM, store=file) as client:
        for user, amounts in {"user-1": (100, 50), "user-2": (200,)}.items():
            customer = client.entity(Customer, user)
            for amount in amounts:
                await customer.earn(amount)
            print(f"{user}: {await customer.points()} points")


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    port = int(sys.argv[1]) if len(sys.argv) > 1 else 25530
    anyio.run(main, port, sys.argv[2] if len(sys.argv) > 2 else "loyalty.db", backend=loop)
