"""A table of subscriptions or registrations that removes the entries of an actor when the actor ends."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from casty_trio._actors.local_refs import AdapterRef
from casty_trio._actors.refs import WatchableRef, owner_of
from casty_trio._base.refs.ref import ActorRef

if TYPE_CHECKING:
    from casty_trio._actors.base_runtime import BaseRuntime


class ActorEntries[K, T, V]:
    """A table of subscriptions or registrations. Each entry belongs to an actor, and is removed when that actor ends.

    ``K`` groups the entries, for example by topic. ``T`` identifies an entry in its group, and ``V`` is its data.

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
        """Return the entries of one key, such as the subscribers of a topic, each with its value."""
        return self._by_key.get(key, {})

    def keys_of(self, actor: ActorRef[Any]) -> list[K]:
        """Return the keys under which an actor has entries."""
        return [key for key, _ in self._by_actor.get(actor, ())]

    def add(self, key: K, entry: T, value: V, ref: ActorRef[Any]) -> bool:
        """Store ``entry`` with ``value`` under ``key``, until the actor behind ``ref`` ends.

        An existing entry gets the new value. Returns False if the actor has already ended.
        """
        actor = owner_of(ref)
        self._by_key.setdefault(key, {})[entry] = value
        is_new = actor not in self._by_actor
        self._by_actor.setdefault(actor, {})[key, entry] = None
        if is_new and isinstance(actor, WatchableRef) and actor.belongs_to(self._runtime):
            actor.add_watcher(self)  # which calls `on_actor_ended` immediately if it has ended
        if isinstance(actor, AdapterRef) and actor.cell.supervision.restart is not None and actor in self._by_actor:
            self._replace_earlier(key, actor)
        return actor in self._by_actor

    def _replace_earlier(self, key: K, adapter: AdapterRef[Any]) -> None:
        """End the entries from before a restart now. Else the actor would get each message twice until it has started."""
        watches = adapter.cell.extras.watches
        for _, other in list(watches.adapter_watchers):
            for its_key, entry in list(self._by_actor.get(other, ())):
                if its_key == key and other.address.incarnation < watches.first_adapter:
                    watches.adapter_watchers[self, adapter] = True
                    self.remove(key, entry, other)

    def remove(self, key: K, entry: T, ref: ActorRef[Any]) -> None:
        """Remove ``entry``, which was added for ``ref``, from the entries under ``key``. No effect if it is missing."""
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
