"""Subscriptions of actors to events and to services, and the services of one system. Each ends when its actor ends.

The event stream and the receptionist have no tasks. They handle each call immediately, in the task of the caller, so an actor is
found as soon as it is registered. Only the reports to subscribers of services are sent later, by the task for deadlines,
because they combine several changes. A cluster node adds the services of other nodes by its own `RemoteListings`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

import msgspec

from casty_trio.actors.buffered_iterators import BufferedEvents, BufferedListings
from casty_trio.actors.local_refs import LocalRef
from casty_trio.actors.refs import AskableRef, ReplySlot, WatchableRef, owner_of, registered_actor, subscriber_of
from casty_trio.errors import ActorStoppedError, CastyError, SystemClosedError, UsageError
from casty_trio.held_calls import leaving_methods_immediately
from casty_trio.model.address import ActorAddress
from casty_trio.model.context import Behavior
from casty_trio.model.deadlines import ScheduledCall
from casty_trio.model.events import Event, EventStream, EventTypes, Lagged, check_event_types
from casty_trio.model.ref import ActorRef
from casty_trio.model.services import (
    Deregister,
    Find,
    Listing,
    ReceptionistMessage,
    Register,
    ServiceKey,
    Subscribe,
    Unsubscribe,
    check_key,
    listing_of,
)
from casty_trio.validation import check_given

if TYPE_CHECKING:
    from casty_trio.actors.base_runtime import BaseRuntime

E = TypeVar("E", bound=Event)
K = TypeVar("K")
M = TypeVar("M")
T = TypeVar("T")
V = TypeVar("V")

Listener = Callable[[Any], None]


class ActorEntries(Generic[K, T, V]):
    """Entries of actors under keys, such as services, topics or classes of events. They are removed when their actor ends.

    Parameters:
        runtime: the actors of this system.
        on_removed: called with the key and the entry after each removal.
    """

    def __init__(self, runtime: BaseRuntime, on_removed: Callable[[K, T], None]) -> None:
        self._runtime = runtime
        self._on_removed = on_removed
        self._by_key: dict[K, dict[T, V]] = {}
        self._by_actor: dict[ActorRef[Any], dict[tuple[K, T], None]] = {}

    def __contains__(self, actor: ActorRef[Any]) -> bool:
        """Whether an actor has entries."""
        return actor in self._by_actor

    def items(self) -> Iterator[tuple[K, T]]:
        for key, entries in self._by_key.items():
            for entry in entries:
                yield key, entry

    def keys(self) -> Iterable[K]:
        return self._by_key

    def under(self, key: K) -> Mapping[T, V]:
        """The entries under a key, each with its value."""
        return self._by_key.get(key, {})

    def add(self, key: K, entry: T, value: V, ref: ActorRef[Any]) -> bool:
        """Add an entry of the actor behind a ref, or replace its value. Returns False if the actor has already ended."""
        actor = owner_of(ref)
        self._by_key.setdefault(key, {})[entry] = value
        is_new = actor not in self._by_actor
        self._by_actor.setdefault(actor, {})[key, entry] = None
        if is_new and isinstance(actor, WatchableRef) and actor.belongs_to(self._runtime):
            actor.add_watcher(self)  # which calls `on_actor_ended` immediately if it has ended
        return actor in self._by_actor

    def remove(self, key: K, entry: T, ref: ActorRef[Any]) -> None:
        """Remove an entry of the actor behind a ref, if there is one."""
        actor = owner_of(ref)
        entries = self._by_actor.get(actor, {})
        if (key, entry) not in entries:
            return
        del entries[key, entry]
        if not entries:
            del self._by_actor[actor]
            if isinstance(actor, WatchableRef):
                actor.remove_watcher(self)
        self._drop(key, entry)
        self._on_removed(key, entry)

    def on_actor_ended(self, ref: ActorRef[Any], failure: Exception | None = None) -> None:
        entries = self._by_actor.pop(ref, {})
        for key, entry in entries:
            self._drop(key, entry)
        for key, entry in entries:
            self._on_removed(key, entry)

    def _drop(self, key: K, entry: T) -> None:
        entries = self._by_key[key]
        del entries[entry]
        if not entries:
            del self._by_key[key]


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
        """Register a listener for classes of events, and first send it the events that describe the current state."""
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


# --- Services ----------------------------------------------------------------------------------------------------------


REPORT_INTERVAL: Final = 0.05
"""The minimum time between two reports of changed services, in seconds. A report may be expensive."""

MAX_REPORT_INTERVAL: Final = 3.0
"""The interval grows up to this value, so that reports take only a tenth of the time."""


def next_report(started: float, ended: float) -> float:
    """The earliest time for the next report of changed services, given the start and the end of the last report."""
    return ended + min(max(REPORT_INTERVAL, 9 * (ended - started)), MAX_REPORT_INTERVAL)


class RemoteListings:
    """The services of other nodes. This base class is used by systems without a cluster, and contains none."""

    def check(self, ref: LocalRef[Any], behavior: Behavior[Any], keys: Iterable[ServiceKey[Any]]) -> None:
        """Check that an actor with this behaviour can be registered under these keys, before it starts."""

    def register(self, name: str, ref: LocalRef[Any]) -> None:
        """Publish a service of this node to the other nodes.

        Raises:
            UsageError: the registry is full.
        """

    def deregister(self, name: str, ref: LocalRef[Any]) -> None:
        """Remove a service of this node from the other nodes."""

    def refs(self, name: str) -> Iterable[ActorRef[Any]]:
        """The actors of other nodes that offer a service."""
        return ()

    def report(self, names: Collection[str]) -> None:
        """Report changed services to the clients of this node."""


class LocalReceptionist:
    """The services of one system.

    Attributes:
        ref: the ref to which programs send the messages of the receptionist.
        remote: the services of other nodes.
        changed_names: the services whose changes were not reported to subscribers yet.
    """

    def __init__(self, runtime: BaseRuntime) -> None:
        self._runtime = runtime
        self._iterators: dict[BufferedListings[Any], ServiceKey[Any]] = {}
        self._closed = False
        self.ref: ReceptionistRef = ReceptionistRef(self, runtime)
        self.remote: RemoteListings = RemoteListings()
        self._offered = ActorEntries[str, LocalRef[Any], None](runtime, self._on_removed)
        self._exposed: dict[tuple[str, int], LocalRef[Any]] = {}  # the actors that offer services
        self._subscriptions = ActorEntries[str, ActorRef[Any], Subscription](runtime, lambda name, subscriber: None)
        self._listings: dict[str, Listing[Any]] = {}
        self.changed_names: dict[str, None] = {}
        self._next_report = -math.inf

    # --- Requests of programs -----------------------------------------------------------------------------------------

    def handle(self, message: ReceptionistMessage) -> None:
        """Handle a message to the receptionist.

        Raises:
            UsageError: it is no message for a receptionist, or the actor belongs to another system.
            SettingsError: a key or a ref has the wrong type.
        """
        match message:
            case Register(key, ref):
                check_key(key)
                self.register(key.name, self._own(ref))
            case Deregister(key, ref):
                check_key(key)
                self.deregister(key.name, self._own(ref))
            case Find(key, reply_to):
                check_given("reply_to", reply_to, ActorRef)
                reply_to.tell(self.find(key))
            case Subscribe(key, reply_to):
                self.subscribe(key, reply_to)
            case Unsubscribe(key, reply_to):
                check_key(key)
                check_given("reply_to", reply_to, ActorRef)
                self.unsubscribe(key.name, reply_to)
            case _:
                raise UsageError(
                    f"a receptionist takes Register, Deregister, Find, Subscribe and Unsubscribe, not {message!r:.200}"
                )

    def find(self, key: ServiceKey[M]) -> Listing[M]:
        """The current listing of a service."""
        check_key(key)
        listing = self._listings.get(key.name)
        if listing is None:
            listing = listing_of(key, [*self._offered.under(key.name), *self.remote.refs(key.name)])
            if listing.instances:  # programs may search any number of names that no actor offers
                self._listings[key.name] = listing
        return listing

    def subscribe(self, key: ServiceKey[Any], reply_to: ActorRef[Any]) -> None:
        """Send an actor the current listing, and a new one after each change."""
        check_key(key)
        check_given("reply_to", reply_to, ActorRef)
        reply_to = subscriber_of(reply_to)
        subscription = Subscription(key, reply_to.tell)
        if self._subscriptions.add(key.name, reply_to, subscription, reply_to):
            subscription.tell(self.find(key))
            if isinstance(reply_to, ReplySlot):
                self.unsubscribe(key.name, reply_to)

    def unsubscribe(self, name: str, reply_to: ActorRef[Any]) -> None:
        """End a subscription; no effect if there is none."""
        reply_to = subscriber_of(reply_to)
        self._subscriptions.remove(name, reply_to, reply_to)

    # --- Services -----------------------------------------------------------------------------------------------------

    def register(self, name: str, ref: LocalRef[Any]) -> None:
        """Register a service of an actor of this system; no effect if the actor has ended."""
        if ref in self._offered.under(name) or ref.cell.ended:
            return
        self.remote.register(name, ref)
        self._offered.add(name, ref, None, ref)
        self._exposed[ref.path, ref.incarnation] = ref
        self.changed((name,))

    def deregister(self, name: str, ref: LocalRef[Any]) -> None:
        """Remove a service of an actor; no effect if it does not offer it."""
        self._offered.remove(name, ref, ref)

    def offer(self, ref: LocalRef[Any], keys: Iterable[ServiceKey[Any]]) -> None:
        """Register the services of a `Behaviors.discoverable` actor, which has just started."""
        for key in keys:
            self.register(key.name, ref)

    def exposed(self, path: str, incarnation: int) -> LocalRef[Any] | None:
        """The actor with this path and incarnation, if it offers a service."""
        return self._exposed.get((path, incarnation))

    def offering(self, name: str) -> Iterable[LocalRef[Any]]:
        """The actors of this system that offer a service."""
        return self._offered.under(name)

    def _on_removed(self, name: str, ref: LocalRef[Any]) -> None:
        """Withdraw an actor's service from the other nodes, and report the change. Called when it deregisters or ends."""
        if ref.cell.ended:
            self._subscriptions.on_actor_ended(ref)  # first, because it gets no more listings
        if ref not in self._offered:
            self._exposed.pop((ref.path, ref.incarnation), None)
        self.remote.deregister(name, ref)
        self.changed((name,))

    # --- Subscriptions ------------------------------------------------------------------------------------------------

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

    def changed(self, names: Collection[str]) -> None:
        """Compute the listings of these services again when they are needed, and report the change soon."""
        for name in names:
            self._listings.pop(name, None)
        if not self.changed_names:
            self._runtime.watch_deadline(ScheduledCall(self._next_report, self._report))
        self.changed_names.update(dict.fromkeys(names))

    def _report(self) -> None:
        """Send the listings of the changed services to their subscribers."""
        names, self.changed_names, started = self.changed_names, {}, self._runtime.clock()
        for name in names:
            for subscription in list(self._subscriptions.under(name).values()):
                subscription.tell(self.find(subscription.key))
        for listings, key in self._iterators.items():
            if key.name in names:
                listings.put(self.find(key))
        self.remote.report(names)
        self._next_report = next_report(started, self._runtime.clock())

    def _own(self, ref: ActorRef[Any]) -> LocalRef[Any]:
        actor = registered_actor(ref)
        if isinstance(actor, LocalRef) and actor.cell.runtime is self._runtime:
            return actor
        raise UsageError(f"{ref!r} is not an actor of the system {self._runtime.name}: its own node registers an actor")


class ReceptionistRef(AskableRef[Any]):
    """The ref to which programs send `Register`, `Find` and the like; see `ActorSystem.receptionist`."""

    __slots__ = ("_runtime", "_services")

    def __init__(self, services: LocalReceptionist, runtime: BaseRuntime) -> None:
        self._services = services
        self._runtime = runtime

    @property
    def address(self) -> ActorAddress:
        return self._runtime.address_of("/$receptionist", 0)

    def deliver(self, message: Any, slot: ReplySlot | None) -> None:
        if self._runtime.running:
            self._runtime.check_thread()
            self._services.handle(message)
            return
        if slot is not None:
            slot.fail(ActorStoppedError(f"{self.path}: the system has stopped"))
        self._runtime.dead_letter(message, self, "the system has stopped")


class Subscription(msgspec.Struct, eq=False):
    """A subscription to the listings of one service. It sends no listing twice in a row."""

    key: ServiceKey[Any]
    _listener: Callable[[Listing[Any]], None]
    _last: Listing[Any] | None = None

    def tell(self, listing: Listing[Any]) -> None:
        if listing != self._last:
            self._last = listing
            with suppress(CastyError):  # such as `MailboxFullError`: the message is already a dead letter
                self._listener(listing)
