"""Reads workflows from the store, without the classes of the program."""

from __future__ import annotations

from typing import Final

import msgspec

from casty_trio.entities.gateway import EntityGateway
from casty_trio.entities.messages import Raised, Returned
from casty_trio.model.failures import shortened
from casty_trio.monitoring.details import OperationDetail, Value, WorkflowDetail, WorkflowRow, Workflows
from casty_trio.monitoring.requests import GetWorkflows
from casty_trio.monitoring.stored_values import LONGEST_MESSAGE, LONGEST_STATE, bounded_value
from casty_trio.serialization.state_codec import encode, stored_name
from casty_trio.serialization.type_names import wire_name
from casty_trio.stores.state_index import StatePage, StateQuery
from casty_trio.stores.state_store import StateStore, is_storable
from casty_trio.workflows.host import WorkflowHost
from casty_trio.workflows.records import START, JournalEntry, Operation, WorkflowState

MOST_ENTRIES: Final = 50
MOST_OPEN: Final = 20
"""The number of waits that are shown, and again of running steps and of messages."""

LONGEST_REASON: Final = 2_000


class StoredWorkflows:
    """The workflows in a store. The methods raise the errors of the store, and have no time limit."""

    def __init__(self, store: StateStore, gateway: EntityGateway) -> None:
        self._store = store
        self._gateway = gateway

    def decode(self, stored: bytes | None) -> WorkflowState | None:
        """The state of a started workflow; None for any other state."""
        if stored is None or stored_name(stored) != wire_name(WorkflowState):
            return None
        self._gateway.codec.declare(WorkflowState, JournalEntry)
        state: WorkflowState = self._gateway.codec.decode(stored)
        return state if state.run_id else None

    async def state(self, kind: str, workflow_id: str) -> WorkflowState | None:
        """The state of one workflow; None if there is none."""
        row = await self._store.read(kind, workflow_id) if is_storable(kind) and is_storable(workflow_id) else None
        return None if row is None else self.decode(row.state)

    async def page(self, request: GetWorkflows) -> Workflows:
        """See `Inspector.workflows`."""
        if not (is_storable(request.type) and is_storable(request.after)):
            return Workflows()
        wanted = {} if request.status is None else {"status": request.status}
        values = self._gateway.type_of(WorkflowHost).index.wanted_values(wanted)
        query = StateQuery(request.type, values, after=request.after, limit=request.limit)
        page = await self._store.find(query) or StatePage()
        rows = tuple(_row(workflow_id, state) for workflow_id, stored in page.states if (state := self.decode(stored)))
        return Workflows(rows, page.after)

    async def detail(self, kind: str, workflow_id: str, state: WorkflowState) -> WorkflowDetail:
        """All that is stored about one workflow. Only its node has the running steps."""
        decode = self._gateway.codec.decode
        last: list[JournalEntry] = [
            decode(each.event) for each in await self._store.last_events(kind, workflow_id, MOST_ENTRIES)
        ]
        first = last[-1:]
        if first and first[0].operation.key != START:
            first = [decode(each) for _, each in (await self._store.history(kind, workflow_id, 0, 1, 1)).events]
        waits = list(state.waits.values())[:MOST_OPEN]
        return WorkflowDetail(
            _row(workflow_id, state),
            argument=_value(first[0].value, LONGEST_STATE) if first else None,
            result=_value(state.outcome.value, LONGEST_STATE) if isinstance(state.outcome, Returned) else None,
            journal=tuple(
                _entry_detail(each) for each in last[::-1] if (each.operation.kind, each.outcome) != ("backoff", "ok")
            ),
            omitted=max(0, state.entries - len(last)),
            waits=tuple(open_operation(wait.operation, wait.until) for wait in waits),
            inbox=tuple(bounded_value(message, LONGEST_MESSAGE) for _, message in state.inbox[:MOST_OPEN]),
        )


def open_operation(operation: Operation, until: float | None = None) -> OperationDetail:
    """A running step, or a wait."""
    number = operation.key.rpartition("@")[2]
    attempt = 0 if operation.kind != "step" else int(number) if number.isdigit() else 1
    name = shortened(operation.name, LONGEST_MESSAGE)
    return OperationDetail(shortened(operation.key), operation.kind, name, operation.began, attempt, until)


def _entry_detail(entry: JournalEntry) -> OperationDetail:
    kind, value = entry.operation.kind, None
    if entry.value and kind != "start":
        value = (bounded_value if kind == "receive" else _value)(entry.value, LONGEST_MESSAGE)
    error = "" if entry.error is None else _error_text(entry.error)
    detail = open_operation(entry.operation)
    return msgspec.structs.replace(detail, ended=entry.ended, outcome=entry.outcome, value=value, error=error)


def _row(workflow_id: str, state: WorkflowState) -> WorkflowRow:
    waits_for = tuple(shortened(name) for name in state.info().waits_for[:3])
    reason = state.outcome.text if state.status == "cancelled" and isinstance(state.outcome, Raised) else state.reason
    is_cancelling = state.is_cancelled and not state.has_ended
    return WorkflowRow(
        workflow_id, state.status, state.started, state.changed, shortened(reason, LONGEST_REASON), waits_for, is_cancelling
    )


def _value(encoded: bytes, longest: int) -> Value:
    """An argument or a result. They are stored without the name of their class."""
    return bounded_value(encode(("", 1, msgspec.Raw(encoded))), longest)


def _error_text(error: Raised) -> str:
    name = error.classes[0].replace(":", ".").rpartition(".")[2]
    return shortened(
        error.text if name == "StepFailedError" else f"{name}: {error.text}".removesuffix(": "), LONGEST_MESSAGE
    )
