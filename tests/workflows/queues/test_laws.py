"""A queue in sorted rows behind a cache admits the same tickets as a plain model in lists."""

from __future__ import annotations

from collections.abc import Coroutine
from dataclasses import dataclass, field
from typing import Any, TypeVar

import pytest
from hypothesis import given, strategies as st

from casty_trio._workflows.queues import row_cache
from casty_trio._workflows.queues.dequeue_order import DequeueOrder
from casty_trio._workflows.queues.records import Limits, QueueState, Ticket
from casty_trio._workflows.queues.row_cache import RowCache

pytestmark = pytest.mark.extended

T = TypeVar("T")


def finish(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never has to wait."""
    with pytest.raises(StopIteration) as end:
        coroutine.send(None)
    result: T = end.value.value
    return result


class Rows:
    """The items of a store, which lag behind their cache until `commit`."""

    def __init__(self) -> None:
        self.stored: dict[bytes, bytes] = {}
        self.reads = 0
        self.cache = RowCache(self.read)

    async def read(self, starts: list[bytes], limit: int) -> list[list[tuple[bytes, bytes]]]:
        self.reads += 1
        return [sorted(each for each in self.stored.items() if each[0] >= start)[:limit] for start in starts]

    def commit(self) -> None:
        changed = self.stored | dict(self.cache.take_changes())
        self.stored = {key: value for key, value in changed.items() if value is not None}

    def restart(self) -> None:
        self.commit()
        self.cache = RowCache(self.read)


keys = st.builds(bytes, st.lists(st.sampled_from([0, 1, 2, 254]), min_size=1, max_size=3))


@given(
    st.sets(keys), st.lists(st.tuples(st.sampled_from(["put", "delete", "get", "first", "prefetch", "commit"]), keys, keys))
)
def test_cache_behaves_like_a_sorted_dict(initial: set[bytes], operations: list[tuple[str, bytes, bytes]]) -> None:
    rows = Rows()
    rows.stored = dict.fromkeys(initial, b"old")
    model = dict(rows.stored)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(row_cache, "READ_AHEAD", 2)
        for operation, key, other in operations:
            if operation == "put":
                rows.cache.put(key, other)
                model[key] = other
            elif operation == "delete":
                rows.cache.delete(key)
                model.pop(key, None)
            elif operation == "get":
                assert finish(rows.cache.get(key)) == model.get(key)
            elif operation == "first":
                later = [each for each in model.items() if each[0].startswith(key[:1]) and each[0] > other]
                assert finish(rows.cache.first(key[:1], other)) == min(later, default=None)
            elif operation == "prefetch":
                finish(rows.cache.prefetch([key, other]))
            else:
                rows.commit()
    rows.commit()
    assert rows.stored == model


@dataclass
class Model:
    """J1, J2 and J4 in lists. ``turns`` has the lanes that may start a ticket, each with its priority."""

    limits: Limits
    waiting: list[Ticket] = field(default_factory=list)
    running: list[Ticket] = field(default_factory=list)
    paused: list[Ticket] = field(default_factory=list)
    returning: list[Ticket] = field(default_factory=list)
    turns: list[tuple[str | int, int]] = field(default_factory=list)

    def heads(self) -> dict[tuple[str | int, int], Ticket]:
        lanes = {each.key or each.priority: each for each in reversed(self.waiting)}
        held, limit = [each.key for each in self.running + self.paused + self.returning], self.limits.limit_per_key
        free = {lane: each for lane, each in lanes.items() if not (each.key and limit and held.count(each.key) >= limit)}
        return {(lane, each.priority): each for lane, each in free.items()}

    def admit(self) -> list[Ticket]:
        admitted, limit = list[Ticket](), self.limits.limit or 1_000
        while True:
            heads = self.heads()
            self.turns = [each for each in self.turns if each in heads] + [each for each in heads if each not in self.turns]
            if len(self.running) >= limit or not (self.returning or (heads and len(self.paused) < limit)):
                return admitted
            if self.returning:
                admitted.append(self.returning.pop(0))
            else:
                self.turns.remove(turn := max(self.turns, key=lambda each: each[1]))
                self.waiting.remove(heads[turn])
                admitted.append(heads[turn])
            self.running.append(admitted[-1])


limits = st.sampled_from([None, 1, 2, 3])
operations = st.tuples(
    st.sampled_from(["enqueue", "enqueue", "enqueue", "repeat", "leave", "end", "give_way", "come_back", "restart"]),
    st.sampled_from(["", "a", "ab", "b"]),
    st.integers(-1, 1),
    st.integers(0, 50),
)


@given(st.builds(Limits, limits, limits), st.lists(operations, min_size=10, max_size=60))
def test_queue_admits_as_its_model(declared: Limits, steps: list[tuple[str, str, int, int]]) -> None:
    """J1, J2, J3, J4"""
    rows, state, model = Rows(), QueueState(declared), Model(declared)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(row_cache, "READ_AHEAD", 2)
        for number, (operation, key, priority, choice) in enumerate(steps):
            if operation == "restart":
                rows.restart()
            line = DequeueOrder(state, rows.cache, number)
            _apply(line, model, operation, Ticket("queue", f"{number:03}", "Task", "id", key, priority), choice)
            assert finish(line.admit(1_000)) == (model.admit(), False)
            counts = len(model.waiting + model.returning), len(model.running), len(model.paused)
            assert (state.queued, state.running, state.paused) == counts
        for ticket in model.waiting + model.running + model.paused + model.returning:
            finish(DequeueOrder(state, rows.cache, 0).leave(ticket.id))
    rows.commit()
    assert rows.stored == {}


def _apply(line: DequeueOrder, model: Model, operation: str, new: Ticket, choice: int) -> None:
    groups = [model.waiting, model.running, model.paused, model.returning]
    source = {"end": [model.running], "give_way": [model.running], "come_back": [model.paused]}.get(operation, groups)
    candidates = [(group, ticket) for group in source for ticket in group]
    if operation == "enqueue":
        model.waiting.append(new)
        finish(line.enqueue(new))
    elif candidates and operation != "restart":
        group, ticket = candidates[choice % len(candidates)]
        if operation == "repeat":
            finish(line.enqueue(ticket))
            return
        group.remove(ticket)
        {"give_way": model.paused, "come_back": model.returning}.get(operation, []).append(ticket)
        finish(line.leave(ticket.id) if operation in ("leave", "end") else getattr(line, operation)(ticket))


@pytest.mark.parametrize("keys", [1, 1_000])
def test_cost_of_a_job_does_not_grow_with_the_backlog(keys: int) -> None:
    rows, state = Rows(), QueueState(Limits(1, 1))

    def run_job(number: int) -> None:
        line = DequeueOrder(state, rows.cache, 0)
        finish(line.enqueue(Ticket("queue", f"{number:05}", "Task", "id", str(number % keys))))
        if number >= 1_000:
            [ticket], _ = finish(line.admit(1))
            finish(line.leave(ticket.id))

    for number in range(1_000):
        run_job(number)
    rows.restart()
    rows.reads = 0
    run_job(1_000)
    assert rows.reads <= 8
    assert len(rows.cache.take_changes()) <= 10


def test_lanes_of_many_keys_are_read_together() -> None:
    rows, state = Rows(), QueueState(Limits(100, 1))
    tickets = [Ticket("queue", f"{number:05}", "Task", "id", str(hash((number, 1)))) for number in range(1_100)]
    for ticket in tickets[:1_000]:
        finish(DequeueOrder(state, rows.cache, 0).enqueue(ticket))
    rows.restart()
    rows.reads, line = 0, DequeueOrder(state, rows.cache, 0)
    finish(line.prefetch(tickets[1_000], lambda: tickets[1_000:]))
    for ticket in tickets[1_000:]:
        finish(line.enqueue(ticket))
    assert len(finish(line.admit(100))[0]) == 100
    assert rows.reads <= 30  # instead of 200
