"""The watches of one actor, in both directions: the watchers that wait for its end, and the actors that it watches."""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, cast

import anyio

from casty_trio._actors.mailbox.items import WatchedActorEnded
from casty_trio._actors.refs import LastingRef, WatchableRef, Watcher
from casty_trio._actors.reply_slot import ReplySlot

if TYPE_CHECKING:
    from casty_trio._actors.mailbox.channel import MailboxChannel
    from casty_trio._base.refs.ref import ActorRef


KEPT_ADAPTERS: Final = 1_000
"""How many adapters of one actor stay reachable for other processes at any age."""

ADAPTER_LIFETIME: Final = 600.0
"""Seconds for which each further adapter stays reachable after it was last sent or used."""

MAX_ADAPTERS: Final = 100_000
"""The most adapters of one actor that other processes can reach. The least recently used one is forgotten first."""


@dataclass(eq=False, repr=False, slots=True)
class Watches:
    """The death watches of one actor, in both directions: its watchers, and the actors that it watches.

    Attributes:
        watchers: the actors, asks and nodes that are notified when the actor ends.
        adapter_watchers: the watchers of adapters, each with its adapter. They are notified also when the actor restarts.
            The value is True if the adapter has taken over a subscription from before the restart.
        first_adapter: the lowest possible number of an adapter that was made since the last restart.
        adapters: the `AdapterRef`s that other processes can reach, by number, each with the time of its last use. The
            least recently used one is first. None before the first.
        last_forgotten: the highest number of an adapter that was removed from `adapters`.
        watching: the watched actors, each with the ref that the program passed to `watch`. A notice about any other actor
            is outdated and ignored.
        _instances: the watched actors behind each `LastingRef` that the program passed to `watch`.
        _ended: set when the actor has ended; None if no task waits for it.
    """

    _mailbox: MailboxChannel[Any]
    watchers: dict[Watcher, None] = field(default_factory=lambda: {})
    adapter_watchers: dict[tuple[Watcher, ActorRef[Any]], bool] = field(default_factory=lambda: {})
    first_adapter: int = 0
    adapters: OrderedDict[int, tuple[Any, float]] | None = None
    last_forgotten: int = 0
    watching: dict[ActorRef[Any], ActorRef[Any]] = field(default_factory=lambda: {})
    _instances: dict[LastingRef[Any], dict[ActorRef[Any], None]] = field(default_factory=lambda: {})
    _ended: anyio.Event | None = None

    # --- The actor watches others -------------------------------------------------------------------------------------

    def watch(self, ref: ActorRef[Any], instance: WatchableRef[Any]) -> None:
        """Watch another actor; ``instance`` is the actor that runs behind ``ref`` now."""
        if instance not in self.watching:
            self.watching[instance] = ref
            if isinstance(ref, LastingRef):
                self._instances.setdefault(ref, {})[instance] = None
            instance.add_watcher(self)

    def unwatch(self, ref: ActorRef[Any]) -> None:
        """End a watch. A notice that is already in the mailbox is ignored."""
        found = [ref] if ref in self.watching else list(self._instances.get(cast("Any", ref), ()))
        for instance in cast("list[WatchableRef[Any]]", found):
            self.end_watch(instance)
            instance.remove_watcher(self)

    def unwatch_all(self, among: object = None) -> None:
        """Stop watching all actors. If ``among`` is a `Children`, stop watching only the actors in it."""
        for instance in list(self.watching):
            if among is None or cast("WatchableRef[Any]", instance).is_among(among):
                self.unwatch(instance)

    def end_watch(self, instance: ActorRef[Any]) -> ActorRef[Any] | None:
        """Remove a watched actor. Returns the ref that the program passed to `watch`, or None if it was not watched."""
        ref = self.watching.pop(instance, None)
        if isinstance(ref, LastingRef):
            del self._instances[ref][instance]
            if not self._instances[ref]:
                del self._instances[ref]
        return ref

    def on_actor_ended(self, ref: ActorRef[Any], failure: Exception | None) -> None:
        """Queue the `Terminated` signal for a watched actor."""
        self._mailbox.put(WatchedActorEnded(ref, failure))

    # --- Others watch the actor ---------------------------------------------------------------------------------------

    def add_ask(self, slot: ReplySlot) -> None:
        """Let an ask fail if the actor ends before the reply has come."""
        slot.report_end_to(self)
        self.watchers[slot] = None

    def ask_ended(self, slot: ReplySlot) -> None:
        """Undo `add_ask`: the ask no longer fails when this actor ends."""
        self.watchers.pop(slot, None)
        slot.forget_carrier()  # the heap of deadlines may keep the ask for a while: it must not keep the actor

    async def wait_ended(self) -> None:
        """Wait until the actor has ended."""
        if self._ended is None:
            self._ended = anyio.Event()
        await self._ended.wait()

    def keep_adapter(self, number: int, adapter: ActorRef[Any], now: float) -> None:
        """Record that an adapter was sent to another process, or was used by one. Forget the adapters beyond the limits."""
        adapters = self.adapters = self.adapters or OrderedDict()
        adapters[number] = adapter, now
        adapters.move_to_end(number)
        while len(adapters) > KEPT_ADAPTERS:
            oldest, (_, used_at) = next(iter(adapters.items()))
            if len(adapters) <= MAX_ADAPTERS and now < used_at + ADAPTER_LIFETIME:
                break
            del adapters[oldest]
            self.last_forgotten = max(self.last_forgotten, oldest)

    def find_adapter(self, number: int) -> Any:
        """Return the `AdapterRef` with a number, if other processes can reach it; otherwise None."""
        if self.adapters is not None and number in self.adapters:
            return self.adapters[number][0]
        if number > self.last_forgotten:
            return None
        # A subscription to a quiet topic must outlast any number of other adapters.
        return next((adapter for _, adapter in self.adapter_watchers if adapter.address.incarnation == number), None)

    def start_instance(self, first_adapter: int) -> None:
        """Record a restart: adapters with a number below ``first_adapter`` belong to previous instances."""
        self.first_adapter = first_adapter

    def end_adapters(self, failure: Exception | None, *, since: int = 0, before: float = math.inf) -> None:
        """Notify the watchers of this actor's ``ctx.adapter`` refs that these have ended, by a restart or a stop.

        Adapters are numbered in the order of their creation. Only those with ``since <= number < before`` end.
        """
        for watcher, adapter in [each for each in self.adapter_watchers if since <= each[1].address.incarnation < before]:
            # Only a failed start passes `since`. It must not end a subscription that it has taken over.
            if since and self.adapter_watchers.get((watcher, adapter)):
                continue
            self.adapter_watchers.pop((watcher, adapter), None)
            watcher.on_actor_ended(adapter, failure)

    def notify_all(self, ref: ActorRef[Any], failure: Exception | None) -> None:
        """Report the end of this actor to the tasks in `wait_ended`, and then to its watchers."""
        if self._ended is not None:
            self._ended.set()
        self.end_adapters(failure)
        watchers, self.watchers = self.watchers, {}  # an ask that fails calls `ask_ended`
        for watcher in watchers:
            watcher.on_actor_ended(ref, failure)
