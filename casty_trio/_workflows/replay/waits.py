"""Matches the timers of a replay with the stored waits, so that a wait keeps its end (F4, F8).

A wait has no name, because `anyio.sleep` cannot pass one. A timer is the stored wait of its kind with

1. the same start and length; or else
2. the same start and position, if as many waits have started then as before, and none has changed its position; or else
3. the same length, if there is only one such timer and one such wait.

By rule 2, another sleep in the place of a running one takes over its end. That looks like a new length, so it gives only a
warning (`StoredWaits.resized_sleep`). If a later sleep has the stored length, the workflow pauses (`StoredWaits.repeated`).
"""

from collections import defaultdict
from collections.abc import Callable, Hashable
from operator import attrgetter
from typing import Final

from casty_trio._workflows.loop.timers import Handle, LoopTimers
from casty_trio._workflows.records import JournalEntry, Wait

_BY_START: Final = attrgetter("is_timeout", "start")
_BY_LENGTH: Final = attrgetter("is_timeout", "length")


class StoredWaits:
    """The waits that are running according to the journal, and the timers of one execution that stand for them."""

    def __init__(self, timers: LoopTimers) -> None:
        self._timers = timers
        self._count = 0
        self._unfound: dict[int, Wait] = {}
        self._found: dict[int, tuple[Wait, Handle]] = {}
        self._resized: dict[int, Wait] = {}  # sleeps that the code gave another length than the journal when they fired

    def read(self, entry: JournalEntry) -> None:
        """Take over the waits that have started and ended with ``entry``, after a replay has applied it."""
        for number in entry.ended_waits:
            self._unfound.pop(number, None)
            if number in self._found:
                self._timers.release(self._found.pop(number)[1])
            if number not in entry.resized_waits:  # it was over before the code changed
                self._resized.pop(number, None)
        if entry.is_forced:
            self._resized.clear()
        for wait in entry.waits:
            self._count += 1
            self._unfound[self._count] = wait
        self.match()

    def write(self, entry: JournalEntry) -> None:
        """Note in ``entry`` which waits have started and ended since the previous one."""
        timers = self._timers
        if timers.ended or self._unfound:
            entry.ended_waits = (*self._unfound, *timers.ended)
            entry.resized_waits = tuple(number for number in timers.ended if number in self._resized)
            for number in timers.ended:
                del self._found[number]
            timers.ended.clear()
            self._unfound.clear()
        if timers.new:
            entry.waits = tuple(Wait(each.start, each.time, each.is_timeout) for each in timers.new)
            for wait, handle in zip(entry.waits, list(timers.new), strict=True):
                self._count += 1
                self._bind(self._count, wait, handle)
        entry.timers = len(self._found)

    def match(self) -> None:
        """Give the stored ends to the new timers that stand for stored waits."""
        if not (self._unfound and self._timers.new):
            return
        for numbers, handles in self._groups(_BY_START):
            for handle, number in self._pairs(numbers, handles).items():
                self._bind(number, self._unfound.pop(number), handle)
        for numbers, handles in self._groups(_BY_LENGTH):
            if len(numbers) == len(handles) == 1:
                self._bind(numbers[0], self._unfound.pop(numbers[0]), handles[0])

    def _groups(self, key: Callable[[Wait | Handle], Hashable]) -> list[tuple[list[int], list[Handle]]]:
        groups = defaultdict[Hashable, tuple[list[int], list[Handle]]](lambda: ([], []))
        for number, wait in self._unfound.items():
            groups[key(wait)][0].append(number)
        for handle in self._timers.new:
            groups[key(handle)][1].append(handle)
        return list(groups.values())

    def _pairs(self, numbers: list[int], handles: list[Handle]) -> dict[Handle, int]:
        """Apply rules 1 and 2 to waits and timers that have started at the same time."""
        by_length = defaultdict[float, list[int]](list)
        for number in reversed(numbers):
            by_length[self._unfound[number].length].append(number)
        if len(numbers) == len(handles):
            in_order = dict(zip(handles, numbers, strict=True))
            lengths = [(handle.length, self._unfound[number].length) for handle, number in in_order.items()]
            if {new for new, old in lengths if new != old}.isdisjoint(old for new, old in lengths if new != old):
                return in_order
        return {handle: equals.pop() for handle in handles if (equals := by_length[handle.length])}

    def _bind(self, number: int, wait: Wait, handle: Handle) -> None:
        self._found[number] = wait, handle
        self._timers.bind(handle, number, wait.end)

    def take_due(self, time: float) -> list[Handle]:
        """Return the timers of the stored waits that end at ``time``. The caller fires them."""
        handles = [each for each in self._timers.at(time) if each.number]
        for handle in handles:
            wait = self._found[handle.number][0]
            if not wait.is_timeout and wait.length != handle.length:
                self._resized[handle.number] = wait
        return handles

    def lost(self) -> list[Wait]:
        """Return the running waits for which the replayed code does not wait."""
        return [*self._unfound.values(), *(self._found[number][0] for number in self._timers.ended)]

    def resized_sleep(self) -> Wait | None:
        """Return the running sleep that ends last among those to which the replayed code gives another length, if any."""
        resized = [wait for wait, handle in self._found.values() if not wait.is_timeout and wait.length != handle.length]
        return max(resized, key=attrgetter("end"), default=None)

    def added_sleep(self) -> Handle | None:
        """Return the earliest sleep that the journal does not have, if any."""
        return min((each for each in self._timers.new if not each.is_timeout), key=Handle.when, default=None)

    def repeated(self) -> Wait | None:
        """Return a stored sleep that has served a sleep of another length, while a new one has exactly its length."""
        if not self._resized:
            return None
        lengths = {each.length for each in self._timers.new if not (each.is_timeout or each.is_absolute)}
        return next((each for each in self._resized.values() if each.length in lengths), None)
