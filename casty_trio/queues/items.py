"""The sorted rows of one queue, behind a cache; see `StateStore.items`.

The cache knows some *ranges* of keys completely, so it can also tell that a key is missing. A short queue is one such range,
and needs no reads at all. The cache is ahead of the store, so a read never replaces a key that was written.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

READ_AHEAD: Final = 32
"""The rows of one read."""

MAX_CACHED: Final = 20_000
"""The rows and written keys after which a cache is replaced. They take about 5 MB."""

END: Final = b"\xff"
"""No key starts with this byte."""

ReadItems: TypeAlias = Callable[[bytes, int], Awaitable[list[tuple[bytes, bytes]]]]
"""`StateStore.items` for one actor."""


class Items:
    """A sorted map. Replace it only when all its changes are stored."""

    def __init__(self, read: ReadItems) -> None:
        self._read = read
        self._values: dict[bytes, bytes] = {}
        self._keys: list[bytes] = []  # those of `_values`, sorted
        self._written: set[bytes] = set()
        self._bounds: list[bytes] = []  # the start and the end of each known range, sorted
        self._changes: dict[bytes, bytes | None] = {}

    @property
    def is_full(self) -> bool:
        return len(self._values) + len(self._written) + len(self._bounds) > MAX_CACHED

    async def get(self, key: bytes) -> bytes | None:
        if key not in self._values and key not in self._written and self._known_until(key) is None:
            await self._load(key)
        return self._values.get(key)

    async def first(self, prefix: bytes, after: bytes = b"") -> tuple[bytes, bytes] | None:
        """Return the item with the lowest key that has a prefix and is greater than ``after``."""
        position = max(prefix, after + b"\0")
        while position.startswith(prefix):
            if (until := self._known_until(position)) is None:
                await self._load(position)
                continue
            place = bisect_left(self._keys, position)
            if place < len(self._keys) and (key := self._keys[place]) < until:
                return (key, self._values[key]) if key.startswith(prefix) else None
            position = until
        return None

    def put(self, key: bytes, value: bytes) -> None:
        self._remember(key, value)
        self._written.add(key)
        self._changes[key] = value

    def delete(self, key: bytes) -> None:
        if self._values.pop(key, None) is not None:
            del self._keys[bisect_left(self._keys, key)]
        self._written.add(key)
        self._changes[key] = None

    def take_changes(self) -> tuple[tuple[bytes, bytes | None], ...]:
        """Return the changes since the last call, for `StateCommit.items`."""
        changes, self._changes = self._changes, {}
        return tuple(changes.items())

    def _remember(self, key: bytes, value: bytes) -> None:
        if key not in self._values:
            insort(self._keys, key)
        self._values[key] = value

    def _known_until(self, key: bytes) -> bytes | None:
        """The end of the known range that contains a key."""
        place = bisect_right(self._bounds, key)
        return self._bounds[place] if place % 2 else None

    async def _load(self, start: bytes) -> None:
        rows = await self._read(start, READ_AHEAD)
        for key, value in rows:
            if key not in self._written:
                self._remember(key, value)
        end = rows[-1][0] + b"\0" if len(rows) == READ_AHEAD else END
        first, last = bisect_left(self._bounds, start), bisect_right(self._bounds, end)
        self._bounds[first:last] = [start] * (first % 2 == 0) + [end] * (last % 2 == 0)  # merges the ranges that it touches
