"""A connection that is reset at its start or end stops neither a node nor a client. The sockets are real.

This happens when a node dials a process that is being killed, and with the health checks of some load balancers. The tests
also run on uvloop, which drops the socket of a stream as soon as it sees the reset.
"""

import socket

import anyio
import pytest
from anyio.abc import ByteStream

from casty_trio import ClusterClient, ClusteredActorSystem
from casty_trio._base.env import RealEnv
from casty_trio._base.operating_system.sockets import limit_unsent
from casty_trio._cli.node.event_loops import LOOPS
from tests.helpers.fault_proxy import LINGER
from tests.helpers.internals import access_statistics

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("loop_name", LOOPS)]

HOST = "127.0.0.1"


def address_of(node: ClusteredActorSystem) -> tuple[str, int]:
    return HOST, node.address.port or 0


def reset(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER)
    connection.close()


class FirstDialIsReset(RealEnv):
    """Returns its first connection only after the event loop has seen a reset on it."""

    was_reset = False

    async def connect(self, host: str, port: int) -> ByteStream:
        if self.was_reset:
            return await super().connect(host, port)
        self.was_reset = True
        with socket.create_server((HOST, 0)) as server:
            stream = await super().connect(*server.getsockname())
            reset(server.accept()[0])
        with pytest.raises(anyio.BrokenResourceError):
            await stream.receive()
        return stream


async def test_node_joins_after_its_first_dial_was_reset() -> None:
    env = FirstDialIsReset()
    async with (
        ClusteredActorSystem("shop", HOST, 0) as seed,
        ClusteredActorSystem("shop", HOST, 0, seed_nodes=[address_of(seed)], env=env) as node,
    ):
        await node.wait_for(2, timeout=30)
    assert env.was_reset


async def test_client_connects_after_its_first_dial_was_reset() -> None:
    env = FirstDialIsReset()
    async with ClusteredActorSystem("shop", HOST, 0) as node, ClusterClient([address_of(node)], "shop", env=env):
        assert env.was_reset


async def test_node_accepts_a_client_after_connections_that_were_reset() -> None:
    async with ClusteredActorSystem("shop", HOST, 0) as node:
        for _ in range(20):
            reset(socket.create_connection(address_of(node)))
        async with ClusterClient([address_of(node)], "shop"):
            assert access_statistics(node).connections == 1


async def test_stream_that_was_reset_ignores_a_new_limit_for_unsent_bytes() -> None:
    """A link removes the limit when it closes, which can be just after a reset."""
    with socket.create_server((HOST, 0)) as server:
        async with await RealEnv().connect(*server.getsockname()) as stream:
            limit_unsent(stream)
            reset(server.accept()[0])
            with pytest.raises(anyio.BrokenResourceError):
                await stream.receive()
            limit_unsent(stream, 0)
            with pytest.raises(anyio.BrokenResourceError):  # this is how the link learns of the reset
                await stream.send(b"goodbye")
