"""A node that asks and tells actors of another node, in another process. It does the same work as `limits/remote.py`.

python -m tests.bench.programs.remote {plain,tls}
python -m tests.bench.programs.remote serve [FOLDER]
"""

from __future__ import annotations

import sys
import tempfile
import time
from contextlib import redirect_stdout

import msgspec
import trio

from casty_trio import ActorRef, ClusteredActorSystem, tls
from casty_trio.settings import LinkSettings
from casty_trio.transport import messages as wire
from casty_trio.transport.connection import Link
from casty_trio.transport.frames import FrameKind
from tests.bench.programs.counting import SYSTEM, Add, Get, Message, counter
from tests.bench.programs.measuring import Result, print_result
from tests.bench.programs.remote_calls import NAMES, concurrent, sequential, tells, warm_up
from tests.bench.programs.serving import server
from tests.internals import node_of

PINGS = 300
BULK = wire.pack_actor(0, None, ("/nobody", 0), "bytes", msgspec.msgpack.encode(b"x" * 16_384))
"""A message without a recipient, so that only its transport takes time."""

NO_KEEP_ALIVE = LinkSettings(
    keep_alive=3600.0, dead_after=3600.0
)  # no other PING, because the session keeps only the last PONG

Counter = ActorRef[Message]


def node(name: str, folder: str) -> ClusteredActorSystem:
    """A node. It uses TLS if there is a folder with certificates."""
    config = None
    if folder:
        config = tls.Config.from_paths(f"{folder}/node.pem", f"{folder}/ca.pem", f"{folder}/node.key")
    return ClusteredActorSystem(SYSTEM, "127.0.0.1", 0, name, messages=[Message], tls=config, link=NO_KEEP_ALIVE)


async def serve(folder: str) -> None:
    async with node("node-1", folder) as system:
        for name in NAMES:
            system.spawn(counter(name), name)
        print(system.address.port, flush=True)
        await trio.sleep_forever()


class Peer:
    """The counters on the other node."""

    def __init__(self, system: ClusteredActorSystem, port: int) -> None:
        self.system = system
        self.counters = {name: self.find(port, name) for name in NAMES}

    def find(self, port: int, name: str) -> Counter:
        return self.system.resolve(f"casty://{SYSTEM}@127.0.0.1:{port}/{name}")

    async def ask(self, name: str) -> int:
        total: int = await self.system.ask(self.counters[name], lambda r: Get(r), timeout=60.0)
        return total

    @property
    def link(self) -> Link:
        [connection] = node_of(self.system).connections
        return connection.link


async def control(peer: Peer, result: Result) -> None:
    """Measure the 99th percentile of the time between a PING and its PONG while large messages fill the connection."""
    durations = list[float]()
    link = peer.link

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
        peer = Peer(system, port)
        await warm_up(peer.ask, peer.counters["warm-up"], lambda: Add(1))
        await sequential(peer.ask, result)
        await concurrent(peer.ask, result)
        await tells(peer.ask, peer.counters["c"], lambda: Add(1), result)
        await control(peer, result)
    print_result(result)


def make_certificates(folder: str) -> None:
    """Create one certificate for both nodes."""
    from casty_trio.cli.commands import main

    with redirect_stdout(sys.stderr):  # the standard output is for results only
        main(["cert", "ca", "--out", folder])
        main(["cert", "node", "--cluster", SYSTEM, "--ca", folder, "--out", folder])


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        trio.run(serve, sys.argv[2] if len(sys.argv) > 2 else "")
    else:
        with tempfile.TemporaryDirectory() as folder:
            certificates = folder if sys.argv[1] == "tls" else ""
            if certificates:
                make_certificates(certificates)
            with server("-m", "tests.bench.programs.remote", "serve", certificates) as first:
                trio.run(measure, int(first), certificates)
