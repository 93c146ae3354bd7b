"""The receptionist of one system: the services that its actors offer, and the subscriptions to them.

The receptionist has no task. It handles each call in the task of the caller, so an actor is found as soon as it is
registered. Only the reports to subscribers are sent later, by the task for deadlines, because they combine several changes.
A cluster node adds the services of other nodes by its own `RemoteListings`.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from casty_trio._actors.behaviors.behavior import Pool
from casty_trio._actors.local_refs import LocalRef
from casty_trio._actors.pool import PoolWorker, workers_of
from casty_trio._actors.refs import AskableRef, registered_actor, subscriber_of
from casty_trio._actors.reply_slot import ReplySlot
from casty_trio._actors.subscriptions.actor_entries import ActorEntries
from casty_trio._actors.subscriptions.buffered_iterators import BufferedListings
from casty_trio._actors.supervision.life_cycle import RESTARTING, STARTING
from casty_trio._base.deadlines import ScheduledCall
from casty_trio._base.interfaces.context import Behavior
from casty_trio._base.interfaces.services import (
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
from casty_trio._base.refs.address import ActorAddress
from casty_trio._base.refs.ref import ActorRef
from casty_trio._base.validation import check_given
from casty_trio.errors import ActorStoppedError, CastyError, SystemClosedError, UsageError

if TYPE_CHECKING:
    from casty_trio._actors.base_runtime import BaseRuntime


REPORT_INTERVAL: Final = 0.05
"""The shortest pause between two sendings of changed listings to the subscribers, in seconds."""

MAX_REPORT_INTERVAL: Final = 3.0
"""The longest pause between two sendings of changed listings to the subscribers, in seconds; see `next_report`."""


def next_report(started: float, ended: float) -> float:
    """The earliest time at which subscribers may get changed listings again.

    The last sending has lasted from ``started`` to ``ended``. The pause after it is nine times as long, within
    `REPORT_INTERVAL` and `MAX_REPORT_INTERVAL`.
    """
    return ended + min(max(REPORT_INTERVAL, 9 * (ended - started)), MAX_REPORT_INTERVAL)


def is_starting(ref: LocalRef[Any]) -> bool:
    """Whether an actor starts or waits for its restart. That applies to a pool as long as it applies to all its workers."""
    cell = ref.cell
    if cell.life.state is STARTING or cell.life.state is RESTARTING:
        return True
    return isinstance(cell.behavior.task, Pool) and all(is_starting(worker.ref) for worker in workers_of(cell))


class RemoteListings:
    """The services of other nodes. This base class is used by systems without a cluster, and contains none."""

    def check(self, ref: LocalRef[Any], behavior: Behavior[Any], keys: Iterable[ServiceKey[Any]]) -> None:
        """Check that an actor with this behaviour can be registered under these keys, before it starts."""

    def register(self, name: str, ref: LocalRef[Any]) -> None:
        """Announce to the other nodes that the local actor ``ref`` offers the service ``name``, and whether it starts.

        Raises:
            UsageError: the registry is full.
        """

    def deregister(self, name: str, ref: LocalRef[Any]) -> None:
        """Announce to the other nodes that the local actor ``ref`` no longer offers the service ``name``."""

    def refs(self, name: str) -> Iterable[ActorRef[Any]]:
        """The actors of other nodes that offer a service."""
        return ()

    def starting(self, name: str) -> Iterable[ActorRef[Any]]:
        """The actors among `refs` that start or wait for their restart."""
        return ()

    def is_connected(self) -> bool:
        """Whether this process learns of new services. A node has to be a member for that, and a client needs a contact."""
        return True

    def is_reachable(self, ref: ActorRef[Any]) -> bool:
        """Whether the node of a listed actor can be reached, as far as this process knows."""
        return True

    def is_silent(self, ref: ActorRef[Any]) -> bool:
        """Whether the node of a listed actor has not replied to a ping of this client, or has no connection to this node."""
        return False

    def is_withdrawn(self, ref: LocalRef[Any]) -> bool:
        """Whether this node has withdrawn the services of a local actor, because the node leaves its cluster."""
        return False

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
        self._starting: dict[str, set[ActorRef[Any]]] = {}  # the results of `starting`, cached like the listings
        self.changed_names: dict[str, None] = {}
        self._next_report = -math.inf

    # --- Requests of programs -----------------------------------------------------------------------------------------

    def handle(self, message: ReceptionistMessage) -> None:
        """Handle a message to the receptionist.

        Raises:
            UsageError: it is not a message for a receptionist, or the actor belongs to another system.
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

    def find[M](self, key: ServiceKey[M]) -> Listing[M]:
        """The current listing of a service."""
        check_key(key)
        listing = self._listings.get(key.name)
        if listing is None:
            remote = list(self.remote.refs(key.name))
            local = self._offered.under(key.name)
            listed = [*(ref for ref in local if not self.remote.is_withdrawn(ref)), *remote]
            # The actors of a leaving node may still need a service that no other node offers.
            listing = listing_of(key, listed or list(local))
            if listing.instances:  # programs may search any number of names that no actor offers
                self._listings[key.name] = listing
        return listing

    def starting(self, name: str) -> Collection[ActorRef[Any]]:
        """The instances of a listed service that start or wait for their restart, on any node."""
        if name not in self._starting:
            self._starting[name] = {*filter(is_starting, self._offered.under(name)), *self.remote.starting(name)}
        return self._starting[name]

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
        """Register a service of an actor of this system; no effect if the actor is stopping or has ended."""
        if ref in self._offered.under(name) or ref.cell.ended or self._must_be_unlisted(ref):
            return
        self.remote.register(name, ref)
        self._offered.add(name, ref, None, ref)
        self._exposed[ref.path, ref.incarnation] = ref
        self._runtime.has_services = True
        self.changed((name,))

    def deregister(self, name: str, ref: LocalRef[Any]) -> None:
        """Remove a service of an actor; no effect if it does not offer it."""
        self._offered.remove(name, ref, ref)

    def on_start_changed(self, ref: LocalRef[Any]) -> None:
        """Announce the services of an actor again, because it is about to start or restart, or has completed that."""
        if (ref.path, ref.incarnation) in self._exposed:
            names = self._offered.keys_of(ref)
            for name in names:
                self.remote.register(name, ref)
            self.changed(names)
        if isinstance(ref.cell.policy, PoolWorker):
            self.on_start_changed(ref.cell.policy.pool.ref)

    def on_stopping(self, ref: LocalRef[Any]) -> None:
        """Remove the services of an actor that has started to stop.

        The actor's last handler and its clean-ups may take long, and each message that it gets meanwhile would be lost.
        """
        if self._exposed and (ref.path, ref.incarnation) in self._exposed and self._must_be_unlisted(ref):
            self._subscriptions.on_actor_ended(ref)  # first, because the actor would not handle the new listing
            self._offered.on_actor_ended(ref)

    def _must_be_unlisted(self, ref: LocalRef[Any]) -> bool:
        """Whether an actor has to leave the listings before its end, because it is stopping."""
        # An entity or a singleton stays listed, because its next instance gets its messages. In a shutdown, the node has
        # withdrawn its services already, and the local subscribers are stopping, so they would not handle a new listing.
        return ref.cell.life.is_stopping and not ref.cell.policy.is_hosted and not self._runtime.is_shutting_down()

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
    async def iterate[M](self, key: ServiceKey[M], capacity: int) -> AsyncGenerator[AsyncIterator[Listing[M]]]:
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
        """Drop the cached listings of these services, and schedule the sending of new ones to their subscribers."""
        for name in names:
            self._listings.pop(name, None)
            self._starting.pop(name, None)
        if not self.changed_names:
            self._runtime.watch_deadline(ScheduledCall(self._next_report, self.report_changes))
        self.changed_names.update(dict.fromkeys(names))

    def report_changes(self) -> None:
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
        self._runtime.dead_letter(message, self, "the system has stopped", quiet="routine")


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
