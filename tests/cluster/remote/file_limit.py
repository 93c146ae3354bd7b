"""A node that runs out of file descriptors while many connections are open. `test_listener` runs this program."""

import logging
import math
import resource
import socket
import sys

import anyio

from casty_trio import ClusterClient, ClusteredActorSystem
from casty_trio._cluster.remote.node import ACCEPT_PAUSE
from tests.sim.shop import NAME, SHARDS, Carts, GetAll, entity_request, open_shop

CONNECTIONS = 40


def open_connections(port: int) -> list[socket.socket]:
    """Open more connections than the node has file descriptors for."""
    return [socket.create_connection(("127.0.0.1", port)) for _ in range(CONNECTIONS)]


class ErrorLog(logging.Handler):
    """Sends the text of each logged error to a channel."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self._put, self.messages = anyio.create_memory_object_stream[str](math.inf)

    def close(self) -> None:
        self._put.close()
        self.messages.close()

    def emit(self, record: logging.LogRecord) -> None:
        self._put.send_nowait(record.getMessage())


async def main() -> None:
    errors = ErrorLog()
    log = logging.getLogger("casty_trio")
    log.addHandler(errors)
    log.propagate = False
    async with ClusteredActorSystem(NAME, "127.0.0.1", 0, "node-1") as node:
        open_shop(node)
        port = node.address.port or 0
        async with ClusterClient([("127.0.0.1", port)], NAME) as client:
            carts: Carts = client.entity_ref("cart", num_shards=SHARDS)
            await client.ask(carts, entity_request("a", GetAll))
            print("served")
            soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            connections = open_connections(port)
            highest = max(connection.fileno() for connection in connections)
            resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 5, hard))
            assert "cannot accept connections: OSError: [Errno 24] Too many open files" in await errors.messages.receive()
            for _ in range(3):
                await anyio.sleep(ACCEPT_PAUSE)
                await client.ask(carts, entity_request("a", GetAll))
            assert errors.messages.statistics().current_buffer_used == 0  # it is logged once a minute
            print("meanwhile")
            for connection in connections:
                connection.close()
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            async with ClusterClient([("127.0.0.1", port)], NAME) as another:
                await another.ask(another.entity_ref("cart", num_shards=SHARDS), entity_request("a", GetAll))
            print("again")
    errors.close()


if __name__ == "__main__":
    anyio.run(main, backend=sys.argv[1])
