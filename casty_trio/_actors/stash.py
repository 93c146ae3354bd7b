"""The stash of an actor: the messages that it has put aside, with their asks."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from casty_trio._actors.mailbox.channel import CLEAN_INTERVAL, ENDED_ASK, MailboxChannel
from casty_trio._actors.refs import AskedMessage
from casty_trio._actors.reply_slot import ReplySlot
from casty_trio._base.carried_values import NO_VALUES, carrying, current_values, values_in_use
from casty_trio._base.interfaces import context
from casty_trio._base.refs.keyed_message import KeyedMessage, without_key
from casty_trio._base.refs.traced_message import TracedMessage, bare_message
from casty_trio._wire.serialization.size_estimate import estimate_size
from casty_trio.errors import MailboxFullError, StashFullError

if TYPE_CHECKING:
    from casty_trio._actors.current_message import CurrentMessage
    from casty_trio._actors.local_refs import LocalRef
    from casty_trio._actors.mailbox.items import StoredItem
    from casty_trio._actors.runtime import ActorRuntime
    from casty_trio._wire.serialization.types.method_calls import MethodCall


@dataclass(eq=False, slots=True)
class WaitingCall:
    """A call that waits at the ``limit`` of its method, as an item of a mailbox. ``since`` is in scheduler time."""

    item: object
    since: float


@dataclass(eq=False, repr=False, slots=True)
class ActorStash[M](context.Stash[M]):
    """The stash of one actor; ``ctx.stash``.

    Examples:
        >>> ctx.stash.add(message)  # while the actor is not ready for it
        >>> ctx.stash.unstash_all()  # once it is ready
    """

    _runtime: ActorRuntime
    _ref: LocalRef[Any]
    _mailbox: MailboxChannel[Any]
    _current: CurrentMessage
    _before_unstash: Callable[[], None]
    _asked: int = 0  # `id` of the last ask whose message was added: a ref would keep its connection in memory
    _bytes: int = 0  # at least the memory of the items, if it is limited
    _items: list[object] = field(default_factory=lambda: [])
    _clean_at: int = 0  # the length at which `add_to_line` searches for ended asks
    _cleaned: float = -math.inf  # the time at which `_is_full` has last searched for them
    lines: dict[str, deque[WaitingCall]] = field(default_factory=lambda: {})
    """The calls that wait at the ``limit`` of a reentrant method, by its name. No line is empty."""
    stored: StoredItem | None = None
    """The stored message that a durable actor handles now, until `add` has put it into the stash."""
    added_at: float = 0.0
    """The time of the last call of `add`."""
    has_added: bool = False
    """Whether `add` was called since a durable actor has reset this flag."""

    def __len__(self) -> int:
        return len(self._items) + sum(map(len, self.lines.values()))

    @property
    def items(self) -> Sequence[object]:
        """The messages, as items of a mailbox."""
        return self._items

    @property
    def capacity(self) -> int:
        return self._runtime.settings.stash_capacity

    def add(self, message: M) -> None:
        self._runtime.check_thread()
        if self._ref.has_ended:  # a task that kept the context calls this
            self._mailbox.count_sent()
            self._ref.discard(message, "put aside by an actor that has stopped")
            return

        self._take_room(message)
        self.has_added = True
        self.added_at = self._runtime.clock()
        if self._mailbox.drain is not None:
            self._mailbox.drain.on_stashed()

        if self.stored is not None and self.stored.message is message:
            self._items.append(self.stored)  # its message stays in the store, and is counted when it is handled
            self.stored = None
            self._current.on_stashed(message)
            return

        slot = self._current.ask_of(message)
        has_reply = slot is not None and slot.closed and slot.deadline > self._runtime.clock()
        item = message
        if self._runtime.tracer is not None or values_in_use:
            with carrying(self._values_of(message)):
                item = self._runtime.wrap_later(message)
        if slot is None or has_reply:  # nobody waits, but the message still has to be handled
            self._items.append(item)
            self._current.on_stashed(message)
        else:
            self._asked = id(slot)
            slot.on_stashed(self._ref)
            if slot.watched:
                self._ref.remove_watcher(slot)  # the next actor of an entity may handle the message
                slot.forget_carrier()
            # If the actor moves, the message gets another slot.
            self._items.append(AskedMessage(item if slot.key is None else KeyedMessage(slot.key, item), slot))

        self._mailbox.count_sent()  # the actor sends it to itself, because it will handle it again
        self._ref.check_queue()  # `tell` checks only at some values of ``sent``, which this one may have skipped

    def _values_of(self, message: object) -> dict[str, str]:
        """The carried values that stay with a message: those of its sender, whatever the handler has set."""
        current = self._current
        if message is current.message:
            return NO_VALUES if current.cause is None else current.cause.carried
        return NO_VALUES if current.has_earlier else current_values.get()  # an earlier message may have another sender

    def _take_room(self, message: object) -> None:
        """Check that a new message fits into the stash, and add its memory to the total.

        Raises:
            StashFullError: there is no room.
        """
        load = self._mailbox.load
        max_bytes = math.inf if load is None else load.max_bytes
        if len(self._items) >= self.capacity or self._bytes >= max_bytes:
            self.discard_ended_asks()  # makes room
        if self._bytes >= max_bytes:
            self._bytes = estimate_size(self._items, max_bytes)
        if len(self._items) >= self.capacity or self._bytes >= max_bytes:
            limit = f"Mailbox.max_bytes={max_bytes}" if self._bytes >= max_bytes else "ActorSettings.stash_capacity"
            raise StashFullError(f"the stash of {self._ref.path} is full: its {len(self._items)} messages reach {limit}")
        if max_bytes < math.inf:
            self._bytes += estimate_size(message, max_bytes)

    def discard_ended_asks(self) -> None:
        """Discard the messages whose askers have given up."""
        is_abandoned = self._mailbox.owner.is_abandoned
        ended = [item for item in self._items if is_abandoned(item)]
        self._items[:] = [item for item in self._items if not is_abandoned(item)]
        ended += filter(is_abandoned, self.waiting_calls())
        lines = {name: deque(self.still_waiting(name)) for name in self.lines}
        self.lines = {name: line for name, line in lines.items() if line}
        for item in ended:
            self._ref.discard(item, ENDED_ASK)

    def unstash_all(self) -> None:
        self._runtime.check_thread()
        if self:
            self._before_unstash()
        for item in chain(self._items, (call for call in self.waiting_calls() if type(call) is AskedMessage)):
            self._mailbox.reserve(item)
        self._items += self.waiting_calls()
        self.lines.clear()
        self._mailbox.put_back(self._items)
        self._items.clear()
        self._bytes = 0

    def drop_repeated(self, slot: ReplySlot) -> None:
        """Remove an earlier attempt of the ask ``slot`` from the stash, so that its message is not handled twice."""
        for place, item in enumerate(self._items):
            if type(item) is AskedMessage and item.slot.ask_id == slot.ask_id:
                del self._items[place]
                self._mailbox.count_removed()
                return

    def detach(self, slot: ReplySlot) -> None:
        """Turn the stashed message of an ask into a plain tell, because the handler has already replied.

        Otherwise, the message would be skipped after unstashing, like that of an ask that has timed out.
        """
        if self._asked != id(slot):
            return
        self._asked = 0
        for place, item in enumerate(self._items):
            if type(item) is AskedMessage and item.slot is slot:
                self._items[place] = without_key(item.message)
                return
        self._mailbox.detach(slot)  # the same handler may have called `unstash_all`

    # --- The waiting calls of reentrant methods -----------------------------------------------------------------------

    def waiting_calls(self) -> Iterator[object]:
        return (call.item for line in self.lines.values() for call in line)

    def still_waiting(self, name: str) -> Iterator[WaitingCall]:
        """The calls in the line of a method whose callers have not given up, the oldest first."""
        is_abandoned = self._mailbox.owner.is_abandoned
        return (call for call in self.lines[name] if not is_abandoned(call.item))

    @property
    def queued(self) -> int:
        """The number of calls that still wait. This scans the lines, so only reports may read it; see `Backlog`."""
        return sum(1 for name in self.lines for _ in self.still_waiting(name))

    def arrival(self) -> float:
        """The time since which the oldest of these calls has waited. There has to be one."""
        return min(call.since for name in self.lines for call in islice(self.still_waiting(name), 1))

    def add_to_line(self, name: str, call: object) -> None:
        """Put the current message aside. `capacity` does not apply: a tell keeps its place in a bounded mailbox instead.

        An awaited call is refused if its line is as long as `MailboxChannel.call_capacity`. The mailbox cannot do that,
        because only the actor can tell whether a reentrant call has to wait (L42).
        """
        # A sweep visits every waiting call. The next one is due at twice the length, so the cost per call stays constant.
        if len(self) >= self._clean_at:
            self.discard_ended_asks()
            self._clean_at = 2 * len(self) + 16

        slot = self._current.slot
        item = call if self._current.cause is None else TracedMessage(context=self._current.cause, message=call)
        if self._current.envelope is not None and bare_message(self._current.envelope) is call:
            item = self._current.envelope  # the call has not started, so another instance of its service may still take it
        self._current.take_message()
        if slot is None:
            self._mailbox.reserve(item)
        else:
            slot.on_queued(self._ref)
            item = AskedMessage(item, slot)
            if self._is_full(name):
                self._mailbox.count_sent()  # `discard` subtracts it again
                self._ref.discard(item, f"too many calls wait at the limit of {name}: rejected", MailboxFullError)
                return

        self.lines.setdefault(name, deque()).append(WaitingCall(item, self._runtime.clock()))
        if self._mailbox.drain is not None:
            self._mailbox.drain.on_stashed()
        self._mailbox.count_sent()
        self._ref.check_queue()

    def remove_from_line(self, call: MethodCall) -> bool:
        """Remove a told call without a dead letter. Returns False if it does not wait in its line."""
        line = self.lines.get(call.signature.name, deque[WaitingCall]())
        for waiting in line:
            if (waiting.item.message if type(waiting.item) is TracedMessage else waiting.item) is call:
                line.remove(waiting)
                self._mailbox.release(waiting.item)
                self._mailbox.count_removed()  # `add_to_line` has counted it
                if not line:
                    del self.lines[call.signature.name]
                return True
        return False

    def _is_full(self, name: str) -> bool:
        """Whether a line has no room for an awaited call. Like a full mailbox, it first drops the asks that have ended."""
        capacity = self._mailbox.call_capacity
        if len(self.lines.get(name, ())) >= capacity and self._runtime.clock() >= self._cleaned + CLEAN_INTERVAL:
            self._cleaned = self._runtime.clock()
            self.discard_ended_asks()
        return len(self.lines.get(name, ())) >= capacity

    def take_from_line(self, name: str, may_start: Callable[[object], bool]) -> object | None:
        """Remove the first call that may start, and return it with a place in the mailbox. Only an ask may overtake."""
        line = self.lines[name]
        while line and self._mailbox.owner.is_abandoned(line[0].item):
            self._ref.discard(line.popleft().item, ENDED_ASK)

        asks = (call for call in line if type(call.item) is AskedMessage and not call.item.slot.closed)
        item = None
        for call in chain(islice(line, 1), asks):
            if may_start(call.item):
                item = call.item
                line.remove(call)
                break

        # A tell has kept its place in the mailbox since `add_to_line`, so only an ask needs one.
        if type(item) is AskedMessage:
            self._mailbox.reserve(item)
        if not line:
            del self.lines[name]
        return item
