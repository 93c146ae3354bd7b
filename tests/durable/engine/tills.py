"""Event-sourced tills, and a read model of their sales."""

import math
from dataclasses import dataclass
from typing import Any

from casty_trio import ActorContext, Behavior, Behaviors, PersistedEvent, SnapshotEvery


@dataclass(frozen=True)
class Sold:
    number: int


def till(entity_id: str | None = None, *, retention: float = math.inf) -> Behavior[int]:
    """Stores each number as an event, with a snapshot after ten. 0 deletes the state."""

    def on_command(ctx: ActorContext[int], sales: int, number: int) -> Behavior[int]:
        return Behaviors.persisted([Sold(number)]) if number else Behaviors.deleted()

    def on_event(sales: int, event: Sold) -> int:
        return sales + 1

    return Behaviors.event_sourced(
        initial_state=0,
        on_command=on_command,
        on_event=on_event,
        entity_id=entity_id,
        snapshot_policy=SnapshotEvery(10),
        tags=lambda event: ["odd"] if event.number % 2 else [],
        event_retention=retention,
    )


def till_entity(entity_id: str) -> Behavior[int]:
    return till()


def sell(ref: Any, first: int, last: int) -> None:
    for number in range(first, last + 1):
        ref.tell(number)


class Sales:
    """A read model that lists all numbers that it gets.

    Attributes:
        refused: its handler fails for this number.
    """

    def __init__(self, refused: int = 0) -> None:
        self.numbers: list[int] = []
        self.refused = refused

    def add(self, stored: PersistedEvent[Sold]) -> None:
        if stored.event.number == self.refused:
            raise ConnectionError("the table is away")
        self.numbers.append(stored.event.number)

    def projection(self, tag: str | None = None) -> Behavior[Any]:
        return Behaviors.projection(self.add, Sold, tag=tag, on_reset=self.numbers.clear)
