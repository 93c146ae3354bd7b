"""A node that asks and tells actors of another node, in another process. It does the same work as `limit_remote`.

python -m tests.bench.programs.remote {plain,tls}
python -m tests.bench.programs.remote serve [FOLDER]
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout

import anyio

from casty_trio import ActorRef, ClusteredActorSystem, tls
from casty_trio.settings import LinkSettings
from tests.bench.programs.counting import SYSTEM, Add, Get, Message, counter
from tests.bench.programs.measuring import Result, print_result, run
from tests.bench.programs.remote_calls import NAMES, concurrent, sequential, tells, warm_up
from tests.bench.programs.serving import server

NO_KEEP_ALIVE = LinkSettings(keep_alive=3600.0, dead_after=3600.0)
"""No other PING disturbs `control_frames`: the session keeps only the last PONG."""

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
        await anyio.sleep_forever()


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


async def measure(port: int, folder: str) -> None:
    result: Result = {}
    async with node("node-2", folder) as system:
        peer = Peer(system, port)
        await warm_up(peer.ask, peer.counters["warm-up"], lambda: Add(1))
        await sequential(peer.ask, result)
        await concurrent(peer.ask, result)
        await tells(peer.ask, peer.counters["c"], lambda: Add(1), result)
    print_result(result)


def make_certificates(folder: str) -> None:
    """Create one certificate for both nodes."""
    from casty_trio._cli.commands import main

    with redirect_stdout(sys.stderr):  # the standard output is for results only
        main(["cert", "ca", "--out", folder])
        main(["cert", "node", "--cluster", SYSTEM, "--ca", folder, "--out", folder])


@contextmanager
def other_node(*, uses_tls: bool) -> Iterator[tuple[int, str]]:
    """Run the node with the counters. Yield its port and the folder with the certificates, which is "" without TLS."""
    with tempfile.TemporaryDirectory() as folder:
        if uses_tls:
            make_certificates(folder)
        with server("-m", "tests.bench.programs.remote", "serve", folder if uses_tls else "") as port:
            yield int(port), folder if uses_tls else ""


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        run(serve, sys.argv[2] if len(sys.argv) > 2 else "")
    else:
        with other_node(uses_tls=sys.argv[1] == "tls") as (other_port, certificates):
            run(measure, other_port, certificates)
