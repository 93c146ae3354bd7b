"""The listening socket through which a request has come. It tells when a server stops, and which workers belong to it.

A server waits for its open responses before it ends the lifespan, and ASGI does not tell them about the stop. Signals do not
help: the workers of hypercorn get none, and neither does a worker that has reached its limit of requests. But each server
closes its listening socket first.
"""

from typing import Final

import anyio
from anyio.lowlevel import RunVar
from starlette.types import Scope

from casty_trio._base.open_sockets import OpenSocket, sockets_at

POLL_INTERVAL: Final = 0.5
"""Seconds between two checks of a listening socket."""


class Listener:
    """The listening socket of a server.

    Attributes:
        port: None for a Unix socket.
        socket: None if this process has none at the port.
    """

    def __init__(self, port: int | None) -> None:
        self.port: int | None = port
        self.socket: OpenSocket | None = None
        self._is_in_process = False  # a test client calls the app without any socket
        self._lock = anyio.Lock()
        for found in sockets_at(port):
            self._is_in_process = True
            if found.is_listening:
                self.socket = found
                break

    def is_closed(self) -> bool:
        # A connection without a listener: the server has stopped between the request and its response.
        return self._is_in_process if self.socket is None else not self.socket.is_open()

    async def wait_closed(self) -> None:
        """Wait until the server accepts no more connections. On Windows, this waits forever."""
        if not self._is_in_process:
            await anyio.sleep_forever()
        await anyio.sleep(POLL_INTERVAL)  # even on a server that stops, a response starts and has its first messages
        async with self._lock:  # one of many responses polls, and the others wait for their turn
            while not self.is_closed():  # noqa: ASYNC110 - no event reports that a descriptor is closed
                await anyio.sleep(POLL_INTERVAL)


_listeners: Final = RunVar[dict[int | None, Listener]]("casty_trio.listeners")


def listener_of(scope: Scope) -> Listener:
    """Return the server's listening socket through which a request has come. The result is cached for each port."""
    # granian passes the port as a string. For a Unix socket, each server passes something else.
    last = str((scope.get("server") or [None])[-1])
    port = (int(last) or None) if last.isdecimal() else None
    listeners = _listeners.get(None) or {}
    _listeners.set(listeners)
    if port not in listeners or listeners[port].is_closed():  # another server may have started at the same port
        listeners[port] = Listener(port)
    return listeners[port]
