"""The monitor: a client that prints which users join and leave. From the root of the checkout:

python -m examples.presence_two_nodes.monitor port
"""

from __future__ import annotations

import os
import sys

import anyio

from casty_trio import ClusterClient
from examples.presence_two_nodes.user import SYSTEM, USERS, User

OnlineUsers = dict[str, User]


def print_changes(before: OnlineUsers, now: OnlineUsers) -> None:
    for name in sorted(now.keys() - before.keys()):
        print(f"joined: {name}", flush=True)
    for name in sorted(before.keys() - now.keys()):
        print(f"left: {name}", flush=True)


async def main(port: int) -> None:
    async with ClusterClient(contact_points=[("127.0.0.1", port)], system_name=SYSTEM) as client:
        known: OnlineUsers = {}
        async with client.subscribe(USERS) as listings:
            async for listing in listings:
                now = {each.ref.address.name: client.proxy(User, each.ref) for each in listing.instances}
                print_changes(known, now)
                if len(now) == 2:
                    for name, user in sorted(now.items()):  # directly to the node of each user
                        await user.read(f"hello {name}")
                    await now["alice"].leave()
                if known and not now:
                    break
                known = now


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, int(sys.argv[1]), backend=loop)
