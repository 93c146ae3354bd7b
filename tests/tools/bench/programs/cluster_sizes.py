"""Whole nodes in the simulator: their traffic, and the virtual time until they agree. No figure depends on the machine.

python -m tests.tools.bench.programs.cluster_sizes [NODES ...]

The nodes have default settings, three seeds, no store and no actors. The last one joins later, and then its machine
vanishes. Bytes are those that the nodes write to their connections, without TLS, divided by the number of nodes.
"""

import logging
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial

import trio

from casty_trio.testing import Conditions, Simulation, simulate
from tests.cluster.membership.simulated_clusters import cluster
from tests.tools.bench.programs.measuring import Result, print_result

SIZES = (5, 10, 20, 50)
DELAY = (0.0002, 0.002)
SETTLING = 12.0
"""Seconds after a change until nodes send only the usual heartbeats."""
IDLE_SECONDS = 10.0
TIMEOUT = 60.0


async def measure(size: int, sim: Simulation) -> Result:
    result: Result = {"nodes": size}
    *names, last = [f"n{number}" for number in range(1, size + 1)]

    @asynccontextmanager
    async def change(name: str) -> AsyncGenerator[None]:
        start, before = trio.current_time(), sim.network.statistics().bytes
        yield
        result[f"{name}_s"] = trio.current_time() - start
        await trio.sleep(SETTLING)
        result[f"{name}_kib"] = (sim.network.statistics().bytes - before) / size / 1024

    sim.network.set_conditions(Conditions(delay=DELAY))
    async with cluster(sim, *names[:3]) as nodes:
        async with change("form"):
            await nodes.form(*names)
        async with change("join"):
            nodes.start(last)
            await nodes.wait_formed(*names, last, within=TIMEOUT)
        before = sim.network.statistics().bytes
        await trio.sleep(IDLE_SECONDS)
        result["idle_bytes_per_s"] = (sim.network.statistics().bytes - before) / size / IDLE_SECONDS
        result["connections"] = sim.network.open_ends() / size
        async with change("crash"):
            sim.host(last).crash()
            await nodes.wait_formed(*names, within=TIMEOUT)
    return result


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # each node reports the crash
    for count in map(int, sys.argv[1:] or SIZES):
        print_result(simulate(partial(measure, count), seed=1).value)
