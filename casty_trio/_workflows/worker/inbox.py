"""The messages that a run has not received yet.

A message stays in its row of events until ``run`` receives it, and the state only counts it. So neither a commit nor a
``receive`` costs more in a long inbox.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Final

from casty_trio._stores.runs.records import RunEvent
from casty_trio._wire.serialization.stored.state_codec import stored_name
from casty_trio._workflows.records import MessageFilter, WorkflowState, class_of
from casty_trio.errors import CastyError

_NUMBER: Final = attrgetter("number")
_MISSING: Final = object()


class Inbox:
    """Indexes the unread messages by their classes, and keeps their counts in ``state`` up to date.

    The messages in `WorkflowState.returned` have no rows. They get negative numbers, which put them first.

    Attributes:
        unloaded: the number of the oldest stored messages that are not in memory. Only a replay or the end needs them.
        checked: no message up to this number fits an open ``receive``.
    """

    def __init__(self, state: WorkflowState) -> None:
        self.unloaded: int = sum(state.unread.values()) - len(state.returned)
        self.checked: float = -math.inf
        self._state = state
        self._by_class = defaultdict[str, list[RunEvent]](list)
        self._decoded: dict[int, object] = {}  # only for comparisons: ``run`` gets a copy of its own
        if state.returned:
            self._insert([RunEvent(number, 0.0, "send", body) for number, body in state.returned.items()])

    def load(self, messages: list[RunEvent]) -> None:
        """Take over the `unloaded` messages."""
        self._insert(messages)
        self.unloaded = 0

    def append(self, message: RunEvent) -> None:
        self._by_class[stored_name(message.body)].append(message)
        self._count(message, 1)

    def put_back(self, bodies: list[bytes]) -> None:
        """Put received messages before all others."""
        first = min(self._state.returned, default=0) - len(bodies)
        messages = [RunEvent(number, 0.0, "send", body) for number, body in enumerate(bodies, first)]
        for each in messages:
            self._state.returned[each.number] = each.body
            self._count(each, 1)
        self._insert(messages)

    def remove(self, message: RunEvent) -> None:
        messages = self._by_class[stored_name(message.body)]
        del messages[bisect_left(messages, message.number, key=_NUMBER)]
        self._state.returned.pop(message.number, None)
        self._decoded.pop(message.number, None)
        self._count(message, -1)

    def fits(self, message: RunEvent, wanted: MessageFilter) -> bool:
        """Whether a message has the attributes in ``wanted.where``. It is decoded once, however many receives check it."""
        for attribute, value in wanted.where:
            if message.number not in self._decoded:
                try:
                    self._decoded[message.number] = wanted.decode(message.body)
                except CastyError:
                    return True  # so the workflow pauses with the reason, and does not wait for ever
            if getattr(self._decoded[message.number], attribute, _MISSING) != value:
                return False
        return True

    def unchecked(self, selects: Callable[[str], bool]) -> Iterator[RunEvent]:
        """Iterate over the messages after `checked` whose class ``selects`` accepts, the oldest first."""
        selected = [messages for name, messages in self._by_class.items() if messages and selects(name)]
        return heapq.merge(*(_after(messages, self.checked) for messages in selected), key=_NUMBER)

    def messages(self) -> list[RunEvent]:
        return list(heapq.merge(*self._by_class.values(), key=_NUMBER))

    def _insert(self, messages: list[RunEvent]) -> None:
        for each in messages:
            self._by_class[stored_name(each.body)].append(each)
        for of_class in self._by_class.values():
            of_class.sort(key=_NUMBER)

    def _count(self, message: RunEvent, change: int) -> None:
        state = self._state
        name = class_of(message.body)
        state.unread_bytes += change * len(message.body)
        state.unread[name] = state.unread.get(name, 0) + change
        if not state.unread[name]:
            del state.unread[name]


def _after(messages: list[RunEvent], number: float) -> Iterator[RunEvent]:
    for index in range(bisect_right(messages, number, key=_NUMBER), len(messages)):  # a slice would copy them
        yield messages[index]
