"""`FaultProxy`, a TCP proxy that stops and breaks connections of real sockets."""

import socket
import struct
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from typing import Literal

import anyio
from anyio.abc import ByteStream, SocketAttribute

from casty_trio._base.env import RealEnv

__all__ = ["LINGER", "FaultProxy", "Towards", "fault_proxy"]

Towards = Literal["target", "source"]
"""A direction: to the target, or to the end that has dialled."""

LINGER = struct.pack("ii", 1, 0)
"""Option for SO_LINGER with which closing a socket sends a reset and drops unsent data."""

_LOST = (anyio.BrokenResourceError, anyio.ClosedResourceError, OSError)


class _Pair:
    """The two sockets of one connection through the proxy."""

    def __init__(self, source: ByteStream, target: ByteStream) -> None:
        self.ends: dict[Towards, ByteStream] = {"source": source, "target": target}
        self.scope = anyio.CancelScope()
        self.unread = False


class FaultProxy:
    """Forwards bytes to a target, and causes faults on request. `fault_proxy` runs it.

    Attributes:
        port: the port on 127.0.0.1 to connect to.
        connections: the number of connections so far.
        resets: the number of connections that the proxy has reset.
    """

    def __init__(self, host: str, target_port: int, port: int) -> None:
        self.port = port
        self.connections = self.resets = 0
        self._target = host, target_port
        self._held = False
        self._fuses: dict[Towards, int] = {"target": 0, "source": 0}
        self._pairs: set[_Pair] = set()
        self._healed = anyio.Event()

    @property
    def open_connections(self) -> int:
        """The number of open connections."""
        return len(self._pairs)

    def hold(self) -> None:
        """Stop forwarding, on open and new connections, until `heal`.

        The proxy does not read the sockets meanwhile. So the sender blocks when its buffers are full, as with a cut network.
        Neither end notices that the other one has closed or reset the connection.
        """
        self._held = True

    def leave_unread(self) -> None:
        """Keep the open connections, but never read from them again. New connections work."""
        for pair in self._pairs:
            pair.unread = True

    def heal(self) -> None:
        """Forward held bytes again. Connections that were left unread stay unread."""
        self._held = False
        self._healed.set()
        self._healed = anyio.Event()

    def reset(self) -> None:
        """Reset all connections now."""
        for pair in self._pairs:
            self._reset(pair)

    def reset_after(self, size: int, *, towards: Towards = "target") -> None:
        """Reset the connection that carries this many further bytes in a direction, directly after the last one."""
        self._fuses[towards] = size

    async def accept(self, source: ByteStream) -> None:
        """Forward the bytes of a new connection until both directions have ended."""
        async with source:
            try:
                target = await RealEnv().connect(*self._target)
            except OSError:
                while self._held:
                    await self._healed.wait()
                return
            self.connections += 1
            pair = _Pair(source, target)
            self._pairs.add(pair)
            try:
                async with target:
                    with pair.scope:
                        async with anyio.create_task_group() as nursery:
                            nursery.start_soon(self._forward, pair, source, "target")
                            nursery.start_soon(self._forward, pair, target, "source")
            finally:
                self._pairs.remove(pair)

    async def _forward(self, pair: _Pair, origin: ByteStream, towards: Towards) -> None:
        end = pair.ends[towards]
        try:
            while True:
                await self._wait_free(pair)
                data = await origin.receive()
                await self._wait_free(pair)
                fuse = self._fuses[towards]
                burns = 0 < fuse <= len(data)
                data = data[:fuse] if burns else data
                self._fuses[towards] = max(0, fuse - len(data))
                await end.send(data)
                if burns:
                    self._reset(pair)
        except anyio.EndOfStream:
            await self._wait_free(pair)
            with suppress(*_LOST):
                await end.send_eof()
        except _LOST:
            await self._wait_free(pair)
            self._reset(pair)

    async def _wait_free(self, pair: _Pair) -> None:
        while pair.unread or self._held:
            await self._healed.wait()

    def _reset(self, pair: _Pair) -> None:
        if not pair.scope.cancel_called:
            self.resets += 1
            for stream in pair.ends.values():
                with suppress(OSError):
                    stream.extra(SocketAttribute.raw_socket).setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER)
            pair.scope.cancel()


@asynccontextmanager
async def fault_proxy(host: str, port: int) -> AsyncGenerator[FaultProxy]:
    """Run a proxy in front of an address while the block is active."""
    env = RealEnv()
    async with await env.listen("127.0.0.1", 0) as listener, anyio.create_task_group() as nursery:
        proxy = FaultProxy(host, port, env.local_port(listener))
        nursery.start_soon(listener.serve, proxy.accept)
        yield proxy
        nursery.cancel_scope.cancel()
