"""The monitor: a client that prints which users join and leave. From the root of the checkout:

python -m examples.presence_two_nodes.monitor port
"""

from __future__ import annotations

import os
import sys

import anyio

from casty_trio import ClusterClient
from casty_trio.actors import ServiceInstance
from examples.presence_two_nodes.messages import CHAT, SYSTEM, ChatMsg, Leave, Say

OnlineUsers = dict[str, ServiceInstance[ChatMsg]]


def print_changes(before: OnlineUsers, now: OnlineUsers) -> None:
    for name in sorted(now.keys() - before.keys()):
        print(f"joined: {name}", flush=True)
    for name in sorted(before.keys() - now.keys()):
        print(f"left: {name}", flush=True)


async def main(port: int) -> None:
    async with ClusterClient(contact_points=[("127.0.0.1", port)], system_name=SYSTEM) as client:
        known: OnlineUsers = {}
        async with client.subscribe(CHAT) as listings:
            async for listing in listings:
                now = {instance.ref.address.name: instance for instance in listing.instances}
                print_changes(known, now)
                if len(now) == 2:
                    for name, instance in sorted(now.items()):  # directly to the node of each user
                        instance.ref.tell(Say(f"hello {name}"))
                    now["alice"].ref.tell(Leave())
                if known and not now:
                    break
                known = now


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, int(sys.argv[1]), backend=loop)
