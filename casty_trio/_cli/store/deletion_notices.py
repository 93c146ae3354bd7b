"""Keeps ``state delete`` from leaving others waiting: the queue, the parent and the watchers of a deleted workflow."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from casty_trio._base.env import Env
from casty_trio._cli.state import BATCH
from casty_trio._cli.store.offline_gateway import offline_gateway
from casty_trio._cli.store.state_messages import visit_messages
from casty_trio._durable.entities.messages import Call, stored_reply
from casty_trio._node.monitoring.formatting import count
from casty_trio._node.monitoring.stored_workflows import StoredWorkflows
from casty_trio._stores.records import StoredMessage
from casty_trio._stores.state_store import StateStore
from casty_trio._workflows.queues.records import QUEUE_TYPE, QueueState, Ticket, leave_message
from casty_trio._workflows.records import Caller, WorkflowState
from casty_trio.errors import CastyError, SettingsError, UnknownWorkflowError

CALLER_ARGUMENTS: Final = {"start_child": "parent", "watch": "watcher"}
"""The methods of `WorkflowEntity` whose callers wait for the outcome, and the parameters that name them."""


class NotifyingDeletion:
    """Deletes actors from a store, and posts the messages that the end of a workflow would have sent."""

    def __init__(self, store: StateStore, env: Env) -> None:
        self._store = store
        self._gateway = offline_gateway(env)
        self._workflows = StoredWorkflows(store, self._gateway)
        self._tickets: list[Ticket] = []

    async def check(self, kind: str, entity_id: str) -> None:
        """Raise a `SettingsError` if the actor is a queue that still has workflows. They would wait for ever without it."""
        if kind != QUEUE_TYPE:
            return
        self._gateway.codec.declare(QueueState)
        # The messages come first: a node that handles one meanwhile moves its ticket into the state.
        has_messages = any(not each.name for each in await self._store.list_messages((kind, entity_id), 0, BATCH))
        row = await self._store.read(kind, entity_id)
        state: QueueState = QueueState() if row is None or row.state is None else self._gateway.codec.decode(row.state)
        if tickets := state.delayed + state.queued + state.running + state.paused:
            raise SettingsError(
                f"the queue {entity_id!r} has {count(tickets, 'workflow')}, which would wait for ever or exceed its limits: "
                "let them end, cancel them, or delete them first"
            )
        if has_messages:
            raise SettingsError(f"messages of workflows wait for the queue {entity_id!r}: let a node handle them first")

    async def delete(self, kind: str, entity_id: str) -> bool:
        """Delete an actor, and return whether it existed. Workflows that wait for it get an `UnknownWorkflowError`."""
        callers = await self._arriving_callers(kind, entity_id)
        state = WorkflowState()
        with suppress(CastyError):  # a damaged state can be deleted, too
            state = await self._workflows.state(kind, entity_id) or state
        if not await self._store.delete(kind, entity_id):
            return False
        if not state.has_ended:
            callers += filter(None, [state.parent, *state.watchers])
        if state.place is not None:
            self._tickets.append(state.place.ticket)
        if callers:
            error = UnknownWorkflowError(f"an operator has deleted the workflow {kind}/{entity_id}")
            reply = self._gateway.codec.encode(self._gateway.errors.encode(error), check=False)
            await self._post([(each.type_name, each.workflow_id, stored_reply(each.call_id, reply)) for each in callers])
        return True

    async def give_places_back(self) -> None:
        """Free the places that the deleted workflows had in their queues.

        Call this after the nodes have stopped the deleted workflows. Otherwise, a queue could exceed its concurrency limit.
        """
        await self._post([(QUEUE_TYPE, ticket.queue, leave_message(ticket)) for ticket in self._tickets])

    async def _arriving_callers(self, kind: str, entity_id: str) -> list[Caller]:
        """Return the workflows that wait for this workflow's result, but are not recorded in its state yet.

        Their requests to start or watch it are still among its stored messages, for example because no node serves its type.
        """
        callers = list[Caller]()

        def add_caller(stored: StoredMessage) -> None:
            with suppress(CastyError, KeyError, msgspec.MsgspecError):  # it is any other message
                if isinstance(call := self._gateway.codec.decode(stored.message), Call):
                    callers.append(msgspec.msgpack.decode(call.arguments[CALLER_ARGUMENTS[call.method]], type=Caller))

        await visit_messages(self._store, (kind, entity_id), add_caller)
        return callers

    async def _post(self, calls: list[tuple[str, str, Call]]) -> None:
        encode = self._gateway.codec.encode_message
        for start in range(0, len(calls), BATCH):
            await self._store.post(
                [StoredMessage(kind, key, encode(call)) for kind, key, call in calls[start : start + BATCH]]
            )
