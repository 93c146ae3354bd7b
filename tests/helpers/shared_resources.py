"""Ports and servers that stay with a process of the tests until it ends. This module needs only the standard library."""

import atexit
import socket
import sys
from contextlib import AbstractContextManager, ExitStack, suppress
from typing import TypeVar

T = TypeVar("T")

# The module has to refer to the stack, and not only `atexit`. A forked child of `multiprocessing` drops the handlers of
# `atexit`. That would free the child's copy of each generator, whose clean-up would then stop the server of the parent.
_stack = ExitStack()
atexit.register(_stack.close)


def keep_open(resource: AbstractContextManager[T]) -> T:
    """Enter a context manager, and exit it when this process ends."""
    return _stack.enter_context(resource)


def reserve_port(port: int = 0) -> int:
    """Return a free port, by default any. On Linux, no other test gets it, even while its server does not run.

    The server has to set ``SO_REUSEADDR``, as nearly all servers do.
    """
    holder = keep_open(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", port))
    port = holder.getsockname()[1]
    if sys.platform != "linux":  # only Linux lets a server share the address of a socket that does not listen
        holder.close()
    return port


def reserve_neighbours() -> int:
    """Reserve two consecutive ports, and return the first."""
    while True:
        with suppress(OSError, OverflowError):
            return reserve_port(reserve_port() + 1) - 1


def reserve_ports(count: int) -> list[int]:
    return [reserve_port() for _ in range(count)]
