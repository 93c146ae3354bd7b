"""Finds the sockets that other code of this process has opened, such as the listener of a web server. Windows has none."""

import os
import socket  # noqa: TID251 - these sockets belong to a web server, which is never simulated
import stat
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple


class OpenSocket(NamedTuple):
    """A socket that was open when it was found.

    Attributes:
        inode: distinguishes it from a later socket with the same descriptor.
        host: its local IP address, or the path of a Unix socket.
    """

    descriptor: int
    inode: int
    host: str
    is_listening: bool

    def is_open(self) -> bool:
        return _socket_inode(self.descriptor) == self.inode


def sockets_at(port: int | None) -> Iterator[OpenSocket]:
    """The sockets with a local port; for None, the Unix sockets with a path. Older ones usually come first."""
    try:
        descriptors = sorted(map(int, os.listdir("/dev/fd")))
    except OSError:
        return
    for descriptor in descriptors:
        if (inode := _socket_inode(descriptor)) is None:
            continue
        with suppress(OSError):  # another thread has closed it
            local, is_listening = _describe(descriptor)
            host, found_port = local[:2] if isinstance(local, tuple) else (local, None)
            if host and found_port == port:
                yield OpenSocket(descriptor, inode, str(host), is_listening)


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
