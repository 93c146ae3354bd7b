"""Adds up the memory of the messages that wait in one place."""

import math

from casty_trio._actors.refs import AskedMessage
from casty_trio._wire.serialization.size_estimate import MAX_MEASURED, estimate_size


class MessageLoad:
    """Tracks the number and the estimated memory of the messages in a mailbox or buffer, to tell when it is full.

    A message that waits alone is measured only when a second one arrives, so an actor that keeps up pays nothing for it.
    An object that waits several times is measured once.

    Attributes:
        capacity: the number of messages with which the place is full.
        max_bytes: the memory with which the place is full.
        count: the number of messages.
        bytes: their estimated memory.
    """

    __slots__ = ("_first", "_sizes", "bytes", "capacity", "count", "max_bytes")

    def __init__(self, capacity: float, max_bytes: float) -> None:
        self.capacity: float = capacity
        self.max_bytes: float = max_bytes
        self.count: int = 0
        self.bytes: int = 0
        self._sizes: dict[int, int] = {}  # by the `id` of the message
        self._first: object = None  # the item that waits alone

    @property
    def is_full(self) -> bool:
        return self.count >= self.capacity or self.bytes >= self.max_bytes

    def add(self, item: object) -> None:
        """Add a message to the count and the memory. This does not check the limits."""
        self.count += 1
        if self.count == 1:
            self._first = item
        elif self.max_bytes < math.inf:
            if self._first is not None:
                self._measure(self._first)
            self._first = None
            self._measure(item)

    def _measure(self, item: object) -> None:
        message = item.message if type(item) is AskedMessage else item
        if id(message) not in self._sizes:
            self._sizes[id(message)] = size = estimate_size(message, max(self.max_bytes, MAX_MEASURED))
            self.bytes += size

    def remove(self, item: object) -> None:
        """Subtract a message, or an ask with its message, from the count and the memory."""
        self.count -= 1
        self._first = None
        if self._sizes:
            self.bytes -= self._sizes.pop(id(item.message if type(item) is AskedMessage else item), 0)
            if not self.count:
                self._sizes.clear()  # frees the table
                self.bytes = 0
