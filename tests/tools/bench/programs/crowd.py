"""A thousand clients of one node, in other processes: the memory of each client, and the duration of their asks.

python -m tests.tools.bench.programs.crowd [CLIENTS]
"""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from statistics import quantiles
from typing import IO, Any

import anyio

from casty_trio import ActorRef, ClusterClient, ShardEnvelope
from tests.tools.bench.programs.counting import NUM_SHARDS, SHARD_TYPE, SYSTEM, Get, Message
from tests.tools.bench.programs.measuring import (
    CROWD,
    CROWD_ASKS,
    CROWD_ENTITIES,
    CROWD_PROCESSES,
    check,
    print_result,
    resident_kib,
)
from tests.tools.bench.programs.serving import server

NODE, CLIENTS = "tests.tools.bench.programs.crowd_node", "tests.tools.bench.programs.crowd_clients"
WARM_UP = 2_000
SETTLING = 3.0
"""Seconds until only keep-alive frames are sent."""


class ClientProcess:
    """A process with some of the clients."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def read(self) -> Any:
        """Wait for the next figures that the process prints."""
        line = self._pipe(self._process.stdout).readline()
        if not line:
            raise RuntimeError("the clients ended before they printed their figures")
        return json.loads(line)

    def start_asks(self) -> None:
        """Let the clients send their asks."""
        pipe = self._pipe(self._process.stdin)
        pipe.write("go\n")
        pipe.flush()

    def _pipe(self, pipe: IO[str] | None) -> IO[str]:
        assert pipe is not None  # both pipes are requested below
        return pipe


@contextmanager
def client_process(port: str, count: int) -> Iterator[ClientProcess]:
    """Start a process with ``count`` clients. They leave at the end of the block."""
    command = [sys.executable, "-m", CLIENTS, port, str(count)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield ClientProcess(process)
        except BaseException:
            process.kill()
            raise
        assert process.stdin is not None  # it is a pipe
        process.stdin.close()


async def warm_up(port: int) -> None:
    """Start all entities from a first client, so that the figures do not contain its costs."""
    async with ClusterClient([("127.0.0.1", port)], SYSTEM) as client:
        counters: ActorRef[ShardEnvelope[Message]] = client.entity_ref(SHARD_TYPE, num_shards=NUM_SHARDS)
        for number in range(WARM_UP):
            name = f"c{number % CROWD_ENTITIES}"
            check(await client.ask(counters, lambda r, name=name: ShardEnvelope(name, Get(r))), 0)


def measure(clients: int) -> None:
    shares = [clients // CROWD_PROCESSES] * CROWD_PROCESSES
    with ExitStack() as stack:
        port, process = stack.enter_context(server("-m", NODE)).split()
        node = int(process)
        anyio.run(warm_up, int(port), backend="trio")
        time.sleep(SETTLING)
        before = resident_kib(node)
        processes = [stack.enter_context(client_process(port, share)) for share in shares]
        at_client = [each.read() for each in processes]
        time.sleep(SETTLING)
        connected = resident_kib(node)
        for each in processes:
            each.start_asks()
        durations = [duration for each in processes for duration in each.read()]
        asked = resident_kib(node)
    check(len(durations), sum(shares) * CROWD_ASKS)
    percentiles = quantiles(durations, n=100)
    print_result(
        {
            "crowd_kib_per_client": (connected - before) / sum(shares),
            "crowd_asked_kib_per_client": (asked - before) / sum(shares),
            "crowd_own_kib_per_client": sum(at_client) / len(at_client),
            "crowd_median_ms": percentiles[49],
            "crowd_p99_ms": percentiles[98],
        }
    )


if __name__ == "__main__":
    measure(int(sys.argv[1]) if len(sys.argv) > 1 else CROWD)
