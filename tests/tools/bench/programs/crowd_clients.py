"""Some of the clients of `crowd`, in one process.

python -m tests.tools.bench.programs.crowd_clients PORT COUNT

When all clients are connected, the process prints the memory of each and waits for a line. Then each client sends an ask
every second, each at another moment, and the process prints the duration of each ask in milliseconds. It ends when its input
ends.
"""

import gc
import json
import random
import sys
import time
from contextlib import AsyncExitStack

import trio

from casty_trio import ActorRef, ClusterClient, ShardEnvelope
from tests.tools.bench.programs.counting import NUM_SHARDS, SHARD_TYPE, SYSTEM, Get, Message
from tests.tools.bench.programs.measuring import CROWD_ASKS, CROWD_ENTITIES, check, resident_kib

MAX_CONNECTING = 10
"""Clients that connect at the same time. A node limits its open handshakes, and several of these processes run."""
TIMEOUT = 60.0
PERIOD = 1.0
"""Seconds between two asks of a client."""


class Crowd:
    """All clients of this process. Each runs in its own task."""

    def __init__(self, port: int, count: int) -> None:
        self.durations: list[float] = []
        self.connected, self.may_ask, self.may_leave = trio.Event(), trio.Event(), trio.Event()
        self._port, self._connecting, self._asking = port, count, count
        self._connect_limit = trio.Semaphore(MAX_CONNECTING)
        self.asked = trio.Event()

    async def run_client(self, number: int) -> None:
        """Connect, send the asks after `may_ask`, and leave after `may_leave`."""
        async with AsyncExitStack() as stack:
            async with self._connect_limit:
                client = ClusterClient([("127.0.0.1", self._port)], SYSTEM, connect_timeout=TIMEOUT)
                await stack.enter_async_context(client)
            self._connecting -= 1
            if not self._connecting:
                self.connected.set()
            await self.may_ask.wait()
            await ask(client, f"c{number % CROWD_ENTITIES}", self.durations)
            self._asking -= 1
            if not self._asking:
                self.asked.set()
            await self.may_leave.wait()


async def ask(client: ClusterClient, entity: str, durations: list[float]) -> None:
    """Ask an entity regularly, and add the duration of each ask in milliseconds."""
    counters: ActorRef[ShardEnvelope[Message]] = client.entity_ref(SHARD_TYPE, num_shards=NUM_SHARDS)
    await trio.sleep(random.uniform(0, PERIOD))
    for _ in range(CROWD_ASKS):
        start = time.perf_counter()
        total: int = await client.ask(counters, lambda r: ShardEnvelope(entity, Get(r)), timeout=TIMEOUT)
        seconds = time.perf_counter() - start
        check(total, 0)
        durations.append(round(1_000 * seconds, 3))
        await trio.sleep(max(0.0, PERIOD - seconds))


async def main(port: int, count: int) -> None:
    async with ClusterClient([("127.0.0.1", port)], SYSTEM):
        pass  # the figures do not contain the imports of the first client
    gc.collect()
    before = resident_kib()
    crowd = Crowd(port, count)
    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(crowd.run_client, number)
        await crowd.connected.wait()
        gc.collect()
        print(json.dumps((resident_kib() - before) / count), flush=True)
        await trio.to_thread.run_sync(sys.stdin.readline)
        crowd.may_ask.set()
        await crowd.asked.wait()
        print(json.dumps(crowd.durations), flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)
        crowd.may_leave.set()


if __name__ == "__main__":
    trio.run(main, int(sys.argv[1]), int(sys.argv[2]))
