"""Reads queues and schedules from the store, without starting their entities."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Final

from casty_trio._base.failures import shortened
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._node.monitoring.inspector_results import QueueList, ScheduleList, ScheduleRow
from casty_trio._node.monitoring.metrics.reports import QueueReport
from casty_trio._node.monitoring.requests import GetSchedules
from casty_trio._stores.state_index import StatePage, StateQuery
from casty_trio._stores.state_store import StateStore, is_storable
from casty_trio._workflows.queues.records import QUEUE_TYPE, Limits, QueueState
from casty_trio._workflows.schedules.records import SCHEDULE_TYPE, ScheduleState

MAX_QUEUES: Final = 200
"""The number of queues that are shown. Their names are labels of metrics."""


class StoredJobs:
    """The queues and schedules in a store. The methods raise the errors of the store, and have no time limit."""

    def __init__(self, store: StateStore, gateway: EntityGateway) -> None:
        self._store = store
        self._gateway = gateway

    async def queues(self, declared: Mapping[str, Limits]) -> QueueList:
        """Read the limits and lengths of all queues.

        ``declared`` has the queues of the served workflow classes, by name. They are listed even if they are not stored yet.
        """
        self._gateway.codec.declare(QueueState)
        page = await self._store.find(StateQuery(QUEUE_TYPE, limit=MAX_QUEUES)) or StatePage()
        states = {name: QueueState(limits) for name, limits in declared.items()}
        states |= {name: self._gateway.codec.decode(stored) for name, stored in page.states}
        now = self._gateway.runtime.env.wall_time()
        return QueueList(tuple(_queue_report(name, states[name], now) for name in sorted(states)[:MAX_QUEUES]))

    async def schedules(self, request: GetSchedules) -> ScheduleList:
        """One page of the schedules, in the order of their names."""
        if not (is_storable(request.prefix) and is_storable(request.after)):
            return ScheduleList()
        self._gateway.codec.declare(ScheduleState)
        query = StateQuery(SCHEDULE_TYPE, prefix=request.prefix, after=request.after, limit=request.limit)
        page = await self._store.find(query) or StatePage()
        states: dict[str, ScheduleState] = {name: self._gateway.codec.decode(stored) for name, stored in page.states}
        return ScheduleList(tuple(_schedule_row(name, state) for name, state in states.items() if state.exists), page.after)


def _queue_report(name: str, state: QueueState, now: float) -> QueueReport:
    oldest = now if state.oldest is None else state.oldest
    return QueueReport(
        name=name,
        limit=state.limits.limit,
        limit_per_key=state.limits.limit_per_key,
        is_overridden=bool(state.overrides),
        is_paused=state.is_paused,
        queued=state.queued,
        running=state.running,
        paused=state.paused,
        admitted=state.admitted,
        oldest_queued=max(0.0, now - oldest),  # the times come from the clock of another node
        standstill=max(0.0, now - max(oldest, state.last_admitted or 0.0)),
    )


def _schedule_row(name: str, state: ScheduleState) -> ScheduleRow:
    info = state.info(name)
    return ScheduleRow(
        name,
        info.workflow,
        shortened(str(info.when)),
        is_declared=info.is_declared,
        is_paused=info.is_paused,
        last_run=_seconds(info.last_run),
        last_workflow_id=info.last_workflow_id,
        next_run=_seconds(info.next_run),
        started=info.started,
        skipped=info.skipped,
    )


def _seconds(time: datetime | None) -> float | None:
    return None if time is None else time.timestamp()
