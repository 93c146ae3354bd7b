"""Reads the events of single actors for ``history`` and ``follow``, and lets readers wait for the next commit.

All events come from the store. A commit only wakes the readers of its actor, so a missed or repeated wake-up cannot lose or
repeat an event. Readers that wake together share one query. One query runs at a time, so readers hardly delay commits.
"""

from functools import partial
from typing import Final

import anyio

from casty_trio._durable.engine.store_calls import BatchedCalls, StoreCalls
from casty_trio._stores.records import StoredHistory

PAGE_EVENTS: Final = 500
"""The largest number of events in one reply."""

PAGE_BYTES: Final = 256 * 1024
"""The maximum bytes of the events in one reply. A single event may be larger.

Half of the size limit for a message applies instead, if that is lower.
"""


class _Readers:
    """The tasks that read the events of one actor, or wait for them.

    Attributes:
        count: their number.
        reading: the number of tasks that wait for a query of the store, and not for the next commit.
        queries: the number of queries that have started.
        last: the last query, for other tasks to reuse: its number, the revision after which it has read, and its result.
            None while no task is reading.
    """

    __slots__ = ("committed", "count", "last", "queries", "reading", "turn")

    def __init__(self) -> None:
        self.count = self.reading = self.queries = 0
        self.last: tuple[int, int, StoredHistory] | None = None
        self.committed = anyio.Event()
        self.turn = anyio.Lock(fast_acquire=True)


class Histories:
    """Reads pages of the events of single actors, and lets followers wait for the next commit.

    Parameters:
        calls: calls the store.
        max_message: the limit for a message, in bytes.
    """

    def __init__(self, calls: StoreCalls, max_message: int) -> None:
        self._calls = calls
        self._size = min(PAGE_BYTES, max_message // 2)
        self._readers: dict[tuple[str, str], _Readers] = {}
        self._queries = BatchedCalls[tuple[str, str, int], StoredHistory](self._query, lambda request: request[:2], 1)

    async def read(self, kind: str, entity_id: str, after: int, seen: int | None) -> StoredHistory:
        """Return the next events of an actor. This waits while the store is unavailable.

        Parameters:
            kind: the name of its type.
            entity_id: its id.
            after: the number of the last event that the caller has.
            seen: the revision of the caller's last result. If nothing has happened since, the call waits for a commit on
                this node. With None, it does not wait.

        Raises:
            StoreUnavailableError: the store keeps refusing the query, for example because a row is damaged.
        """
        key = kind, entity_id
        readers = self._readers.get(key) or self._readers.setdefault(key, _Readers())
        readers.count += 1
        try:
            while True:
                committed = readers.committed  # before the query, which may miss a commit that ends meanwhile
                history = await self._share_query(readers, key, after)
                if history.events or history.revision != seen or history.deleted > after:
                    return history
                await committed.wait()
        finally:
            readers.count -= 1
            if not readers.count:
                del self._readers[key]

    def wake(self, key: tuple[str, str]) -> None:
        """Wake the readers that wait for new events of an actor, so that they query the store again."""
        readers = self._readers.get(key)
        if readers is not None:
            readers.committed.set()
            readers.committed = anyio.Event()

    async def _share_query(self, readers: _Readers, key: tuple[str, str], after: int) -> StoredHistory:
        """Read the events of the actor ``key`` after the revision ``after``.

        Concurrent calls with the same ``after`` share one query. A call never gets the result of a query that has started
        before the call.
        """
        earlier = readers.queries
        readers.reading += 1
        try:
            async with readers.turn:
                if readers.last is None or readers.last[0] <= earlier or readers.last[1] != after:
                    readers.queries += 1
                    readers.last = readers.queries, after, await self._queries.get((*key, after))
                return readers.last[2]
        finally:
            readers.reading -= 1
            if not readers.reading:
                readers.last = None

    async def _query(self, requests: list[tuple[str, str, int]]) -> list[StoredHistory]:
        [request] = requests
        events = min(PAGE_EVENTS, self._size // 32)  # their numbers need room, too
        return [await self._calls.attempt("history", partial(self._calls.store.history, *request, events, self._size))]
