"""The watches of one actor, in both directions: the watchers that wait for its end, and the actors that it watches."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast

import anyio

from casty_trio._actors.mailbox.items import WatchedActorEnded
from casty_trio._actors.refs import LastingRef, ReplySlot, WatchableRef, Watcher

if TYPE_CHECKING:
    from casty_trio._actors.mailbox.channel import MailboxChannel
    from casty_trio._base.refs.ref import ActorRef


@dataclass(eq=False, repr=False, slots=True)
class Watches:
    """The death watches of one actor, in both directions: its watchers, and the actors that it watches.

    Attributes:
        watchers: the actors, asks and nodes that are notified when the actor ends.
        adapter_watchers: the watchers of adapters, each with its adapter. They are notified also when the actor restarts.
        first_adapter: the lowest possible number of an adapter that was made since the last restart.
        adapters: the `AdapterRef`s that other processes can reach, by number.
        watching: the watched actors, each with the ref that the program passed to `watch`. A notice about any other actor
            is outdated and ignored.
        _instances: the watched actors behind each `LastingRef` that the program passed to `watch`.
        _ended: set when the actor has ended; None if no task waits for it.
    """

    _mailbox: MailboxChannel[Any]
    watchers: dict[Watcher, None] = field(default_factory=lambda: {})
    adapter_watchers: dict[tuple[Watcher, ActorRef[Any]], None] = field(default_factory=lambda: {})
    first_adapter: int = 0
    adapters: dict[int, Any] = field(default_factory=lambda: {})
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
        slot.carrier = self
        self.watchers[slot] = None

    def ask_ended(self, slot: ReplySlot) -> None:
        """Undo `add_ask`: the ask no longer fails when this actor ends."""
        self.watchers.pop(slot, None)
        slot.carrier = None  # the heap of deadlines may keep the ask for a while: it must not keep the actor

    async def wait_ended(self) -> None:
        """Wait until the actor has ended."""
        if self._ended is None:
            self._ended = anyio.Event()
        await self._ended.wait()

    def start_instance(self, first_adapter: int) -> None:
        """Record a restart: adapters with a number below ``first_adapter`` belong to previous instances."""
        self.first_adapter = first_adapter

    def end_adapters(self, failure: Exception | None, *, since: int = 0, before: float = math.inf) -> None:
        """Notify the watchers of this actor's ``ctx.adapter`` refs that these have ended, by a restart or a stop.

        Adapters are numbered in the order of their creation. Only those with ``since <= number < before`` end.
        """
        for watcher, adapter in [each for each in self.adapter_watchers if since <= each[1].address.incarnation < before]:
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
