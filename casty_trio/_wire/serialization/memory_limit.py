"""Limits the memory that one message takes after decoding.

Arrays and maps are the danger: one byte becomes a list, a set or an object. Other values grow far less. Each step of the
check is slower than the one before it, and runs only if that one is inconclusive:

1. A short body cannot reach the limit. For most messages, this comparison is the whole cost.
2. The arrays and maps in the body are counted. With too many, the message is refused before it is decoded.
3. The decoded message is measured, because the body does not show whether an array becomes a tuple or a set.

So a message that is refused takes at most a few times the limit, and only for a moment.
"""

from typing import Final

from casty_trio._wire.serialization.size_estimate import estimate_size
from casty_trio.errors import DecodeError

MIN_CONTAINER: Final = 64
"""Minimum bytes of memory for a decoded array or map: an empty list, and the pointer to it."""

MAX_CONTAINER: Final = 1024
"""Estimated maximum bytes of memory for a decoded array or map without its items, as for a model with some defaults."""

MAX_GROWTH: Final = 64
"""Estimated maximum bytes of memory for each encoded byte of strings, numbers and other simple values.

A `Decimal` that is encoded in two bytes comes close.
"""

FIRST_ITEMS: Final = 32
"""Number of MessagePack items at the start of a message that are always parsed to count its arrays and maps.

The count for the rest of the message is first estimated from its bytes.
"""

_CONTAINERS: Final = frozenset({*range(0x80, 0xA0), *range(0xDC, 0xE0)})
_OTHER_BYTES: Final = bytes(set(range(256)) - _CONTAINERS)

_FIXED_SIZES: Final = {
    **{0xA0 + length: 1 + length for length in range(32)},
    **dict(zip(range(0xCA, 0xD9), (5, 9, 2, 3, 5, 9, 2, 3, 5, 9, 3, 4, 6, 10, 18), strict=True)),
    0xDC: 3,
    0xDD: 5,
    0xDE: 3,
    0xDF: 5,
}
"""The size of an item by its first byte, unless it is 1. A container counts as its header only, because its items follow."""

_VARIABLE_SIZES: Final = {
    0xC4: (1, 2),
    0xC5: (2, 3),
    0xC6: (4, 5),
    0xD9: (1, 2),
    0xDA: (2, 3),
    0xDB: (4, 5),
    0xC7: (1, 3),
    0xC8: (2, 4),
    0xC9: (4, 6),
}
"""The width of the length and the size of the header, for blobs, strings and extensions."""


class MemoryLimit:
    """The memory that one decoded message may take.

    Parameters:
        max_bytes: the limit.
        setting: the name of the setting that raises it, for errors.

    Attributes:
        max_bytes: the limit.
        unchecked: the length up to which a body needs no check.
        unchecked_scalar: the same for a body that is a single string, blob or number.
    """

    __slots__ = ("_setting", "max_bytes", "unchecked", "unchecked_scalar")

    def __init__(self, max_bytes: float, setting: str) -> None:
        self.max_bytes: float = max_bytes
        self.unchecked: float = max_bytes / (MAX_CONTAINER + MAX_GROWTH)
        self.unchecked_scalar: float = (max_bytes - MAX_CONTAINER) / 4  # one emoji makes each character take four bytes
        self._setting = setting

    def for_mailbox(self, max_bytes: float | None) -> MemoryLimit:
        """Return the lower one of this limit and ``max_bytes``, the limit of a mailbox. For None, return this limit."""
        return self if max_bytes is None or max_bytes >= self.max_bytes else MemoryLimit(max_bytes, "Mailbox.max_bytes")

    def check_body(self, name: str, body: bytes | memoryview, error: type[Exception] = DecodeError) -> bool:
        """Estimate the memory of a message before it is decoded, and raise ``error`` if it has too many arrays and maps.

        Returns True if the estimate is inconclusive: then call `check_value` after decoding. ``name`` is the type of the
        message, for the error.
        """
        if len(body) <= self.unchecked:
            return False
        body = memoryview(body)  # the body of a frame cannot be sliced itself
        allowed = self.max_bytes / MIN_CONTAINER
        containers, position = _count_containers(body, FIRST_ITEMS, allowed)
        # This also counts bytes inside strings and numbers, but it is much faster than parsing.
        containers += len(bytes(body[position:]).translate(None, _OTHER_BYTES))
        if containers > allowed and _count_containers(body, len(body), allowed)[0] > allowed:
            raise error(self._reason(name))
        return containers * MAX_CONTAINER + len(body) * MAX_GROWTH > self.max_bytes

    def check_value(self, name: str, value: object, error: type[Exception] = DecodeError) -> None:
        """Raise ``error`` if a decoded message takes too much memory. ``name`` is its type, for the error message."""
        if estimate_size(value, self.max_bytes + 1) > self.max_bytes:
            raise error(self._reason(name))

    def _reason(self, name: str) -> str:
        size = f"more than {self.max_bytes:.0f} bytes of memory"
        return f"{name}: it takes {size} when it is decoded: send it in parts, or raise {self._setting}"


def _count_containers(body: memoryview, items: int, allowed: float) -> tuple[int, int]:
    """Count the arrays and maps among the first ``items`` of a body, but stop when there are more than ``allowed``.

    Returns the count, and the offset in bytes at which counting has stopped.
    """
    containers = 0
    position = 0
    end = len(body)
    for _ in range(items):
        if position >= end or containers > allowed:
            break
        first = body[position]
        containers += first in _CONTAINERS
        if first in _VARIABLE_SIZES:
            width, header = _VARIABLE_SIZES[first]
            position += header + int.from_bytes(body[position + 1 : position + 1 + width])
        else:
            position += _FIXED_SIZES.get(first, 1)
    return containers, position
