"""Reads the store for an `Inspector`.

The calls do not pass `StoreCalls`: they are never repeated, and a failure does not make the store unavailable. A cancelled
call of a database still waits for its thread. So each call has a task, for which nobody waits after the deadline.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import anyio
from msgspec.structs import replace

from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._base.connection_strings import safe_repr
from casty_trio._base.env import Env
from casty_trio._base.error_text import describe_error, shortened
from casty_trio._base.event_loop import current_time
from casty_trio._base.failure_guards import catch_failures
from casty_trio._durable.shared_data import storage
from casty_trio._monitoring.dashboard_records import DashboardRecords
from casty_trio._monitoring.inspector_results import EntityDetail, EventDetail, FailedMessages, StoreDetail, StoredType
from casty_trio._monitoring.requests import CheckSession, FormState, GetFailedMessages
from casty_trio._monitoring.stored_values import MAX_STATE_LENGTH, bounded_value, message_detail
from casty_trio._stores import system_records
from casty_trio._stores.state_store import StateStore, is_storable
from casty_trio.errors import RequestRefusedError, StoreUnavailableError

READ_TIMEOUT: Final = 0.7
CHANGE_TIMEOUT: Final = 5.0

RECORD_TIMEOUT: Final = 2.0
"""Seconds for storing a form or a logout of the dashboard. A client waits a little longer for the reply."""

COUNTING_TIME: Final = 5.0
"""The time limit for counting the stored messages, in seconds. Counting the states has a separate limit of this length."""

QUICK_COUNT: Final = 0.1
"""If counting the contents of the store takes fewer seconds than this, the counts are not cached."""

COUNTING_SHARE: Final = 0.05
"""The largest fraction of the time that is spent on counting the store's contents. Queries reuse the counts meanwhile."""

MAX_EVENT_LENGTH: Final = 2_000
MAX_EVENTS: Final = 20
MAX_MESSAGES: Final = 20
MAX_TYPES: Final = 200
MESSAGE_PAGE: Final = 200
STATE_PAGE: Final = 2_000

_NO_REPLY: Final = "the store has not replied within"

type ReadWorkflow = Callable[[str, str, Mapping[int, str]], Awaitable[EntityDetail | None]]


class StoreView:
    """Reads the store for an `Inspector`, with timeouts. A read reports its failure in ``store_error`` of its result.

    ``read_workflow`` takes the arguments of `entity`, and returns None if they name no workflow.
    """

    def __init__(self, store: StateStore, nursery: ServiceNursery, env: Env, read_workflow: ReadWorkflow) -> None:
        self._store = store
        self._read_workflow = read_workflow
        self._records = DashboardRecords(store, env)
        self._nursery = nursery
        self._count: _Count | None = None
        self._last_count: _Count | None = None

    async def entity(self, kind: str, entity_id: str, node_ids: Mapping[int, str]) -> EntityDetail:
        """Read the stored state, events, timers and messages of an entity, or the progress of a workflow.

        ``kind`` is the name of its type, and ``node_ids`` has the members by their uids.
        """
        if not (is_storable(kind) and is_storable(entity_id)):
            return EntityDetail(kind, entity_id)
        try:
            return await call_within(self._nursery, READ_TIMEOUT, partial(self._read_entity, kind, entity_id, node_ids))
        except StoreUnavailableError as error:
            return EntityDetail(kind, entity_id, store_error=str(error))

    async def _read_entity(self, kind: str, entity_id: str, node_ids: Mapping[int, str]) -> EntityDetail:
        if (workflow := await self._read_workflow(kind, entity_id, node_ids)) is not None:
            return workflow
        row = await self._store.read(kind, entity_id)
        stored = await self._store.list_messages((kind, entity_id), 0, MESSAGE_PAGE)
        events = [] if row is None else await self._store.last_events(kind, entity_id, MAX_EVENTS)
        timers = sorted((each for each in stored if each.name and not each.has_failed), key=lambda each: each.delay)
        messages = [each for each in stored if not each.name or each.has_failed]
        return EntityDetail(
            kind,
            entity_id,
            state=None if row is None or row.state is None else bounded_value(row.state, MAX_STATE_LENGTH),
            revision=0 if row is None else row.revision,
            state_revision=0 if row is None else row.state_revision,
            events=tuple(
                EventDetail(each.revision, each.at, bounded_value(each.event, MAX_EVENT_LENGTH)) for each in events
            ),
            timers=tuple(map(message_detail, timers[:MAX_MESSAGES])),
            messages=tuple(map(message_detail, messages[:MAX_MESSAGES])),
        )

    async def failed_messages(self, request: GetFailedMessages) -> FailedMessages:
        """One page of the stored messages that wait for a retry, or of those that are set aside."""
        read = self._store.set_aside if request.set_aside else self._store.retrying
        limit = request.limit
        try:
            found = await call_within(self._nursery, READ_TIMEOUT, partial(read, request.after, limit + 1))
        except StoreUnavailableError as error:
            return FailedMessages(store_error=str(error))
        return FailedMessages(tuple(map(message_detail, found[:limit])), has_more=len(found) > limit)

    async def contents(self) -> StoreDetail:
        """Return the class and the location of the store, and the numbers of its states and messages by type.

        If counting takes longer than `READ_TIMEOUT`, the result has the numbers of the previous count, or partial numbers.
        """
        # Counting may take longer than a request can wait. So it has its own task, which later requests share.
        if self._count is None or self._count.is_outdated:
            self._last_count, self._count = self._count, _Count(self._store)
            self._nursery.start_soon(self._count.run, "counts the store")
        count = self._count
        detail = StoreDetail(type(self._store).__name__, shortened(safe_repr(self._store)))

        # A count that has read another page meanwhile is only long, and no sign of an unavailable store.
        pages = count.pages
        with anyio.move_on_after(READ_TIMEOUT):
            await count.ended.wait()
        if count.error or not (count.ended.is_set() or count.pages > pages):
            return replace(detail, store_error=count.error or _timeout_text(READ_TIMEOUT))

        if not count.ended.is_set() and self._last_count is not None and not self._last_count.error:
            count = self._last_count

        kinds = [kind for kind in sorted(count.counts) if kind not in (storage.KIND, *system_records.KINDS)]
        types = tuple(StoredType(kind, **count.counts[kind]) for kind in kinds[:MAX_TYPES])
        return replace(detail, types=types, is_partial=not count.is_complete or len(kinds) > MAX_TYPES)

    async def resolve(self, number: int, *, retry: bool) -> None:
        """Retry or discard a message that has failed or was set aside.

        Raises:
            RequestRefusedError: there is no such message.
            StoreUnavailableError: the store has failed. The change may still take effect.
        """
        if not await call_within(self._nursery, CHANGE_TIMEOUT, partial(self._store.resolve, number, retry=retry)):
            raise RequestRefusedError(f"the store has no message {number} that has failed or is set aside")

    async def has_session_ended(self, session: CheckSession) -> bool:
        """Look for a logout from the dashboard. A failure raises `StoreUnavailableError`."""
        return await call_within(self._nursery, READ_TIMEOUT, partial(self._records.has_ended, session))

    async def write_logout(self, key: str) -> None:
        """Store a logout from the dashboard. A failure raises `StoreUnavailableError`."""
        await call_within(self._nursery, RECORD_TIMEOUT, partial(self._records.write_logout, key))

    async def write_form(self, key: str, state: FormState) -> FormState:
        """Set the state of a form, and return the previous one. A failure raises `StoreUnavailableError`."""
        return await call_within(self._nursery, RECORD_TIMEOUT, partial(self._records.write_form, key, state))


async def call_within[T](nursery: ServiceNursery, timeout: float, call: Callable[[], Awaitable[T]]) -> T:
    """Return the result of a call to the store. Raises a `StoreUnavailableError` if it fails or exceeds the timeout."""
    results: list[T] = []
    failures: list[Exception] = []
    ended = anyio.Event()
    deadline = current_time() + timeout

    async def run() -> None:
        with catch_failures(failures.append), anyio.CancelScope(deadline=deadline):
            results.append(await call())
        ended.set()

    nursery.start_soon(run, "inspection of the store")
    with anyio.CancelScope(deadline=deadline):
        await ended.wait()
    if not results:
        reason = describe_error(failures[0]) if failures else _timeout_text(timeout)
        raise StoreUnavailableError(shortened(reason))
    return results[0]


def _timeout_text(timeout: float) -> str:
    return f"{_NO_REPLY} {timeout:g} s"


def is_timeout(store_error: str) -> bool:
    """Whether the ``store_error`` of a result says only that a read took too long. A busy machine is enough for that."""
    return store_error.startswith(_NO_REPLY)


class _Count:
    """Counts the contents of a store once, page by page. Commits continue between the pages.

    Attributes:
        counts: the fields of `StoredType` for each kind, as far as they are counted.
        pages: the number of pages that were read.
        error: the failure that has ended the count; empty if there was none.
    """

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._valid_until = math.inf
        self.counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.pages: int = 0
        self.error: str = ""
        self.is_complete: bool = False
        self.ended: anyio.Event = anyio.Event()

    @property
    def is_outdated(self) -> bool:
        return current_time() >= self._valid_until

    async def run(self) -> None:
        started = current_time()
        failures = list[Exception]()
        with catch_failures(failures.append):
            with anyio.move_on_after(COUNTING_TIME) as messages:
                await self._count_messages()
            with anyio.move_on_after(COUNTING_TIME) as states:
                await self._count_states()
            self.is_complete = not (messages.cancelled_caught or states.cancelled_caught)
        if failures or not self.pages:
            self.error = shortened(describe_error(failures[0])) if failures else _timeout_text(COUNTING_TIME)
        took = current_time() - started
        self._valid_until = started if self.error or took < QUICK_COUNT else started + took / COUNTING_SHARE
        self.ended.set()

    async def _count_messages(self) -> None:
        after = 0
        is_last = False
        while not is_last:
            page = await self._store.list_messages(None, after, MESSAGE_PAGE)
            self.pages += 1
            for each in page:
                field = "set_aside" if each.is_set_aside else "timers" if each.name else "waiting"
                self.counts[each.kind][field] += 1
                after = each.position
            is_last = len(page) < MESSAGE_PAGE

    async def _count_states(self) -> None:
        after = "", ""
        while page := await self._store.states(None, after, STATE_PAGE):
            self.pages += 1
            for each in page:
                self.counts[each.kind]["states"] += 1
                self.counts[each.kind]["bytes"] += each.size
            after = page[-1].kind, page[-1].entity_id
