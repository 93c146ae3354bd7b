"""The base classes and exceptions of channels that work on both event loops.

Each exception is one of Trio and one of anyio, so a program catches it by the name that it is used to. The base classes are
those of Trio, which do not depend on its event loop.
"""

import anyio
import trio
from trio.abc import ReceiveChannel, SendChannel

__all__ = ["BrokenResourceError", "ClosedResourceError", "EndOfChannel", "ReceiveChannel", "SendChannel", "WouldBlock"]


class WouldBlock(trio.WouldBlock, anyio.WouldBlock):
    """A ``_nowait`` operation cannot complete without waiting."""


class EndOfChannel(trio.EndOfChannel, anyio.EndOfStream):
    """No more messages will come."""


class ClosedResourceError(trio.ClosedResourceError, anyio.ClosedResourceError):
    """This side of the channel is closed."""


class BrokenResourceError(trio.BrokenResourceError, anyio.BrokenResourceError):
    """The other side of the channel is closed."""
