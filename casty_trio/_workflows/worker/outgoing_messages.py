"""The stored messages that a workflow sends: calls, starts and cancellations of children, and replies (F3, F10)."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from casty_trio._actors.cell import ActorCell
from casty_trio._actors.tracing.switch import untraced
from casty_trio._durable.entities.messages import Call, Reply, stored_reply
from casty_trio._wire.serialization.stored.state_codec import encode
from casty_trio._workflows.awaited_calls import CallWork
from casty_trio._workflows.journal import Journal
from casty_trio._workflows.queue_place import new_ticket
from casty_trio._workflows.queues.records import Ticket
from casty_trio._workflows.records import Caller, Operation, WorkflowState
from casty_trio._workflows.replay.execution import Request
from casty_trio._workflows.served_type import ServedType
from casty_trio._workflows.telemetry import trace_of_start


class WorkflowMessenger:
    """Sends the messages of one workflow. They are stored with the commit of the current method."""

    def __init__(self, cell: ActorCell[Any], served: ServedType, workflow_id: str) -> None:
        self._cell = cell
        self._served = served
        self._id = workflow_id

    def send(self, state: WorkflowState, operation: Operation, request: Request, call_id: str) -> None:
        """Send the message of a new operation: call an entity, start a child, or ask for the result of a workflow."""
        work: CallWork = request.work
        ticket: Ticket | None = None
        if operation.kind == "call":
            message = Call(work.method, work.arguments, self._cell.context.self, call_id)
        else:
            caller = Caller(self._served.type.options.name, self._id, call_id, state.held_queues)
            if operation.target is not None and work.queue is not None:
                ticket = new_ticket(self._cell.runtime.env, work.queue, *operation.target, work.start)
            child = {"parent": caller, "options": replace(work.start, ticket=ticket)}
            values = child if operation.kind == "child" else {"watcher": caller}
            message = Call(work.method, work.arguments | {name: encode(each) for name, each in values.items()}, id=call_id)
        with untraced() if operation.kind == "result" else trace_of_start(self._cell, state.trace):
            self._served.entity_ref(*operation.target or (work.type_name, work.entity_id)).tell(message)
        if ticket is not None:
            self._served.places.send("enqueue", ticket)

    def cancel_children(self, journal: Journal, *, force: bool = False) -> None:
        for call_id, number in journal.open_calls.items():
            self.cancel_child(journal.operations[number], call_id, force=force)

    def cancel_child(self, operation: Operation, call_id: str, *, force: bool = False) -> None:
        if operation.target is not None:
            message = Call("cancel_child", {"call_id": encode(call_id), "force": encode(force)}, id=call_id)
            with untraced():
                self._served.entity_ref(*operation.target).tell(message)

    def reply(self, caller: Caller, outcome: Reply) -> None:
        message = stored_reply(caller.call_id, self._served.executions.gateway.codec.encode(outcome, check=False))
        with untraced():
            self._served.entity_ref(caller.type_name, caller.workflow_id).tell(message)
