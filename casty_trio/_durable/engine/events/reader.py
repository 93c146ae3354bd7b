"""Reads the events of all event-sourced actors in the order of their commits, for read models.

The store numbers the events in this order; see `StateStore.events`.
"""

from collections import deque
from collections.abc import AsyncIterator
from functools import partial
from typing import Final, Self, TypeVar

import anyio
from anyio.lowlevel import checkpoint

from casty_trio._actors.behaviors.projection import PersistedEvent
from casty_trio._base.logs import ThrottledLogger
from casty_trio._base.validation import refuse
from casty_trio._durable.engine.events.classes import EventClasses
from casty_trio._durable.engine.store_calls import EVENT_BATCH, StoreCalls, checked_list
from casty_trio._stores.records import StoredEvent
from casty_trio._stores.state_store import MAX_KEY_BYTES, StateStore, is_storable
from casty_trio._stores.system_records import DELETED_EVENTS, decode_record
from casty_trio._wire.serialization.stored.state_codec import StateCodec, decode_row
from casty_trio.errors import DecodeError, StateVersionError, SystemClosedError

T = TypeVar("T")

INTERVAL: Final = 0.25
"""Seconds between two queries for new events."""

NEWER_INTERVAL: Final = 1.0
"""Seconds between two attempts to read an event of a newer version."""

NEWER: Final = "readers wait: an event of the class %r is stored in a newer version; update this node"
MISSED: Final = "a reader after position %d may miss events: the event_retention of %s has deleted some up to position %d"


def check_tag(tag: str | None) -> None:
    """Raise a `SettingsError` if no store can keep the tag that a reader selects."""
    if tag is not None and not is_storable(tag):
        refuse("tag", tag, f"a string of at most {MAX_KEY_BYTES} bytes without NUL characters")


class EventReader(AsyncIterator[PersistedEvent[T]]):
    """The iterator of `ActorSystem.persisted_events`.

    Parameters:
        calls: calls the store.
        codec: decodes the events.
        types: the classes of the events that it returns.
        tag: only events with this tag; None for all events.
        after: position of the last event that the program has handled; 0 for none.
        follow: whether to wait for new events after the newest one.
        log: gets a warning for each class whose events cannot be read here. If the class is unknown, they are skipped. If a
            newer version of the program has stored them, the reader waits until the node is updated. It also gets a
            warning if a retention has deleted events that the reader has not reached.
    """

    def __init__(
        self,
        calls: StoreCalls,
        codec: StateCodec,
        types: tuple[type[T], ...],
        tag: str | None,
        after: int,
        follow: bool,
        log: ThrottledLogger,
    ) -> None:
        codec.codec.register(*types)  # a restarted program starts its projections again
        self._classes = EventClasses(codec, types)
        self._calls = calls
        self._tag = tag
        self._after = after  # the position of the last event that was returned or skipped
        self._follow = follow
        self._log = log
        self._found: deque[StoredEvent] = deque()
        self._missed: dict[str, int] = {}  # the highest deleted position in the log, for each kind

    @property
    def position(self) -> int:
        """The position up to which all events were returned or skipped."""
        return self._after

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> PersistedEvent[T]:
        await checkpoint()
        while True:
            if not self._found:
                await self._read_more()
                continue

            # The event is only removed once it is decoded, so that an error does not skip it.
            stored = self._found[0]
            try:
                events = self._classes.decode(stored.event, self._log)
            except StateVersionError:  # must not end the node during a rolling deploy
                name, _, _ = decode_row(stored.event)
                self._log.warning(name, NEWER, name)
                self._found.clear()
                await anyio.sleep(NEWER_INTERVAL)
                continue
            except DecodeError as error:  # the next call fails again
                actor = f"{stored.kind}/{stored.entity_id}"
                raise DecodeError(f"the event of {actor} at position {stored.position} cannot be read: {error}") from error

            self._take_first()
            if events:
                return PersistedEvent(events[0], stored.position, stored.kind, stored.entity_id, stored.revision, stored.at)

    async def _read_more(self) -> None:
        """Read the next events. If there are none, wait a moment.

        Raises:
            StopAsyncIteration: the system has stopped, or the reader has reached the newest event and does not follow.
        """
        try:
            await self._calls.retry(partial(self._query, self._calls.store))
        except SystemClosedError:
            raise StopAsyncIteration from None
        if not self._found:
            if not self._follow:
                raise StopAsyncIteration
            await anyio.sleep(INTERVAL)

    async def _query(self, store: StateStore) -> None:
        """Fetch the next batch of events, and warn if a retention has deleted events that this reader has not reached."""
        last = 0 if self._tag is None else await store.last_position()
        found = await checked_list(store.events, self._tag, self._after, EVENT_BATCH, of=StoredEvent)
        deleted = decode_record(await store.read(*DELETED_EVENTS), dict[str, int]) or {}
        for kind, position in deleted.items():
            if position > max(self._after, self._missed.get(kind, 0)):
                self._missed[kind] = position
                self._log.warning(("missed", kind, self._after), MISSED, self._after, kind or "an actor", position)
        self._found.extend(found)
        if not found:  # otherwise, a projection with a rare tag would hold back the retention
            self._after = max(self._after, last)

    def _take_first(self) -> None:
        self._after = self._found.popleft().position
