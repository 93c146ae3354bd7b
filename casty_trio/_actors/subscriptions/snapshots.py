"""`with_snapshots`, which joins the snapshots of a value and its published changes."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Protocol

from casty_trio._base.interfaces.events import Lagged
from casty_trio._base.validation import check_callable


class Versioned(Protocol):
    @property
    def version(self) -> int: ...


def with_snapshots[C: Versioned, S: Versioned](
    changes: AsyncIterator[C | Lagged], load: Callable[[], Awaitable[S]]
) -> AsyncIterator[S | C]:
    """Yield a snapshot of a value, and then each later change, once and in order.

    Snapshots and changes need an attribute ``version``. Each change raises it by one, and it must never go back: a change
    that is not newer than the last item is skipped. If changes may be missing, a new snapshot takes their place.

    Parameters:
        changes: the iterator of `ClusterClient.follow_topic` or `PubSub.follow`. The iteration ends with it.
        load: returns the current snapshot. The iteration raises its errors.

    Examples:
        >>> async with client.follow_topic(topic, Change) as changes:
        ...     async for update in with_snapshots(changes, room.snapshot):
        ...         show(update)
    """
    check_callable("load", load)
    return _Updates(changes, load)


class _Updates[C: Versioned, S: Versioned]:
    """This is no generator, so that a reader need not close it, and can continue after an error or a cancellation."""

    def __init__(self, changes: AsyncIterator[C | Lagged], load: Callable[[], Awaitable[S]]) -> None:
        self._changes = changes
        self._load = load
        self._version: int | None = None  # None while the reader needs a snapshot

    def __aiter__(self) -> AsyncIterator[S | C]:
        return self

    async def __anext__(self) -> S | C:
        while self._version is not None:
            change = await anext(self._changes)
            # A gap needs no Lagged: after a move, the next node's changes can overtake the last ones of the old node.
            if isinstance(change, Lagged) or change.version > self._version + 1:
                self._version = None
            elif change.version > self._version:
                self._version = change.version
                return change
        snapshot = await self._load()
        self._version = snapshot.version
        return snapshot
