"""Costs of a cluster of processes on one machine: the time to form it, and the traffic and CPU time when it is idle.

python -m tests.bench.programs.cluster form NODES
python -m tests.bench.programs.cluster idle
"""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from typing import Any

import trio

from tests.bench.programs.measuring import IDLE_NODES, IDLE_SECONDS, TURNS, Result, check, print_result
from tests.cluster.membership.chaos.processes import Processes, processes

SEEDS = 3
SETTLING = 12.0
"""Seconds after a change until nodes send only the usual heartbeats."""
TIMEOUT = 60.0
"""Seconds for one change of the members."""

Reports = Mapping[str, Mapping[str, Any]]


async def form(cluster: Processes, names: list[str]) -> tuple[float, float]:
    """Start all nodes. Returns the seconds until all agree, from the start of the first process and of the last node."""
    start = time.monotonic()
    for name in names:
        await cluster.start(name, names[:SEEDS], loop="trio")
    agreed = await cluster.agreed(*names, within=TIMEOUT)
    return agreed - start, agreed - max(cluster.nodes[name].listening_at for name in names)


async def measure_forming(count: int) -> None:
    async with processes(count, seed=time.monotonic_ns()) as cluster:
        first, last = await form(cluster, cluster.all_names)
    print_result({f"form_{count}_first_s": first, f"form_{count}_last_s": last})


async def measure_idling() -> None:
    """Measure idle nodes, and then the same nodes while another one joins and leaves several times."""
    result: Result = {}
    async with processes(IDLE_NODES + 1, seed=time.monotonic_ns()) as cluster:
        *names, visitor = cluster.all_names
        await form(cluster, names)
        await trio.sleep(SETTLING)
        start, before = time.monotonic(), await cluster.asked(*names)
        await trio.sleep(IDLE_SECONDS)
        after = await cluster.asked(*names)
        seconds = time.monotonic() - start
        check(increase(before, after, "versions"), 0)
        result["idle_cpu_s"] = increase(before, after, "cpu") / IDLE_NODES / seconds * 60
        result["idle_bytes"] = increase(before, after, "bytes") / IDLE_NODES / seconds
        start = time.monotonic()
        for _ in range(TURNS):
            await cluster.start(visitor, names[:SEEDS], loop="trio")
            await cluster.agreed(*names, visitor, within=TIMEOUT)
            await cluster.say(visitor, "leave")
            await cluster.agreed(*names, within=TIMEOUT)
            await cluster.wait(lambda: visitor not in cluster.names, TIMEOUT, "the visitor to be gone")
        changed = await cluster.asked(*names)
        result["changing_bytes"] = increase(after, changed, "bytes") / IDLE_NODES / (time.monotonic() - start)
    print_result(result)


def increase(before: Reports, after: Reports, key: str) -> Any:
    """The increase of a figure, summed over all nodes."""
    return sum(after[name][key] - before[name][key] for name in before)


if __name__ == "__main__":
    if sys.argv[1] == "form":
        trio.run(measure_forming, int(sys.argv[2]))
    else:
        trio.run(measure_idling)
