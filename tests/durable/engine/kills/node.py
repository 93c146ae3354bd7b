"""A node with default settings and a free port. It prints one line after its imports, and one when it has joined."""

import os
import sys

import trio

from casty_trio import Actor, Behaviors, ClusteredActorSystem

SYSTEM = "chat"


class Room(Actor):
    async def pid(self) -> int:
        return os.getpid()


async def serve(store: str) -> None:
    system = ClusteredActorSystem(SYSTEM, store=store)
    print("ready", flush=True)
    async with system:
        system.spawn(Behaviors.sharded(Room))
        print("joined", flush=True)
        await trio.to_thread.run_sync(sys.stdin.read, abandon_on_cancel=True)  # the node ends with its parent
