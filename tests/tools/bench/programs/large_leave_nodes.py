"""The two nodes of `large_leave`. They print lines of JSON, and wait for empty lines from its client."""

from __future__ import annotations

import gc
import json
import sys
import time
from itertools import count, islice

import anyio
import anyio.to_thread

from casty_trio import Actor, Behaviors, ClusteredActorSystem
from casty_trio._base.refs.entity import shard_of

SHARDS = 100
STARTS_PER_BATCH = 200

Period = tuple[float, float]
"""A start and an end on the monotonic clock, which all processes of a machine share."""


class Room(Actor):
    async def ping(self) -> None:
        pass


def report(value: object) -> None:
    print(json.dumps(value), flush=True)


async def wait_for_line() -> None:
    await anyio.to_thread.run_sync(sys.stdin.readline)


async def staying_node() -> None:
    async with ClusteredActorSystem("shop", node_id="staying") as system:
        system.spawn(Behaviors.sharded(Room, num_shards=SHARDS))
        report(system.address.port)
        await wait_for_line()


async def start_rooms(system: ClusteredActorSystem, number: int) -> list[str]:
    """Start actors in the shards of this node, and return their ids."""
    [own] = [each.shards["Room"] for each in (await system.inspector.cluster()).members if each.node == "leaving"]
    ids = list(islice((each for each in map(str, count()) if shard_of(each, SHARDS) in own), number))
    for position, room_id in enumerate(ids, 1):
        room = system.proxy(Room, room_id)
        system.tell(room.ping)
        if position % STARTS_PER_BATCH == 0 or position == number:
            await room.ping()
    return ids


async def leaving_node(port: int, actors: int) -> None:
    collections: list[Period] = []

    def on_collection(phase: str, info: dict[str, int]) -> None:
        if info["generation"] == 2:
            started = time.monotonic() if phase == "start" else collections.pop()[0]
            collections.append((started, time.monotonic()))

    async with ClusteredActorSystem("shop", node_id="leaving", seed_nodes=[("127.0.0.1", port)]) as system:
        system.spawn(Behaviors.sharded(Room, num_shards=SHARDS))
        await system.wait_for(2)
        gc.disable()  # only to shorten the preparation
        ids = await start_rooms(system, actors)
        gc.collect()
        gc.enable()
        report(ids)

        await wait_for_line()
        gc.callbacks.append(on_collection)
        started = time.monotonic()
        await system.leave()
        report({"leave": (started, time.monotonic()), "collections": collections})
        await wait_for_line()
