"""Calls from a client to a method that only reads one number of a state of 1 MB, on PostgreSQL.

python -m tests.bench.programs.large_state
"""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass, field

import anyio

from casty_trio import ClusterClient, ClusteredActorSystem, Entity
from tests.bench.programs.calls import Callers
from tests.bench.programs.measuring import LARGE_STATE_LINES, LARGE_STATE_SECONDS, Result, check, print_result, run
from tests.bench.programs.serving import new_store, server


@dataclass
class Line:
    name: str
    count: int
    price: float


@dataclass
class Lines:
    lines: list[Line] = field(default_factory=list)


class Order(Entity[Lines]):
    async def fill(self) -> None:
        self.state.lines = [Line(f"article-{number:09}", number, number / 2) for number in range(LARGE_STATE_LINES)]

    async def length(self) -> int:
        return len(self.state.lines)


async def measure(port: int) -> Result:
    async with ClusterClient([("127.0.0.1", port)], "bench") as client:
        order = client.entity(Order, "a")

        async def read() -> None:
            check(await order.length(), LARGE_STATE_LINES)

        await order.fill()
        await Callers([read]).work(LARGE_STATE_SECONDS / 4)
        caller = Callers([read])
        await caller.work(LARGE_STATE_SECONDS)
        return {"read_per_s": caller.rate}


async def serve(store: str) -> None:
    """Run the node, and print its port."""
    async with ClusteredActorSystem("bench", "127.0.0.1", 0, "node-1", store=store, insecure=True) as system:
        system.serve(Order)
        await system.wait_for(1)
        print(system.address.port, flush=True)
        await anyio.sleep_forever()


def main() -> None:
    with new_store("postgres") as store, server("-m", "tests.bench.programs.large_state", store) as port:
        print_result(asyncio.run(measure(int(port))))


if __name__ == "__main__":
    if len(sys.argv) > 1:
        run(serve, sys.argv[1])
    else:
        main()
