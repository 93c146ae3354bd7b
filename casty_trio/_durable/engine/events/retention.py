"""Deletes old events that no actor and no projection needs any more.

Each node searches the rows of the types that it has spawned with an ``event_retention``. So the search also finds entities
that never run again. Several nodes may delete the same events, which does no harm.

A node records the highest position before it deletes events. So a reader can tell that it may have missed some.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from functools import partial
from typing import TYPE_CHECKING, Final

import anyio

from casty_trio._actors.service_nursery import ServiceNursery
from casty_trio._base.error_text import describe_error
from casty_trio._base.failure_guards import catch_failures
from casty_trio._base.logs import ThrottledLogger
from casty_trio._durable.engine.events.projections import list_projections
from casty_trio._durable.engine.store_calls import BATCH, StoreCalls
from casty_trio._stores.records import StateClaim
from casty_trio._stores.system_records import DELETED_EVENTS, update_record

if TYPE_CHECKING:
    from casty_trio._actors.runtime import ActorRuntime

GRACE: Final = 10.0
"""The minimum seconds between the commit of an event and its deletion, so that readers can get it with any retention."""

MAX_PAUSE: Final = 3600.0
"""The maximum seconds between two searches for old events. The usual pause is about a tenth of the shortest retention."""

PAGE_PAUSE: Final = 1.0
"""Seconds for which the search for old events pauses after each `BATCH` of actors, so that it hardly delays commits."""

WARN_AFTER: Final = 600.0
"""Seconds for which a projection may delay the deletion of events without a warning."""

REMOVE_PROJECTION: Final = "If it is no longer used, run 'python -m casty_trio state projections STORE --remove NAME'"

HELD_BACK: Final = f"old events stay in the store, because the projection %r is %.0f s behind. {REMOVE_PROJECTION}"

DELAYS_ERASURE: Final = f"is behind, so the events of deleted actors stay in the store. {REMOVE_PROJECTION}"


class EventRetention:
    """Deletes the events that are older than the ``event_retention`` of their type or actor, for one system.

    Attributes:
        deleted: the number of events that this system has deleted.
        delaying_projections: the names of the projections that the last `check_erasures` has found.
    """

    def __init__(self, runtime: ActorRuntime, nursery: ServiceNursery, calls: StoreCalls, log: ThrottledLogger) -> None:
        self.deleted: int = 0
        self.delaying_projections: tuple[str, ...] = ()
        self._runtime = runtime
        self._nursery = nursery
        self._calls = calls
        self._log = log
        self._types: dict[str, float] = {}  # the retention of each sharded type, in seconds
        self._actors: dict[str, float] = {}  # that of each actor that is not an entity, by id
        self._is_running = False

    def keep(self, kind: str, entity_id: str, seconds: float) -> None:
        """Set for how long the events of the sharded type ``kind`` are kept; infinity keeps them forever.

        If ``kind`` is empty, this applies to the single actor ``entity_id``. The first finite value starts the task that
        deletes events.
        """
        retentions, name = (self._types, kind) if kind else (self._actors, entity_id)
        if seconds == math.inf:
            retentions.pop(name, None)
            return
        retentions[name] = seconds
        if not self._is_running:
            self._is_running = True
            self._nursery.start_soon(self._run, "old events")

    async def check_erasures(self) -> None:
        """Report the projections that keep an event of a deleted actor in the store, if it is older than `WARN_AFTER`."""
        at = self._runtime.env.wall_time() - WARN_AFTER
        names = await self._calls.retry(partial(self._calls.store.projections_delaying_erasure, at))
        for name in names:
            if name not in self.delaying_projections:
                self._log.warning(("erasure", name), f"the projection %r {DELAYS_ERASURE}", name)
        self.delaying_projections = tuple(names)

    @property
    def _shortest(self) -> float:
        return min((*self._types.values(), *self._actors.values()), default=math.inf)

    async def _run(self) -> None:
        def failed(error: Exception) -> None:
            self._log.warning("retention", "old events cannot be deleted now: %s", describe_error(error))

        while True:
            with catch_failures(failed):
                await self._search()
            await anyio.sleep(min(MAX_PAUSE, 1.0 + self._shortest / 10))

    async def _search(self) -> None:
        """Delete the old events of all actors with a retention."""
        # This reads the rows of each type, and the first events of each row. A search in the table of events would read all
        # old events that have to stay, again and again.
        store = self._calls.store
        last = await self._calls.retry(store.last_position)
        await anyio.sleep(GRACE)
        for kind in list(self._types):
            after = "", ""
            while kind in self._types and (rows := await self._calls.retry(partial(store.states, kind, after, BATCH))):
                await self._delete(kind, [row.entity_id for row in rows], self._types.get(kind, math.inf), last)
                after = kind, rows[-1].entity_id
        groups = defaultdict[float, list[str]](list)
        for entity_id, seconds in self._actors.items():
            groups[seconds].append(entity_id)
        for seconds, ids in groups.items():
            for first in range(0, len(ids), BATCH):
                await self._delete("", ids[first : first + BATCH], seconds, last)

    async def _delete(self, kind: str, ids: list[str], seconds: float, last: int) -> None:
        """Delete the events of some actors that are older than ``seconds``, up to the position ``last``.

        Events stay if an actor needs them to start, or if a projection has not handled them.
        """
        now = self._runtime.env.wall_time()
        for projection in await self._calls.retry(partial(list_projections, self._calls.store, now)):
            last = min(last, projection.position)
            if projection.lag > seconds + WARN_AFTER:
                self._log.warning(("retention", projection.name), HELD_BACK, projection.name, projection.lag)
        while ids:
            ids = await self._calls.retry(partial(self._delete_batch, kind, ids, now - seconds, last))
        await anyio.sleep(PAGE_PAUSE)

    async def _delete_batch(self, kind: str, ids: list[str], at: float, last: int) -> list[str]:
        """Delete one batch of old events of some actors. Returns the ids of the actors that may have more to delete.

        An event is old if its time is not after ``at`` (seconds since 1970), and its position is not after ``last``.
        """
        store = self._calls.store
        limit = BATCH // len(ids)
        first = await store.covered_events(kind, ids, limit)
        old = [event for event in first if event.at <= at and event.position <= last]
        if old:
            highest = max(event.position for event in old)

            def record(deleted: dict[str, int] | None) -> dict[str, int]:
                return {**(deleted or {}), kind: max(highest, (deleted or {}).get(kind, 0))}

            await update_record(store, StateClaim(*DELETED_EVENTS, self._calls.new_number()), dict[str, int], record)
            self.deleted += await store.delete_events([event.position for event in old])
        return [entity_id for entity_id, count in Counter(event.entity_id for event in old).items() if count == limit]
