"""The two nodes of `large_leave`. They print lines of JSON, and wait for empty lines from its client."""

import gc
import json
import sys
import time
from collections.abc import AsyncIterator
from itertools import count, islice

import anyio
import anyio.lowlevel
import anyio.to_thread

from casty_trio import Actor, Behaviors, ClusteredActorSystem, resource
from casty_trio._base.refs.entity import shard_of
from tests.tools.bench.programs.measuring import Result, record_full_collections, resident_kib

SHARDS = 100
STARTS_PER_BATCH = 200


class Room(Actor):
    async def ping(self) -> None:
        pass


class RoomWithTask(Room):
    async def on_start(self) -> None:
        self.ctx.start_soon(anyio.sleep_forever)


class RoomWithResource(Room):
    @resource
    async def _session(self) -> AsyncIterator[None]:
        try:
            yield
        finally:
            await anyio.lowlevel.checkpoint()


KINDS: dict[str, type[Room]] = {"empty": Room, "task": RoomWithTask, "resource": RoomWithResource}


def report(value: object) -> None:
    print(json.dumps(value), flush=True)


async def wait_for_line() -> None:
    await anyio.to_thread.run_sync(sys.stdin.readline)


async def staying_node(kind: str) -> None:
    async with ClusteredActorSystem("shop", node_id="staying") as system:
        system.spawn(Behaviors.sharded(KINDS[kind], num_shards=SHARDS))
        report(system.address.port)
        await wait_for_line()


async def local_ids(system: ClusteredActorSystem, kind: str, number: int) -> list[str]:
    """Ids in the shards of the leaving node."""
    cluster = await system.inspector.cluster()
    [own] = [each.shards[KINDS[kind].__name__] for each in cluster.members if each.node == "leaving"]
    return list(islice((each for each in map(str, count()) if shard_of(each, SHARDS) in own), number))


async def start_rooms(system: ClusteredActorSystem, kind: str, ids: list[str]) -> Result:
    """Start an actor for each id, and return the size of one."""
    gc.collect()
    objects_before = len(gc.get_objects())
    kib_before = resident_kib()

    gc.disable()  # only to shorten the preparation
    for position, room_id in enumerate(ids, 1):
        room = system.proxy(KINDS[kind], room_id)
        system.tell(room.ping)
        if position % STARTS_PER_BATCH == 0 or position == len(ids):
            await room.ping()
    gc.collect()
    gc.enable()

    # The memory comes first, because the list of all objects adds to it.
    kib = resident_kib() - kib_before
    objects = len(gc.get_objects()) - objects_before
    return {"kib_per_actor": kib / len(ids), "objects_per_actor": objects / len(ids)}


async def leaving_node(kind: str, port: int, actors: int) -> None:
    async with ClusteredActorSystem("shop", node_id="leaving", seed_nodes=[("127.0.0.1", port)]) as system:
        system.spawn(Behaviors.sharded(KINDS[kind], num_shards=SHARDS))
        await system.wait_for(2)
        ids = await local_ids(system, kind, actors)
        size = await start_rooms(system, kind, ids)
        report(ids)

        await wait_for_line()
        collections = record_full_collections()
        started = time.monotonic()
        await system.leave()
        report({"leave": (started, time.monotonic()), "collections": collections, "size": size})
        await wait_for_line()
