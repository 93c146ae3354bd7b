"""The ids of running entities in alphabetical order, so that a page of them need not read all ids of its type."""

import heapq
from bisect import bisect_left
from collections.abc import Iterator
from itertools import groupby, islice, takewhile
from typing import Final

from anyio.lowlevel import checkpoint

from casty_trio._cluster.sharding.entities.local_entities import EntityChildren
from casty_trio._monitoring.actor_activity import CELLS_PER_BATCH

INDEX_LIFETIME: Final = 60.0
"""Seconds for which a node keeps an index. It has the ids of stopped entities, too, and so only grows."""


class RunningIds:
    """An index of the entities of one sharded type on this node.

    It consists of sorted batches, because sorting a million ids together would block the event loop.
    """

    def __init__(self, entities: EntityChildren) -> None:
        self._entities = entities
        self._starts = 0  # the value of `EntityChildren.starts` at the last update
        self._unsorted: list[str] = []
        self._batches: list[list[str]] = []

    async def first(self, count: int, prefix: str, after: str) -> list[str]:
        """Return the first ``count`` ids that start with ``prefix``, and are greater than ``after``."""
        await self._update()

        lowest = max(prefix, f"{after}\0")  # no string lies between ``after`` and this one
        merged = heapq.merge(*(_ids_from(lowest, batch) for batch in self._batches))
        matching = takewhile(lambda each: each.startswith(prefix), merged)
        # An entity that has started again is in several batches.
        running = (each for each, _ in groupby(matching) if each in self._entities.targets)
        return list(islice(running, count))

    async def _update(self) -> None:
        # A dict keeps the order of insertion, so the entities that have started since the last update are at its end.
        self._unsorted += islice(reversed(self._entities.targets), self._entities.starts - self._starts)
        self._starts = self._entities.starts

        while self._unsorted:
            self._batches.append(sorted(self._unsorted[-CELLS_PER_BATCH:]))
            del self._unsorted[-CELLS_PER_BATCH:]
            await checkpoint()


def _ids_from(lowest: str, batch: list[str]) -> Iterator[str]:
    return map(batch.__getitem__, range(bisect_left(batch, lowest), len(batch)))
