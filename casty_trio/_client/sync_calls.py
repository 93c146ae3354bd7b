"""The parts of blocking calls that `SyncClient` shares with its handles of workflows."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextvars import Context
from dataclasses import dataclass
from typing import Final, Protocol

from casty_trio.errors import CastyError

context_copiers: Final[list[Callable[[Context], object]]] = []
"""Functions that copy values of the calling thread into the context of each call. Workflows add theirs when they load."""


class SyncCaller[C](Protocol):
    """A `SyncConnection`, for code that needs only the part ``C`` of its client."""

    def call[T](
        self, function: Callable[[C], Awaitable[T]], connect_timeout: float | None = None, *, needs_node: bool = True
    ) -> T: ...


@dataclass(eq=False, repr=False)
class SyncIterator[C, K, T](Iterator[tuple[K, T]]):
    """A blocking iterator over an async iterator of the client, such as that of ``find``. Items are (key, value) pairs.

    After a fork or Ctrl-C, it creates a new async iterator that continues after the last key.
    """

    _connection: SyncCaller[C]
    _start: Callable[[C, K], AsyncIterator[tuple[K, T]]]
    _after: K
    needs_node: bool = True
    _source: tuple[C, AsyncIterator[tuple[K, T]]] | None = None

    def __next__(self) -> tuple[K, T]:
        try:
            pair = self._connection.call(self._read, needs_node=self.needs_node)
        except BaseException as error:
            if not isinstance(error, CastyError):  # the async iterator may have delivered a pair that nobody has got
                self._source = None
            raise
        if pair is None:
            raise StopIteration
        self._after = pair[0]
        return pair

    async def _read(self, client: C) -> tuple[K, T] | None:
        source = self._source
        if source is None or source[0] is not client:
            source = self._source = client, self._start(client, self._after)
        return await anext(source[1], None)
