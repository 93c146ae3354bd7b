"""The asks whose handlers have returned without a reply. They are a part of the actor's open work."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from casty_trio._actors.mailbox.channel import MailboxChannel
from casty_trio._actors.refs import MailboxRef, ReplySlot


class OpenAsks:
    """The asks that one actor has handled, and whose askers still wait, the oldest first."""

    __slots__ = ("_asks", "_mailbox", "_ref")

    def __init__(self, ref: MailboxRef[Any], mailbox: MailboxChannel[Any]) -> None:
        self._ref = ref
        self._mailbox = mailbox
        self._asks: dict[int, tuple[ReplySlot, float]] = {}  # by `id`, because refs compare by address

    def __iter__(self) -> Iterator[tuple[ReplySlot, float]]:
        """Yield each ask with the time at which its handler has returned."""
        return (entry for entry in self._asks.values() if not entry[0].closed)

    def add(self, slot: ReplySlot, now: float) -> None:
        if slot.carrier is None or slot.watched:
            slot.carrier = self
        else:  # its end is reported to another carrier
            self._asks = {id(entry[0]): entry for entry in self}
        self._asks[id(slot)] = slot, now

    def ask_ended(self, slot: ReplySlot) -> None:
        """Forget an ask that is over."""
        if slot.watched:
            self._ref.remove_watcher(slot)
        self._asks.pop(id(slot), None)
        slot.carrier = None  # the heap of deadlines may keep the ask for a while: it must not keep the actor
        if self._mailbox.drain is not None:
            self._mailbox.drain.on_progress()
