"""The client: finds the echo actors of a cluster. From the root of the checkout:

python -m examples.echo_from_outside.client port
"""

import os
import sys

import anyio

from casty_trio import ClusterClient
from examples.echo_from_outside.messages import ECHO, SHOUTS, SYSTEM, Echo, Shout


async def main(port: int) -> None:
    async with ClusterClient(contact_points=[("127.0.0.1", port)], system_name=SYSTEM) as client:
        async with client.subscribe(ECHO) as listings:
            async for listing in listings:
                if len(listing.instances) == 2:
                    break
        replies: list[str] = []
        for instance in client.lookup(ECHO).instances:  # directly to the node of each actor
            reply: str = await client.ask(instance.ref, lambda r: Echo("hello from outside", reply_to=r))
            replies.append(reply)
        for reply in sorted(replies):
            print(reply)
        one: str = await client.ask(client.service_ref("/echo", local_affinity=True), lambda r: Echo("hi", reply_to=r))
        print(one)  # through the contact point, to a path
        client.publish(SHOUTS, Shout("anybody there?"))


if __name__ == "__main__":
    loop = os.environ.get("CASTY_LOOP", "trio")  # or "asyncio"
    anyio.run(main, int(sys.argv[1]), backend=loop)
