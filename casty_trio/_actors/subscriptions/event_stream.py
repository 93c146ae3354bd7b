"""The event stream of one system. It has no task: the publisher's task delivers each event to the subscribers."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any

from casty_trio._actors.refs import subscriber_of
from casty_trio._actors.subscriptions.actor_entries import ActorEntries
from casty_trio._actors.subscriptions.buffered_iterators import BufferedEvents
from casty_trio._base.held_calls import leaving_methods_immediately
from casty_trio._base.interfaces.events import Event, EventStream, EventTypes, Lagged, check_event_types
from casty_trio._base.refs.ref import ActorRef
from casty_trio._base.validation import check_given
from casty_trio.errors import CastyError, SystemClosedError

if TYPE_CHECKING:
    from casty_trio._actors.base_runtime import BaseRuntime


Listener = Callable[[Any], None]


class SystemEventStream(EventStream):
    """The subscriptions of actors and iterators to classes of events.

    Publishing never waits. An event is created only if its class has subscribers.

    Attributes:
        published: the base classes of all events that are published here.
        is_publishing: whether a subscriber gets an event now.
        initial_events: returns the events that a new subscriber to these classes gets first. They describe the current
            state, for example the members of the cluster.
    """

    def __init__(self, runtime: BaseRuntime) -> None:
        self._runtime = runtime
        self._subscribers = ActorEntries[type[Event], ActorRef[Any], None](runtime, self._on_removed)
        self._listeners: dict[type[Event], dict[object, Listener]] = {}
        self._by_event_type: dict[object, tuple[Listener, ...]] = {}
        self._iterators: dict[BufferedEvents, None] = {}
        self._queue: deque[tuple[Event, tuple[Listener, ...]]] = deque()
        self.published: EventTypes = (Event,)
        self.is_publishing: bool = False
        self._closed = False
        self.initial_events: Callable[[EventTypes], Iterable[Event]] = lambda event_types: ()

    def subscribe(self, ref: ActorRef[Any], event_type: type[Event] | EventTypes) -> None:
        check_given("ref", ref, ActorRef)
        event_types = check_event_types(event_type, self.published)
        self._check_open()  # an actor that has ended would otherwise be ignored
        subscriber = subscriber_of(ref)
        if all(self._subscribers.add(each, subscriber, None, subscriber) for each in event_types):
            self._add(event_types, subscriber, subscriber.tell)

    def unsubscribe(self, ref: ActorRef[Any], event_type: type[Event] | EventTypes | None = None) -> None:
        subscriber = subscriber_of(ref)
        for each in list(self._subscribers.keys()) if event_type is None else check_event_types(event_type):
            self._subscribers.remove(each, subscriber, subscriber)

    def _on_removed(self, event_type: type[Event], subscriber: ActorRef[Any]) -> None:
        self._drop(subscriber, (event_type,))

    @asynccontextmanager
    async def events[E: Event](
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

    def add_listener[E: Event](self, event_type: type[E], listener: Callable[[E], None]) -> None:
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
                    # After an error such as `MailboxFullError`, the event is already counted as lost.
                    with suppress(CastyError), leaving_methods_immediately():
                        listener(event)
        finally:
            self.is_publishing = False

    def _check_open(self) -> None:
        """Refuse a subscriber after the end, or from another thread, which could not be woken."""
        if self._closed:
            raise SystemClosedError("the system or client has stopped: there will be no more events")
        if self._runtime.thread:  # an iteration may start before the block
            self._runtime.check_thread()

    def _add(self, event_types: EventTypes, key: object, listener: Listener) -> None:
        """Register a listener for classes of events, and first send it the events that describe the current state.

        ``key`` identifies the subscriber for `_drop`.
        """
        self._check_open()
        for each in event_types:
            self._listeners.setdefault(each, {})[key] = listener
        self._by_event_type.clear()
        for event in self.initial_events(event_types):
            with suppress(CastyError):  # as in `_deliver`
                listener(event)

    def _drop(self, key: object, event_types: EventTypes = ()) -> None:
        """End the subscriptions of the subscriber ``key`` to these classes of events; without classes, to all."""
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
