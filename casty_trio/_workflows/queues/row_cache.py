"""The sorted rows of one queue, behind a cache; see `StateStore.items`.

The cache has some *ranges* of keys completely, so it can also tell that a key is missing. A short queue is one such range,
and needs no reads at all. The cache is ahead of the store, so a read never replaces a key that was written.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, TypeAlias

READ_AHEAD: Final = 32
"""The number of consecutive rows that one read of the store loads into the cache."""

LOOK_AROUND: Final = 3
"""The number of rows that `prefetch` loads from each key on: usually a queue key's counters and its first workflows."""

MAX_CACHED: Final = 20_000
"""The number of entries above which a cache is replaced by an empty one. So many take about 5 MB."""

END: Final = b"\xff"
"""No key starts with this byte."""

ReadItems: TypeAlias = Callable[[list[bytes], int], Awaitable[list[list[tuple[bytes, bytes]]]]]
"""`StateStore.items` for one actor."""


class RowCache:
    """A sorted map of a queue's rows, which reads from the store on demand, and collects the changes for the commit.

    Replace it only when all its changes are stored.
    """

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

    def is_cached(self, key: bytes) -> bool:
        """Whether `get` can return an item without reading the store."""
        return key in self._written or self._known_until(key) is not None

    async def prefetch(self, keys: Iterable[bytes]) -> None:
        """Load those of the keys that are not cached, with one call of the store."""
        if missing := sorted({key for key in keys if not self.is_cached(key)}):
            await self._load(missing, LOOK_AROUND)

    async def get(self, key: bytes) -> bytes | None:
        if not self.is_cached(key):
            await self._load([key], READ_AHEAD)
        return self._values.get(key)

    async def first(self, prefix: bytes, after: bytes = b"") -> tuple[bytes, bytes] | None:
        """Return key and value of the first row whose key starts with ``prefix`` and is greater than ``after``, or None."""
        position = max(prefix, after + b"\0")
        while position.startswith(prefix):
            if (until := self._known_until(position)) is None:
                await self._load([position], READ_AHEAD)
                continue
            index = bisect_left(self._keys, position)
            if index < len(self._keys) and (key := self._keys[index]) < until:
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
        """Return and forget the writes since the last call, as pairs of key and value for the commit. None deletes a row."""
        changes, self._changes = self._changes, {}
        return tuple(changes.items())

    def _remember(self, key: bytes, value: bytes) -> None:
        if key not in self._values:
            insort(self._keys, key)
        self._values[key] = value

    def _known_until(self, key: bytes) -> bytes | None:
        """The end of the completely cached range that contains a key; None if the key is in no such range."""
        index = bisect_right(self._bounds, key)
        return self._bounds[index] if index % 2 else None

    async def _load(self, starts: list[bytes], limit: int) -> None:
        for start, rows in zip(starts, await self._read(starts, limit), strict=True):
            for key, value in rows:
                if key not in self._written:
                    self._remember(key, value)
            self._add_range(start, rows[-1][0] + b"\0" if len(rows) == limit else END)

    def _add_range(self, start: bytes, end: bytes) -> None:
        first = bisect_left(self._bounds, start)
        last = bisect_right(self._bounds, end)
        self._bounds[first:last] = [start] * (first % 2 == 0) + [end] * (last % 2 == 0)  # merges the ranges that it touches
