"""``history`` and ``follow``: iterators over the events of one entity.

An iterator has only the number of its last event. It asks for the page after this number, so it can repeat each request, on
any node. At the end of the events, a follower asks the owner of the shard, which replies after the next commit.

The numbers skip, so they do not show that events are missing. Each page has the facts for that: see `StoredHistory`.

A topic would not do: all nodes would keep each subscription, and a reader would have to hold it between two steps.
"""

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Self, TypeVar

from anyio.lowlevel import checkpoint

from casty_trio._base.validation import check_count, check_event_classes
from casty_trio._durable.engine.events.classes import EventClasses
from casty_trio._durable.entities.messages import ReadEvents
from casty_trio._durable.entities.proxy import EntityTarget
from casty_trio._stores.records import LAST_POSITION, StoredHistory
from casty_trio.errors import DecodeError, EventsDeletedError, SystemClosedError, UnknownActorError

T = TypeVar("T")


class EntityEvents(AsyncIterator[tuple[int, T]]):
    """Iterates over the events of one entity with their numbers. Only the iterator keeps its position, and no node does.

    Parameters:
        target: the entity.
        types: the classes of the events that it returns.
        after: the number of the last event that the program has; 0 for none.
        follows: whether it waits for new events. Otherwise, it ends with those that were stored when the iteration started.
        reports_deletion: whether it raises `EventsDeletedError` for a deleted entity also if it has returned all its events.
        wait_stored: awaited before the first read. A method of a pipelined entity starts before earlier events are stored.
    """

    def __init__(
        self,
        target: EntityTarget,
        types: tuple[type[T], ...],
        after: int,
        *,
        follows: bool,
        reports_deletion: bool = False,
        wait_stored: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        check_event_classes(types)
        check_count("after", after, 0, LAST_POSITION)
        self._target = target
        self._classes = EventClasses(target.gateway.codec, types)
        self._follows = follows
        self._reports_deletion = reports_deletion
        self._wait_stored = wait_stored
        self._after = after  # the number up to which all events were returned or skipped
        self._until = LAST_POSITION
        self._events: deque[tuple[int, bytes]] = deque()
        self._has_read = False
        self._was_empty = after == 0  # whether the last page has found no state
        self._end_revision: int | None = None  # the revision of the last page, if that page had the newest event

    def __repr__(self) -> str:
        return f"<events of {self._name} after {self._after}>"

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[int, T]:
        await checkpoint()
        while True:
            if not self._events:
                await self._read_page()
                continue
            number, stored = self._events[0]
            found = self._decode(number, stored)  # if it raises, the next step does so again
            self._after = self._events.popleft()[0]
            if found:
                return number, found[0]

    @property
    def _name(self) -> str:
        return f"{self._target.type.name}/{self._target.id}"

    def _decode(self, number: int, stored: bytes) -> list[T]:
        """Decode an event, and return it in a list. The list is empty if the reader has not selected its class."""
        try:
            return self._classes.decode(stored, self._target.gateway.log)
        except DecodeError as error:
            raise DecodeError(f"the event {number} of {self._name} cannot be read: {error}") from error

    async def _read_page(self) -> None:
        """Ask for the next events. A cancellation or an error changes nothing."""
        if not self._follows and (self._end_revision is not None or self._after >= self._until):
            raise StopAsyncIteration
        if self._wait_stored is not None and not self._has_read:
            await self._wait_stored()

        target = self._target
        after = self._after
        seen = self._end_revision
        try:
            page: StoredHistory = await target.gateway.query(
                target.type.name, target.id, ReadEvents(after, seen), is_known=self._has_read, needs_owner=seen is not None
            )
        except UnknownActorError:
            raise target.not_served() from None
        except SystemClosedError:
            if self._follows and self._has_read:
                raise StopAsyncIteration from None
            raise

        if self._events or self._after != after:  # another task has used this iterator meanwhile
            return
        if self._has_read or after:
            self._check_complete(page)

        # A reader that does not follow ends at the revision of its first page. Otherwise, a busy entity could keep it going
        # forever.
        if not (self._follows or self._has_read):
            self._until = page.revision
        self._events.extend((number, event) for number, event in page.events if number <= self._until)
        last_number, _ = self._events[-1] if self._events else (page.revision, b"")
        is_at_end = last_number == page.revision

        self._end_revision = page.revision if is_at_end else None
        self._after = max(after, page.deleted, 0 if page.is_empty else page.origin)
        self._has_read = True
        self._was_empty = page.is_empty

    def _check_complete(self, page: StoredHistory) -> None:
        """Raise an `EventsDeletedError` if events may be missing between the last one read and the new ``page``."""
        if self._after < page.deleted:
            reason = f"those up to {page.deleted} were deleted"
        elif self._after < page.origin and not self._was_empty:  # the store has removed the row, with its `deleted`
            reason = "the entity was deleted"
        elif self._reports_deletion and page.is_empty and not self._was_empty:
            reason = "the entity has no state any more"
        elif self._after > page.revision:
            reason = "it has never had this number, or the store has lost changes"
        else:
            return
        raise EventsDeletedError(
            f"the events of {self._name} cannot continue after {self._after}, because {reason}: drop what you have built "
            "from them, and start again with after=0"
        )
