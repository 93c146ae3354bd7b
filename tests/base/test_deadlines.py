"""Heap of deadlines: order, closed entries and size (L5)."""

import math

from hypothesis import given, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from casty_trio._base.deadlines import DeadlineHeap, ScheduledCall


class Entry:
    """An object with a deadline."""

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.closed = False


@given(st.lists(st.integers(0, 5).map(float) | st.just(math.inf)), st.integers(0, 6))
def test_due_entries_are_sorted_by_deadline(deadlines: list[float], now: int) -> None:
    """L5: entries with equal deadlines keep the order in which they were added."""
    heap: DeadlineHeap[Entry] = DeadlineHeap()
    entries = [Entry(deadline) for deadline in deadlines]
    for entry in entries:
        heap.add(entry.deadline, entry)
    assert heap.due(now) == sorted((entry for entry in entries if entry.deadline <= now), key=lambda entry: entry.deadline)
    assert heap.earliest > now
    assert heap.open == len(heap) == sum(deadline > now for deadline in deadlines)


def test_closed_entries_are_removed_from_the_heap() -> None:
    """L5: so asks that end in time do not use memory until their deadlines."""
    heap: DeadlineHeap[Entry] = DeadlineHeap()
    open_entries = [Entry(5.0) for _ in range(10)]
    for entry in open_entries:
        heap.add(entry.deadline, entry)
    for number in range(10_000):
        entry = Entry(10.0 + number)
        heap.add(entry.deadline, entry)
        entry.closed = True
        assert len(heap) <= 64 + 2 * 11 + 1
    assert heap.open == 10
    assert heap.due(4.0) == []
    assert heap.due(math.inf) == open_entries
    assert (len(heap), heap.earliest) == (0, math.inf)


def test_entry_replaces_a_closed_previous_one() -> None:
    heap: DeadlineHeap[Entry] = DeadlineHeap()
    first = Entry(1.0)
    heap.add(first.deadline, first)
    first.closed = True
    heap.add(2.0, Entry(2.0))
    assert (len(heap), heap.earliest) == (1, 2.0)


class HeapMachine(RuleBasedStateMachine):
    """Compares the heap with a plain list."""

    def __init__(self) -> None:
        super().__init__()
        self.heap: DeadlineHeap[Entry] = DeadlineHeap()
        self.entries: list[Entry] = []
        self.now = 0.0

    @rule(wait=st.integers(0, 9), many=st.sampled_from([1, 1, 80]))
    def add(self, wait: int, many: int) -> None:
        for _ in range(many):
            entry = Entry(self.now + wait)
            self.entries.append(entry)
            self.heap.add(entry.deadline, entry)

    @precondition(lambda self: self.entries)
    @rule(data=st.data())
    def close(self, data: st.DataObject) -> None:
        step = data.draw(st.integers(1, len(self.entries)))
        for entry in self.entries[::step]:
            entry.closed = True
        self.entries = [entry for entry in self.entries if not entry.closed]

    @rule(seconds=st.integers(0, 5))
    def pass_time(self, seconds: int) -> None:
        self.now += seconds
        due = sorted((entry for entry in self.entries if entry.deadline <= self.now), key=lambda entry: entry.deadline)
        assert self.heap.due(self.now) == due
        self.entries = [entry for entry in self.entries if entry.deadline > self.now]

    @invariant()
    def contains_all_open_entries(self) -> None:
        assert self.heap.open == len(self.entries)
        assert self.heap.earliest <= min((entry.deadline for entry in self.entries), default=math.inf)


TestHeap = HeapMachine.TestCase


def test_due_call_can_close_the_next_one() -> None:
    """The heap returns both calls together, and the first one cancels the second."""
    heap: DeadlineHeap[ScheduledCall] = DeadlineHeap()
    executed = list[str]()

    def close_second() -> None:
        second.closed = True
        executed.append("first")

    second = ScheduledCall(2.0, lambda: executed.append("second"))
    heap.add(1.0, ScheduledCall(1.0, close_second))
    heap.add(2.0, second)
    for due in heap.due(2.0):
        due.expire()
    assert executed == ["first"]
