"""The changes that one method of `WorkflowHost` makes to the journal, the waits and the inbox."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from casty_trio.actors.tracing_switch import untraced
from casty_trio.entities.context import EntityContext
from casty_trio.entities.messages import Raised
from casty_trio.errors import WorkflowInboxFullError
from casty_trio.serialization.state_codec import decode_row
from casty_trio.workflows.journal import Journal, Request
from casty_trio.workflows.observation import trace_of_start
from casty_trio.workflows.records import MOST_BYTES, JournalEntry, Outcome, Wait, WorkflowState

MOST_MESSAGES: Final = 1_000
"""Messages that wait in the inbox of one workflow. They are a part of its state, so each commit writes them."""


class Ledger:
    """One transaction of a workflow's entity.

    Parameters:
        state: the state, which it changes.
        ctx: the context of the entity.
        journal: has the requests and the time.
        set_timer: sets the timer of a wait; takes the key and the seconds.

    Attributes:
        entries: the new entries by key.
    """

    def __init__(
        self, state: WorkflowState, ctx: EntityContext, journal: Journal, set_timer: Callable[[str, float], None]
    ) -> None:
        self.state: WorkflowState = state
        self.entries: dict[str, JournalEntry] = {}
        self._ctx = ctx
        self._journal = journal
        self._set_timer = set_timer

    def record(self, entry: JournalEntry) -> None:
        """Append an entry to the journal."""
        self._ctx.emit(entry)
        self.entries[entry.operation.key] = entry
        self.state.entries += 1
        self.state.shielded = [key for key in self.state.shielded if key != entry.operation.key]
        self.state.changed, self.state.replays = entry.ended, 0

    def end_wait(self, wait: Wait, outcome: Outcome, value: bytes = b"", error: Raised | None = None) -> None:
        """Replace a wait by its entry."""
        self.drop_wait(wait)
        self.record(self._journal.entry_for(wait.operation, outcome, value, error))

    def drop_wait(self, wait: Wait) -> None:
        """Remove a wait and its timer."""
        del self.state.waits[wait.operation.key]
        if wait.until is not None:
            self._ctx.unschedule(wait.operation.key)

    def add_message(self, message: bytes) -> None:
        """Append a message to the inbox, or raise `WorkflowInboxFullError`."""
        state = self.state
        if len(state.inbox) >= MOST_MESSAGES or len(message) + sum(len(each) for _, each in state.inbox) > MOST_BYTES:
            raise WorkflowInboxFullError(
                f"the workflow {self._ctx.id!r} has not received {len(state.inbox)} messages, and keeps at most "
                f"{MOST_MESSAGES} or {MOST_BYTES} bytes: send this one later, or let run receive them"
            )
        state.messages += 1
        state.inbox.append((state.messages, message))

    def record_results(self) -> None:
        """Record the steps and values that are ready."""
        for request in self._journal.requests.values():
            if isinstance(request.result, JournalEntry):
                self.record(request.result)

    def serve_requests(self) -> None:
        """Begin, end or cancel the other operations, as far as that is possible now."""
        for key, request in self._journal.requests.items():
            if key not in self.entries and request.scope is None and request.result is None:
                self._serve(request, self.state.waits.get(key))

    def _serve(self, request: Request, wait: Wait | None) -> None:
        if request.is_cancelled(self.state):
            if wait is None:
                self.record(self._journal.entry_for(request.operation, "cancelled"))
            else:
                self.end_wait(wait, "cancelled")
        elif request.attempt is None:
            wait = wait or self._begin_wait(request)
            if request.classes is not None:
                self._receive(request.classes.selects, wait)
        elif request.is_shielded and request.operation.key not in self.state.shielded:
            self.state.shielded.append(request.operation.key)

    def _begin_wait(self, request: Request) -> Wait:
        wait = self.state.waits[request.operation.key] = Wait(request.operation)
        if request.call is not None:
            recipient, message = request.call
            with trace_of_start(self._journal.cell, self.state) if request.operation.kind == "call" else untraced():
                recipient.tell(message)
        if request.delay < math.inf:
            wait.until = self._journal.now() + request.delay
            self._set_timer(request.operation.key, request.delay)
        return wait

    def _receive(self, selects: Callable[[str], bool | None], wait: Wait) -> None:
        """Only a replay knows the classes of a receive. So its timer just notes which messages have come in time."""
        for place, (number, message) in enumerate(self.state.inbox):
            if wait.last_message is not None and number > wait.last_message:
                break
            if selects(decode_row(message)[0]):
                del self.state.inbox[place]
                self.end_wait(wait, "ok", message)
                return
        if wait.last_message is not None:
            self.end_wait(wait, "timeout")
