"""Async iterators over events and over the listings of services. Adding an item is synchronous, and never waits."""

from collections import deque
from collections.abc import AsyncIterator
from typing import Any, TypeVar

import anyio
from anyio.lowlevel import checkpoint

from casty_trio._base.interfaces.events import Event, Lagged, add_counts
from casty_trio._base.interfaces.services import Listing
from casty_trio._base.validation import check_count

M = TypeVar("M")
T = TypeVar("T")


class BufferIterator(AsyncIterator[T]):
    """Iterates over buffered items, and waits while there are none. If several tasks iterate, each item goes to one.

    Parameters:
        capacity: maximum number of waiting items, 1 or more.
    """

    def __init__(self, capacity: int) -> None:
        check_count("capacity", capacity, 1)
        self._capacity = capacity
        self._waiting: deque[T] = deque()
        self._changed = anyio.Event()
        self._closed = False

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {len(self._waiting)} wait>"

    def close(self) -> None:
        """End the iteration after the items in the buffer."""
        self._closed = True
        self._changed.set()

    async def __anext__(self) -> T:
        await checkpoint()
        while not self._waiting:
            if self._closed:
                raise StopAsyncIteration
            if self._changed.is_set():
                self._changed = anyio.Event()
            await self._changed.wait()
        return self._take()

    def _take(self) -> T:
        return self._waiting.popleft()


class BufferedEvents(BufferIterator[Any]):
    """Iterates over events. If the buffer is full, new events are replaced by one `Lagged` with their number."""

    _events = 0  # the waiting items that are not `Lagged`

    def put(self, event: Event) -> None:
        """Add an event, or count it as lost if the buffer is full."""
        if self._events < self._capacity:
            self._waiting.append(event)
            self._events += 1
            self._changed.set()
        else:
            self.lag(1)

    def lag(self, count: int | None) -> None:
        """Record ``count`` lost events as a `Lagged` item. Two such items in a row are merged.

        ``count`` is None if the number is unknown.
        """
        if self._waiting and type(self._waiting[-1]) is Lagged:
            count = add_counts(self._waiting.pop().count, count)
        self._waiting.append(Lagged(count))
        self._changed.set()

    def _take(self) -> Any:
        item = super()._take()
        if type(item) is not Lagged:
            self._events -= 1
        return item


class BufferedListings(BufferIterator[Listing[M]]):
    """Iterates over listings, without repetitions. If the buffer is full, a new listing replaces the last one."""

    _taken: Listing[M] | None = None

    def put(self, listing: Listing[M]) -> None:
        if len(self._waiting) == self._capacity:
            self._waiting.pop()
        before = self._waiting[-1] if self._waiting else self._taken
        if listing != before:  # after `pop`, the new listing may equal the one before
            self._waiting.append(listing)
        self._changed.set()

    def _take(self) -> Listing[M]:
        self._taken = listing = super()._take()
        return listing
