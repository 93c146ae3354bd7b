"""Notices that the web server of a request stops.

A server waits for its open responses before it ends the lifespan, and ASGI does not tell them about the stop. Signals do not
help: the workers of hypercorn get none, and neither does a worker that has reached its limit of requests. But each server
closes its listening socket first. So this module finds that socket among the descriptors of the process, and watches it.
"""

from __future__ import annotations

import os
import socket  # noqa: TID251 - the sockets belong to the web server, which is never simulated
import stat
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

import anyio
from anyio.lowlevel import RunVar
from starlette.types import Scope

POLL_INTERVAL: Final = 0.5
"""Seconds between two checks of a listening socket."""


class _Socket(NamedTuple):
    descriptor: int
    inode: int  # tells it from a later socket with the same descriptor
    is_listening: bool

    def is_open(self) -> bool:
        return _socket_inode(self.descriptor) == self.inode


class _Listener:
    """The listening socket of a server. ``port`` is None for a Unix socket."""

    def __init__(self, port: int | None) -> None:
        self._socket: _Socket | None = None
        self._is_in_process = False  # a test client calls the app without any socket
        self._turn = anyio.Lock()
        for found in _sockets_at(port):
            self._is_in_process = True
            if found.is_listening:
                self._socket = found
                break

    def is_closed(self) -> bool:
        # A connection without a listener: the server has stopped between the request and its response.
        return self._is_in_process if self._socket is None else not self._socket.is_open()

    async def wait_closed(self) -> None:
        if not self._is_in_process:
            await anyio.sleep_forever()
        async with self._turn:  # one of many responses polls, and the others wait for their turn
            while not self.is_closed():  # noqa: ASYNC110 - no event reports that a descriptor is closed
                await anyio.sleep(POLL_INTERVAL)


_listeners: Final = RunVar[dict[int | None, _Listener]]("casty_trio.listeners")


async def wait_for_server_stop(scope: Scope) -> None:
    """Wait until the server of a request accepts no more connections. On Windows, this waits for ever."""
    port = _port_of(scope)
    listeners = _listeners.get(None) or {}
    _listeners.set(listeners)
    if port not in listeners or listeners[port].is_closed():  # another server may have started at the same port
        listeners[port] = _Listener(port)
    listener = listeners[port]
    await anyio.sleep(POLL_INTERVAL)  # even on a server that stops, the response starts and has its first messages
    await listener.wait_closed()


def _port_of(scope: Scope) -> int | None:
    """The port of the server; None for a Unix socket, for which each server passes something else."""
    port = str((scope.get("server") or [None])[-1])  # granian passes a string
    return (int(port) or None) if port.isdecimal() else None


def _sockets_at(port: int | None) -> Iterator[_Socket]:
    """The sockets of this process with a local port, or with a path if it is None. Older ones usually come first."""
    try:
        descriptors = sorted(map(int, os.listdir("/dev/fd")))
    except OSError:
        return
    for descriptor in descriptors:
        if (inode := _socket_inode(descriptor)) is None:
            continue
        with suppress(OSError):  # another thread has closed it
            local, is_listening = _describe(descriptor)
            if local[1:2] == (port,) if isinstance(local, tuple) else (port is None and bool(local)):
                yield _Socket(descriptor, inode, is_listening)


def _describe(descriptor: int) -> tuple[tuple[object, ...] | str | bytes, bool]:
    """The local address of a socket, and whether it listens."""
    # AF_UNIX has room for the address of each family. The flag keeps Python from changing the mode of the socket.
    borrowed = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0), 0, descriptor)
    try:
        return borrowed.getsockname(), _is_listening(borrowed)
    finally:
        borrowed.detach()


def _is_listening(borrowed: socket.socket) -> bool:
    with suppress(OSError):
        return bool(borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    with suppress(OSError):  # macOS refuses that option
        borrowed.getpeername()
        return False
    return True


def _socket_inode(descriptor: int) -> int | None:
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    return status.st_ino if stat.S_ISSOCK(status.st_mode) else None
