"""The time that a control frame needs while large messages fill the connection between two nodes.

python -m tests.bench.programs.control_frames {plain,tls}
"""

from __future__ import annotations

import sys
import time

import msgspec
import trio

from casty_trio._wire.transport import messages as wire
from casty_trio._wire.transport.frames import FrameKind
from casty_trio._wire.transport.link import Link
from tests.bench.programs.measuring import Result, print_result
from tests.bench.programs.remote import Peer, node, other_node
from tests.internals import node_of

PINGS = 300
BULK = wire.pack_actor(0, None, ("/nobody", 0), "bytes", msgspec.msgpack.encode(b"x" * 16_384))
"""A message without a recipient, so that only its transport takes time."""


async def control(link: Link, result: Result) -> None:
    """Measure the 99th percentile of the time between a PING and its PONG while large messages fill the connection."""
    durations = list[float]()

    async def fill() -> None:
        while True:
            await link.send(FrameKind.ACTOR, BULK)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fill)
        for number in range(PINGS):
            await trio.sleep(0.005)
            payload, start = number.to_bytes(4, "big"), time.perf_counter()
            link.write_control(FrameKind.PING, payload)
            while link.session.pong != payload:
                await trio.lowlevel.checkpoint()
            durations.append(time.perf_counter() - start)
        nursery.cancel_scope.cancel()
    result["control_p99_ms"] = sorted(durations)[PINGS * 99 // 100] * 1000


async def measure(port: int, folder: str) -> None:
    result: Result = {}
    async with node("node-2", folder) as system:
        await Peer(system, port).ask("a")  # opens the connection
        [connection] = node_of(system).connections
        await control(connection.link, result)
    print_result(result)


if __name__ == "__main__":
    with other_node(uses_tls=sys.argv[1] == "tls") as (other_port, certificates):
        trio.run(measure, other_port, certificates)
