"""Mailboxes: the internal items that share an actor's queue with user messages, and the limit of a bounded mailbox.

The queue itself is `ActorCell.queue`. The docstring of `actors.cell` describes how a restart and the end of an actor change
it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeVar

import msgspec
from anyio.lowlevel import checkpoint

from casty_trio.actors.actor_task import running_task
from casty_trio.actors.message_size import MessageLoad
from casty_trio.actors.refs import LocalRef, ReplySlot
from casty_trio.errors import MailboxFullError, SelfAskError
from casty_trio.event_loop import Parking, delay_ctrl_c
from casty_trio.held_calls import (
    held_calls,
)
from casty_trio.model.deadlines import Timer
from casty_trio.serialization.type_names import message

if TYPE_CHECKING:
    from casty_trio.actors.interfaces import ActorView
    from casty_trio.model.context import Mailbox
    from casty_trio.model.deadlines import ScheduledCall
    from casty_trio.model.ref import ActorRef

M = TypeVar("M", contravariant=True)


class WatchedActorEnded(msgspec.Struct, eq=False):
    """The end of a watched actor. It becomes a `Terminated` signal after the messages that arrived before it."""

    ref: ActorRef[Any]
    failure: Exception | None


class StopAfterQueue(msgspec.Struct, eq=False):
    """Stops an entity or a singleton after the messages before it; see `actors.hosted_cell`.

    Attributes:
        message: the stop message of the program, which the actor handles instead of stopping at once; None without one.
        timeout: the seconds that the actor has to stop after its stop message.
        end_limit: stops the actor after these seconds; None before the actor handles its stop message.
        waits_since: the time since which the stop waits for open work, in scheduler time.
        next_look: the deadline of the next check of the open work. Meanwhile, this item is not in the mailbox.
        forced: whether the actor stops even if it has open work.
    """

    message: object
    timeout: float
    end_limit: ScheduledCall | None = None
    waits_since: float | None = None
    next_look: ScheduledCall | None = None
    forced: bool = False


@message("casty_trio.MessagesWaiting")
class MessagesWaiting(msgspec.Struct, frozen=True):
    """Asks an actor, which may be on another node, to read its messages from the store.

    Attributes:
        may_start: whether an entity without an actor starts now. Otherwise, its node finds the messages by a search.
    """

    may_start: bool = True


MESSAGES_WAITING = MessagesWaiting()


@message("casty_trio.UnclearMessage")
class UnclearMessage(msgspec.Struct, frozen=True):
    """A message whose commit has failed on a node that has lost the store. The next owner finds the outcome in the row.

    Attributes:
        message: the encoded message.
        commit: the number of the commit.
        commit_before: the number of the commit before it.
    """

    message: bytes
    commit: int
    commit_before: int


class StoredItem(msgspec.Struct, eq=False):
    """A stored message in the mailbox of a durable actor. It stays in the store until the actor has handled it.

    Attributes:
        begin: called with this item when its turn comes. It returns whether the actor still has to handle the message.
        stored: the row of the store.
        message: the decoded message.
    """

    begin: Callable[[StoredItem], bool]
    stored: Any
    message: object


class PipedResult(msgspec.Struct, eq=False):
    """A result of `pipe_to_self`, which the actor handles as a message."""

    message: object


class WakeUp:
    """Continues the task of the actor, and has no other effect."""

    __slots__ = ()


WAKE_UP = WakeUp()

UNCOUNTED = frozenset({Timer, WatchedActorEnded, StopAfterQueue, StoredItem, PipedResult, WakeUp})
"""Internal items. They take no place in a bounded mailbox. Only a `PipedResult` can become a dead letter."""


CLEAN_INTERVAL: Final = 0.1
"""Seconds between two searches for asks that have ended, because a search looks at every message."""


class BoundedRef(LocalRef[M]):
    """A ref to an actor of this system with a bounded mailbox. It counts the messages, and knows the senders that wait."""

    __slots__ = ("_clean_at", "_mailbox", "_waiting", "load")
    is_bounded: ClassVar[bool] = True
    sent: int

    def __init__(self, cell: ActorView, incarnation: int, mailbox: Mailbox) -> None:
        super().__init__(cell, incarnation)
        self._mailbox = mailbox
        self.load: MessageLoad = MessageLoad(mailbox.capacity, mailbox.max_bytes or math.inf)
        self._clean_at = 0.0
        self._waiting: dict[Parking, object] = {}  # the messages of senders that wait for room, the oldest first

    def _make_room(self) -> bool:
        """Discard ended asks if the mailbox is full. Returns whether there is room and no sender waits for it."""
        if not self.load.is_full:
            return not self._waiting
        may_clean = held_calls() is None  # else a durable handler would hold the messages of waiting senders
        if may_clean and self.cell.runtime.clock() >= self._clean_at:
            self._clean_at = self.cell.runtime.clock() + CLEAN_INTERVAL
            self.cell.discard_ended_asks(self.cell.queue)
        return not self.load.is_full and not self._waiting

    def takes_messages(self) -> bool:
        return self._make_room() or self._mailbox.overflow == "drop_oldest"

    def _tell_now(self, message: M) -> None:
        self.cell.runtime.check_thread()
        self.offer(message, self.accept)

    def deliver(self, message: M, slot: ReplySlot | None) -> None:
        try:
            super().deliver(message, slot)
        except MailboxFullError:
            if slot is None:  # otherwise the ask has failed with the same error
                raise

    @delay_ctrl_c
    async def send(self, message: M) -> None:
        self.cell.runtime.check_thread()
        await checkpoint()
        if self._make_room() or self.cell.ended:
            self.accept(message)
            return
        if self.cell.task is not None and running_task() is self.cell.task:
            raise SelfAskError(f"{self.path} waits for room in its own mailbox: tell() itself, or bound it less tightly")
        parking = self.cell.runtime.loop.new_parking()
        self._waiting[parking] = message
        await parking.park(lambda: self._waiting.pop(parking))

    @delay_ctrl_c
    def release_place(self, item: object) -> None:
        """Free the place of a message that left the mailbox, for the sender that has waited longest."""
        self.load.remove(item)
        while self._waiting and not self.load.is_full:  # unstashed messages may exceed the capacity
            self._accept_waiting()

    def _accept_waiting(self) -> None:
        parking = next(iter(self._waiting))
        self.accept(self._waiting.pop(parking))
        parking.unpark()

    def add_unstashed(self, items: Iterable[object]) -> None:
        """Count stashed messages that return to the mailbox."""
        for item in items:
            self.load.add(item)

    @property
    def max_bytes(self) -> float:
        return self.load.max_bytes

    def accept(self, item: Any) -> None:
        if not self.cell.ended:
            self.load.add(item)
        LocalRef._tell_now(self, item)  # pyright: ignore[reportUnknownMemberType] # faster than `super()`

    def offer(self, item: Any, put: Callable[[Any], None]) -> None:
        """Pass a new message to ``put`` if there is room, or else apply the overflow rule.

        Raises:
            MailboxFullError: the rule is ``"reject"``.
        """
        if self._make_room() or self.cell.ended:
            put(item)
        else:
            self._overflow(item, put)

    def _overflow(self, item: Any, put: Callable[[Any], None]) -> None:
        self.cell.check_queue()  # `tell` checks only at some values of ``sent``, which dropped messages do not change
        if self._mailbox.overflow == "reject":
            self.refuse(item, "the mailbox is full: rejected")
            raise MailboxFullError(f"the mailbox of {self.path} is full ({self.load.count} messages wait)")
        dropped = self._take_oldest() if self._mailbox.overflow == "drop_oldest" else []
        if not dropped:
            self.refuse(item, "the mailbox is full")
            return
        while self.load.bytes >= self.load.max_bytes and (oldest := self._take_oldest()):
            dropped += oldest
        put(item)  # first, because the mailbox may get an event for each dead letter
        for each in dropped:
            self.cell.discard(each, "the mailbox is full: dropped as the oldest", MailboxFullError)

    def _take_oldest(self) -> list[object]:
        """Remove the message that has waited longest. The list is empty if there is none."""
        for index, queued in enumerate(self.cell.queue):
            if self._may_drop(queued):
                del self.cell.queue[index]
                self.load.remove(queued)
                return [queued]
        return []

    def _may_drop(self, item: object) -> bool:
        return type(item) not in UNCOUNTED and type(item) is not MessagesWaiting

    def refuse(self, item: object, reason: str) -> None:
        """Turn a new message into a dead letter, and fail its ask."""
        self.sent += 1
        self.cell.discard(item, reason, MailboxFullError)
