"""Reads workflows from the store, without the classes of the program."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from itertools import islice
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from casty_trio._base.failures import shortened
from casty_trio._durable.entities.gateway import EntityGateway
from casty_trio._durable.entities.messages import Raised, Returned
from casty_trio._node.monitoring.agent_steps import AgentSteps
from casty_trio._node.monitoring.inspector_results import OperationDetail, Value, WorkflowDetail, WorkflowRow, Workflows
from casty_trio._node.monitoring.requests import GetWorkflows
from casty_trio._node.monitoring.stored_values import MAX_MESSAGE_LENGTH, MAX_STATE_LENGTH, bounded_value
from casty_trio._stores.state_index import StatePage, StateQuery
from casty_trio._stores.state_store import StateStore, is_storable
from casty_trio._wire.serialization.stored.state_codec import encode, stored_name
from casty_trio._wire.serialization.types.type_names import wire_name
from casty_trio._workflows.records import (
    MAX_CHARACTERS,
    PLAIN_START,
    JournalEntry,
    OpenOperation,
    Operation,
    Phase,
    StepFailure,
    WorkflowState,
)
from casty_trio._workflows.replay.execution import REMEDY
from casty_trio._workflows.step_retries import STEP_REMEDY
from casty_trio._workflows.workflow_entity import WorkflowEntity
from casty_trio.errors import IndexNotReadyError

MAX_ENTRIES: Final = 50
MAX_OPEN: Final = 20
"""The maximum number of failing steps that are shown for a workflow. The messages in its inbox have the same limit."""

PAGE_ENTRIES: Final = 1_000
PAGE_BYTES: Final = 512 * 1024

EVENT_NAMES: Final = {
    "start": "start",
    "timer": "timer has fired",
    "cancel": "cancellation was requested",
    "resume": "resumed",
    "deploy": "continued with changed code",
}

Openings: TypeAlias = dict[int, tuple[Operation, float]]
"""Operations with the times of their starts, by number."""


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
        """One page of the workflows of a type, in the order of their ids, and optionally with one status."""
        if not (is_storable(request.type) and is_storable(request.after)):
            return Workflows()
        page = await self._find(request.type, request.status, request.after, request.limit) or StatePage()
        rows = tuple(_row(workflow_id, state) for workflow_id, stored in page.states if (state := self.decode(stored)))
        return Workflows(rows, page.after)

    async def unfinished(self, kind: str) -> AsyncIterator[tuple[str, WorkflowState]]:
        """The ids and the states of the workflows of a type whose ``run`` has started, and has not ended."""
        for status in ("queued", "running", "paused"):  # a resumed workflow is queued until it has a place again
            after: str | None = ""
            while after is not None:
                page = await self._find(kind, status, after, PAGE_ENTRIES)
                if page is None:
                    raise IndexNotReadyError(f"the stored states of {kind} have no index of their status: is it a workflow?")
                after = page.after
                for workflow_id, stored in page.states:
                    if (state := self.decode(stored)) and state.has_run:
                        yield workflow_id, state

    async def _find(self, kind: str, status: str | None, after: str, limit: int) -> StatePage | None:
        values = self._gateway.type_of(WorkflowEntity).index.wanted_values({} if status is None else {"status": status})
        return await self._store.find(StateQuery(kind, values, after=after, limit=limit))

    async def journal(self, kind: str, workflow_id: str, state: WorkflowState) -> list[JournalEntry] | None:
        """Read the first ``state.entries`` journal entries; None if the workflow has ended since ``state`` was read."""
        entries = list[JournalEntry]()
        after = 0
        while len(entries) < state.entries:
            events = (await self._store.history(kind, workflow_id, after, PAGE_ENTRIES, PAGE_BYTES)).events
            if not events:
                break
            entries += [self._gateway.codec.decode(event) for _, event in events]
            after = events[-1][0]
        current = await self.state(kind, workflow_id)  # an ended run may have been deleted or replaced between the reads
        return None if current is None or current.has_ended or current.run_id != state.run_id else entries[: state.entries]

    async def detail(self, kind: str, workflow_id: str, state: WorkflowState) -> WorkflowDetail:
        """The progress of one workflow. Of a long journal, it reads only the start and the end."""
        decode = self._gateway.codec.decode
        events = await self._store.last_events(kind, workflow_id, MAX_ENTRIES)
        last: list[JournalEntry] = [decode(each.event) for each in events[::-1]]
        first = last
        if last and last[0].kind != "start":
            history = await self._store.history(kind, workflow_id, 0, PAGE_ENTRIES, PAGE_BYTES)
            first = [decode(event) for _, event in history.events]
        openings = {each.number: (each, entry.at) for entry in (*first, *last) for each in entry.opened}
        omitted = max(0, state.entries - len(last))
        ended = {entry.number for entry in last}
        shown = _shown_operations(state, openings)
        agents = AgentSteps()
        journal = tuple(_entry_details(last, omitted, openings, agents))
        # The journal was read after the state, so it may have the end of an operation that the state lists as open.
        still_open = [agents.describe(_open_detail(each, state, openings)) for each in shown if each.number not in ended]
        if state.timer and not state.has_ended:
            still_open.append(
                OperationDetail("timer", "timer", "delay" if state.pending else "timer", "waiting", until=state.timer)
            )
        argument = state.pending.argument if state.pending else first[0].value if first else None
        return WorkflowDetail(
            _row(workflow_id, state),
            argument=None if argument is None else _value(argument, MAX_STATE_LENGTH),
            result=_value(state.outcome.value, MAX_STATE_LENGTH) if isinstance(state.outcome, Returned) else None,
            journal=journal,
            omitted=omitted,
            open=tuple(still_open),
            omitted_open=max(0, state.open_count - len(shown)),
            last_failure=shortened(state.last_failure, MAX_CHARACTERS) if state.last_failure not in state.reason else "",
            inbox=tuple(bounded_value(each.encoded, MAX_MESSAGE_LENGTH) for each in state.inbox[:MAX_OPEN]),
            usage=state.usage,
            warnings=state.warnings,
        )


def split_remedy(reason: str) -> tuple[str, str]:
    """Split the reason of a paused ``run`` into its cause and the advice. A reason without advice gets a general one."""
    if reason.endswith(REMEDY):
        return _without(REMEDY, reason), REMEDY
    return reason, "Correct the code, and deploy it. A new node tries again by itself; resume() tries immediately"


def _reason_and_remedy(state: WorkflowState) -> tuple[str, str]:
    if state.status == "cancelled" and isinstance(state.outcome, Raised):
        return state.outcome.text, ""
    if state.status != "paused":
        return state.info().reason, ""
    if state.phase is Phase.PAUSED and state.paused_on:
        return split_remedy(state.reason)
    return _without(STEP_REMEDY, state.reason), f"{STEP_REMEDY}. Finished steps do not run again"


def _without(remedy: str, reason: str) -> str:
    return reason.removesuffix(f". {remedy}")


def _row(workflow_id: str, state: WorkflowState) -> WorkflowRow:
    reason, remedy = _reason_and_remedy(state)
    place = state.place.ticket if state.place else state.pending.options if state.pending else PLAIN_START
    return WorkflowRow(
        workflow_id,
        state.status,
        state.started,
        state.changed,
        shortened(reason, MAX_CHARACTERS),
        waits_for=tuple(shortened(name) for name in state.info().waits_for[:3]),
        is_cancelling=bool(state.cancels) and not state.has_ended,
        remedy=remedy,
        parent=None if state.parent is None else (state.parent.type_name, state.parent.workflow_id),
        queue=state.place.ticket.queue if state.place else "",
        key=place.key,
        priority=place.priority,
    )


def _shown_operations(state: WorkflowState, openings: Openings) -> list[OpenOperation]:
    """Select the unfinished operations to display: the oldest ones, and also the steps with failed attempts.

    ``openings`` has the operations that were read from the journal, with their start times, by number.
    """
    shown = {each.number: each for each in state.open}
    for number in islice((number for number in state.failures if number in openings), MAX_OPEN):
        operation, started = openings[number]
        shown[number] = OpenOperation(number, operation.kind, operation.name, started)
    return sorted(shown.values(), key=lambda each: each.number)


def _operation_detail(number: int, name: str, status: str, openings: Openings) -> OperationDetail:
    detail = OperationDetail(f"operation {number}", "", shortened(name, MAX_MESSAGE_LENGTH), status)
    if number not in openings:
        return detail
    operation, started = openings[number]
    arguments = _value(operation.arguments, MAX_MESSAGE_LENGTH) if operation.arguments else None
    if operation.digest:
        arguments = Value("", "(large arguments are not stored)", is_cut=True)
    return replace(
        detail,
        kind=operation.kind,
        started=started,
        arguments=arguments,
        child=operation.target,
        is_compensation=operation.is_compensation,
    )


def _open_detail(operation: OpenOperation, state: WorkflowState, openings: Openings) -> OperationDetail:
    detail = _operation_detail(operation.number, operation.name, "waiting", openings)
    detail = replace(detail, kind=operation.kind, started=operation.started)
    if operation.kind != "step":
        return detail
    failure = state.failures.get(operation.number, StepFailure())
    detail = replace(detail, usage=failure.usage)
    if failure.reason:
        error = shortened(_without(STEP_REMEDY, failure.reason), MAX_MESSAGE_LENGTH)
        return replace(detail, status="paused", attempt=failure.attempts, error=error)
    if operation.limit:  # the summary names it
        return replace(detail, attempt=failure.attempts + 1)
    status = "paused" if state.phase is Phase.PAUSED else "retrying" if failure.due else "running"
    return replace(detail, status=status, attempt=failure.attempts + 1, until=failure.due if status == "retrying" else None)


def _entry_details(
    entries: list[JournalEntry], omitted: int, openings: Openings, agents: AgentSteps
) -> Iterator[OperationDetail]:
    for place, entry in enumerate(entries, omitted + 1):
        if entry.kind in EVENT_NAMES:
            yield OperationDetail(f"entry {place}", entry.kind, EVENT_NAMES[entry.kind], "ok", ended=entry.at)
        elif entry.number:
            detail = _operation_detail(entry.number, entry.name, entry.kind, openings)
            decode = bounded_value if detail.kind == "receive" else _value
            detail = replace(
                detail,
                ended=entry.at,
                attempt=entry.attempts or int(detail.kind == "step"),
                value=decode(entry.value, MAX_MESSAGE_LENGTH) if entry.value else None,
                error="" if entry.error is None else _error_text(entry.error),
                usage=entry.usage,
            )
            yield agents.describe(detail, entry.value)


def _value(encoded: bytes, max_length: int) -> Value:
    """Decode the argument or the result of a workflow or step for display. It is stored without the name of its class."""
    return bounded_value(encode(("", 1, msgspec.Raw(encoded))), max_length)


def _error_text(error: Raised) -> str:
    name = error.classes[0].replace(":", ".").rpartition(".")[2]
    return shortened(
        error.text if name == "StepFailedError" else f"{name}: {error.text}".removesuffix(": "), MAX_MESSAGE_LENGTH
    )
