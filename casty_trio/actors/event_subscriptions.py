"""Subscriptions to events and to the listings of services, for systems and clients.

Publishing is synchronous and never waits. An event is created only if its class has subscribers. An iterator that is too
slow gets a `Lagged` in place of the events that it missed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Container, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any, Protocol, TypeVar

import anyio
from anyio.lowlevel import checkpoint

from casty_trio.errors import CastyError, SystemClosedError
from casty_trio.model.events import Event, EventStream, EventTypes, Lagged, add_counts, check_event_types
from casty_trio.model.services import Listing, ServiceKey, check_key
from casty_trio.validation import check_count

E = TypeVar("E", bound=Event)
M = TypeVar("M")
T = TypeVar("T")

Listener = Callable[[Any], None]


class ThreadView(Protocol):
    """The members of the runtime of a system or client that check the thread of a caller. `thread` is 0 before its block."""

    thread: int

    def check_thread(self) -> None: ...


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

    _events = 0  # the waiting items that are no `Lagged`

    def put(self, event: Event) -> None:
        """Add an event, or count it as lost if the buffer is full."""
        if self._events < self._capacity:
            self._waiting.append(event)
            self._events += 1
            self._changed.set()
        else:
            self.lag(1)

    def lag(self, count: int | None) -> None:
        """Add a `Lagged`, or add the count to the last item if that is one."""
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


class EventSubscriptions(EventStream):
    """The subscriptions of actors and iterators to classes of events.

    Parameters:
        runtime: the runtime of the system or client.

    Attributes:
        published: the base classes of all events that are published here.
        is_publishing: whether a subscriber gets an event now.
        initial_events: returns the events that a new subscriber to these classes gets first. They describe the current
            state, for example the members of the cluster.
    """

    def __init__(self, runtime: ThreadView) -> None:
        self._owner = runtime
        self._listeners: dict[type[Event], dict[object, Listener]] = {}
        self._by_event_type: dict[object, tuple[Listener, ...]] = {}
        self._iterators: dict[BufferedEvents, None] = {}
        self._queue: deque[tuple[Event, tuple[Listener, ...]]] = deque()
        self.published: EventTypes = (Event,)
        self.is_publishing: bool = False
        self._closed = False
        self.initial_events: Callable[[EventTypes], Iterable[Event]] = lambda event_types: ()

    @asynccontextmanager
    async def events(
        self, event_type: type[E] | tuple[type[E], ...], *, capacity: int = 1024
    ) -> AsyncGenerator[AsyncIterator[E | Lagged]]:
        """Iterate over the events of a class and its subclasses, from now on.

        Parameters:
            event_type: the class of events, or a tuple or union of classes.
            capacity: the number of events that are buffered. Further ones are dropped, and a `Lagged` contains their number.
        """
        event_types = check_event_types(event_type, self.published)
        iterator = BufferedEvents(capacity)
        self._add(event_types, iterator, iterator.put)
        self._iterators[iterator] = None
        try:
            yield iterator
        finally:
            self._iterators.pop(iterator, None)
            self._drop(iterator)
            iterator.close()

    def add_listener(self, event_type: type[E], listener: Callable[[E], None]) -> None:
        """Call a function with each event of a class, until the end of the stream."""
        self._add((event_type,), listener, listener)

    def publish(self, event_type: Callable[..., Event], *fields: object) -> None:
        """Create an event and send it to the subscribers, if there are any."""
        listeners = self._by_event_type.get(event_type)
        if listeners is None:
            listeners = self._look_up(event_type)
        if listeners:
            self._queue.append((event_type(*fields), listeners))
            if not self.is_publishing:
                self._deliver()

    def close(self) -> None:
        """End all subscriptions. Iterators first return their buffered events."""
        self._closed = True
        for iterator in list(self._iterators):
            iterator.close()
        self._listeners.clear()
        self._by_event_type.clear()

    def _deliver(self) -> None:
        """Deliver the published events in order. Events that a subscriber publishes meanwhile are delivered afterwards."""
        self.is_publishing = True
        try:
            while self._queue:
                event, listeners = self._queue.popleft()
                for listener in listeners:
                    with suppress(CastyError):  # such as `MailboxFullError`: the event is already counted as lost
                        listener(event)
        finally:
            self.is_publishing = False

    def _check_open(self) -> None:
        """Refuse a subscriber after the end, or from another thread, which could not be woken."""
        if self._closed:
            raise SystemClosedError("the system or client has stopped: there will be no more events")
        if self._owner.thread:  # an iteration may begin before the block
            self._owner.check_thread()

    def _add(self, event_types: EventTypes, key: object, listener: Listener) -> None:
        """Send a subscriber the initial events and all further ones."""
        self._check_open()
        for each in event_types:
            self._listeners.setdefault(each, {})[key] = listener
        self._by_event_type.clear()
        for event in self.initial_events(event_types):
            with suppress(CastyError):  # as in `_deliver`
                listener(event)

    def _drop(self, key: object, event_types: EventTypes = ()) -> None:
        """End the subscriptions of a subscriber to these classes of events, or all its subscriptions."""
        for cls in event_types or self._listeners:
            if self._listeners.get(cls, {}).pop(key, None) is not None:
                self._by_event_type.clear()

    def _look_up(self, event_type: Any) -> tuple[Listener, ...]:
        found: dict[object, Listener] = {}
        for cls, listeners in self._listeners.items():
            if issubclass(event_type, cls):
                found.update(listeners)
        self._by_event_type[event_type] = matching = tuple(found.values())
        return matching


class ListingIterators(ABC):
    """The iterators over the listings of services."""

    def __init__(self) -> None:
        self._iterators: dict[BufferedListings[Any], ServiceKey[Any]] = {}
        self._closed = False

    @abstractmethod
    def find(self, key: ServiceKey[M]) -> Listing[M]:
        """The current listing of a service."""

    @asynccontextmanager
    async def iterate(self, key: ServiceKey[M], capacity: int) -> AsyncGenerator[AsyncIterator[Listing[M]]]:
        """Iterate over the current listing and its changes while the block runs; ``capacity`` listings are buffered."""
        check_key(key)
        listings = BufferedListings[M](capacity)
        if self._closed:
            raise SystemClosedError("the system or client has stopped: there will be no more listings")
        self._iterators[listings] = key
        listings.put(self.find(key))
        try:
            yield listings
        finally:
            self._iterators.pop(listings, None)
            listings.close()

    def close(self) -> None:
        """End all subscriptions. Iterators first return their buffered listings."""
        self._closed = True
        for listings in self._iterators:
            listings.close()

    def _put(self, names: Container[str]) -> None:
        """Pass the new listings of these services to their iterators."""
        for listings, key in self._iterators.items():
            if key.name in names:
                listings.put(self.find(key))
