"""An entity that emits events, for the tests of ``history`` and ``follow``."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TypeVar

import anyio

from casty_trio import Entity, Passivation
from casty_trio._stores.records import StoredHistory
from casty_trio.stores import MemoryStore

T = TypeVar("T")


@dataclass(frozen=True)
class Entry:
    pass


@dataclass(frozen=True)
class Line(Entry):
    amount: int


@dataclass(frozen=True)
class Note(Entry):
    text: str


@dataclass
class Total:
    amount: int = 0


class Statement(Entity[Total], num_shards=6, passivation=Passivation(5.0)):
    async def add(self, amounts: list[int]) -> None:
        for amount in amounts:
            self.state.amount += amount
            self.ctx.emit(Line(amount))

    async def add_quietly(self, amount: int) -> None:
        self.state.amount += amount

    async def note(self, entries: list[str]) -> None:
        for text in entries:
            self.ctx.emit(Note(text))

    async def lines(self) -> list[int]:
        return [line.amount async for _, line in self.ctx.history(Line)]

    async def sleep(self, seconds: float) -> None:
        await anyio.sleep(seconds)

    async def close(self) -> None:
        self.ctx.delete()


class CountingStore(MemoryStore):
    """Counts the queries for events."""

    queries = 0

    async def history(self, kind: str, entity_id: str, after: int, limit: int, size: int) -> StoredHistory:
        self.queries += 1
        return await super().history(kind, entity_id, after, limit, size)


async def collect(events: AsyncIterator[T], into: list[T] | None = None) -> list[T]:
    found = [] if into is None else into
    async for event in events:
        found.append(event)
    return found
