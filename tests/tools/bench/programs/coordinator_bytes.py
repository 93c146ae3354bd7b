"""The bytes that the coordinator of a type with 1 000 shards sends, in the simulator. No figure depends on the machine.

python -m tests.tools.bench.programs.coordinator_bytes [NODES ...]

All nodes start together, and an actor starts in each shard. Then the youngest fifth of the nodes leaves at one moment, while
the oldest node keeps calling all actors. The program fails if a call does. Bytes are those of the encoded messages.
"""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from unittest.mock import patch

import trio

from casty_trio import Actor, Behaviors, ClusteredActorSystem
from casty_trio._base.refs.entity import shard_of
from casty_trio._cluster.sharding.coordinator import ShardCoordinator
from casty_trio._cluster.sharding.messages import RegionMessage
from casty_trio._wire.transport.messages import pack
from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.membership.simulated_clusters import cluster
from tests.tools.bench.programs.cluster_sizes import DELAY
from tests.tools.bench.programs.measuring import Result, print_result

SIZES = (10, 25, 50)
SHARDS = 1_000
PAUSE = 1.0
"""Seconds between two rounds of calls."""


class Room(Actor):
    async def ping(self) -> None:
        pass


@contextmanager
def count_bytes(result: Result, phase: str) -> Iterator[None]:
    """Add the MiB that coordinators send during the block, and its virtual seconds, to ``result``."""
    send = vars(ShardCoordinator)["_send"]
    sent = 0

    def counting_send(coordinator: ShardCoordinator, uid: int, message: RegionMessage) -> None:
        nonlocal sent
        sent += len(pack(message))
        send(coordinator, uid, message)

    started = trio.current_time()
    with patch.object(ShardCoordinator, "_send", counting_send):
        yield
    result[f"{phase}_mib"] = sent / 2**20
    result[f"{phase}_s"] = trio.current_time() - started


def one_id_for_each_shard(shards: int) -> list[str]:
    ids: dict[int, str] = {}
    numbers = count()
    while len(ids) < shards:
        room_id = str(next(numbers))
        ids.setdefault(shard_of(room_id, shards), room_id)
    return list(ids.values())


async def measure(size: int, shards: int, sim: Simulation) -> Result:
    result: Result = {"nodes": size}
    names = [f"n{number}" for number in range(1, size + 1)]
    leaving = names[-(size // 5) :]
    ids = one_id_for_each_shard(shards)

    def spawn(system: ClusteredActorSystem) -> None:
        system.spawn(Behaviors.sharded(Room, num_shards=shards))

    async def call_all() -> None:
        async with trio.open_nursery() as calls:
            for room_id in ids:
                calls.start_soon(nodes.systems["n1"].proxy(Room, room_id).ping)

    async def keep_calling() -> None:
        while any(name in nodes.systems for name in leaving):
            await call_all()
            await trio.sleep(PAUSE)

    sim.network.set_conditions(Conditions(delay=DELAY))
    async with cluster(sim, "n1", on_start=spawn) as nodes:
        with count_bytes(result, "start"):
            await nodes.form(*names)
            await nodes.systems["n1"].wait_for(size)
            await call_all()
        async with trio.open_nursery() as callers:
            callers.start_soon(keep_calling)
            with count_bytes(result, "leave"):
                for name in leaving:
                    sim.host(name).terminate()
                for name in leaving:
                    assert await nodes.wait_ended(name) is None
    return result


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    for argument in map(int, sys.argv[1:] or SIZES):
        print_result(simulate(partial(measure, argument, SHARDS), seed=1).value)
