"""The journal of a workflow in memory, and the requests of its tasks that have no entry yet.

A task adds a `Request`, and waits. `WorkflowHost` looks at all requests in each of its methods, and stores what is ready.
After the commit, `Journal.on_stored` wakes the task. So a failed method loses nothing, and tasks see only stored results.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Final

import anyio
import msgspec

from casty_trio.actors.cell import ActorCell
from casty_trio.actors.hosted_actor import HostedActor
from casty_trio.actors.mailbox import PipedResult
from casty_trio.durable.event_classes import EventClasses
from casty_trio.entities.messages import Call, Raised
from casty_trio.event_loop import StopScope
from casty_trio.model.ref import ActorRef
from casty_trio.workflows.observation import count_attempt
from casty_trio.workflows.records import JournalEntry, Operation, Outcome, WorkflowState

ADVANCE: Final = PipedResult(Call("advance", {}, id="advance"))


class PauseReason(msgspec.Struct, frozen=True):
    """The reason why a workflow cannot continue, and the exception for the log."""

    reason: str
    error: BaseException | None = None


class Request(msgspec.Struct, eq=False):
    """An operation that has no entry yet.

    Attributes:
        may_cancel: whether it ends with the outcome ``cancelled`` if the workflow is cancelled.
        delay: the seconds of a sleep, or the timeout of a receive.
        classes: the messages that a receive takes.
        call: the recipient and the message of a call.
        attempt: runs the attempt of a step, and returns its ``result``.
        is_shielded: whether that attempt cannot be cancelled once it has begun. So its beginning is stored first.
        scope: cancels that attempt; None unless it runs.
        result: the entry to store, or the reason why the attempt has none.
        stored: set when its entry is stored.
    """

    operation: Operation
    may_cancel: bool = False
    delay: float = math.inf
    classes: EventClasses | None = None
    call: tuple[ActorRef[Any], Call] | None = None
    attempt: Callable[[], Awaitable[JournalEntry | PauseReason]] | None = None
    is_shielded: bool = False
    scope: StopScope | None = None
    result: JournalEntry | PauseReason | None = None
    stored: anyio.Event = msgspec.field(default_factory=anyio.Event)

    def is_cancelled(self, state: WorkflowState) -> bool:
        """Whether it has to end with the outcome ``cancelled``. The program has to learn the outcome of a sent call."""
        key = self.operation.key
        has_begun = key in state.shielded or (self.operation.kind == "call" and key in state.waits)
        return state.is_cancelled and self.may_cancel and not has_begun


class Journal:
    """The entries and requests of one workflow, for as long as its actor runs. It outlives a replay, as running steps do.

    Parameters:
        cell: the actor.
        read: iterates over the stored entries.

    Attributes:
        state: the state after the last commit.
        entries: the stored entries by key; complete and in their order after `load`.
        requests: by key, in the order in which they were added.
    """

    def __init__(self, cell: ActorCell[Any], read: Callable[[], AsyncIterator[tuple[int, JournalEntry]]]) -> None:
        self.cell: ActorCell[Any] = cell
        self.state: WorkflowState = WorkflowState()
        self.entries: dict[str, JournalEntry] = {}
        self.requests: dict[str, Request] = {}
        self._read = read
        self._is_notified = False

    @property
    def is_leaving(self) -> bool:
        """Whether the actor stops or is about to move. Then no step and no replay begins."""
        policy = self.cell.policy
        assert isinstance(policy, HostedActor)  # it is an entity
        return self.cell.stopping or policy.is_moving or policy.planned_stop is not None

    @property
    def has_running_steps(self) -> bool:
        return any(request.scope is not None for request in self.requests.values())

    def now(self) -> float:
        """The seconds since 1970."""
        return self.cell.runtime.env.wall_time()

    def entry_for(
        self, operation: Operation, outcome: Outcome, value: bytes = b"", error: Raised | None = None
    ) -> JournalEntry:
        """The entry for an operation that ends now."""
        return JournalEntry(operation, self.now(), outcome, value, error)

    # --- For the tasks ------------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Read the entries that earlier actors have stored."""
        if len(self.entries) < self.state.entries:
            stored = {entry.operation.key: entry async for _, entry in self._read()}
            self.entries = stored | self.entries

    def add(self, request: Request) -> Request:
        """Add a request. Returns the one to wait for, which may be a step that an earlier replay has begun."""
        known = self.requests.setdefault(request.operation.key, request)
        if known is request and not (request.attempt is not None and self._begin_step(request)):
            self.notify()
        return known

    def notify(self) -> None:
        """Let the entity look at the requests. It does so also while its shard is about to move."""
        if not self._is_notified and not self.cell.stopping:
            self._is_notified = True
            self.cell.ref.put(ADVANCE)

    # --- For the entity -----------------------------------------------------------------------------------------------

    def on_advance(self) -> None:
        """The entity has got the message of `notify`."""
        self._is_notified = False

    def on_stored(self, state: WorkflowState, entries: Iterable[JournalEntry]) -> None:
        """A commit has ended. Wake the tasks that wait for its entries, and begin or cancel steps."""
        self.state = state
        for entry in entries:
            self.entries[entry.operation.key] = entry
            if (request := self.requests.pop(entry.operation.key, None)) is not None:
                request.stored.set()
        for request in list(self.requests.values()):
            if request.scope is not None:
                if state.has_ended or request.is_cancelled(state):
                    request.scope.cancel()
            elif state.has_ended or (not state.is_awake and not isinstance(request.result, JournalEntry)):
                del self.requests[request.operation.key]
            elif request.attempt is not None and request.result is None:
                self._begin_step(request)

    def _begin_step(self, request: Request) -> bool:
        """Begin an attempt, unless it has to wait: its arguments may contain a random value that is not stored yet."""
        if self.is_leaving or request.is_cancelled(self.state):
            return False
        if request.is_shielded and request.operation.key not in self.state.shielded:
            return False
        if any(each.operation.kind == "value" for each in self.requests.values()):
            return False
        request.scope = StopScope()
        self.cell.ensure_children().start_task(partial(self._run_step, request), request.operation.name, math.inf)
        return True

    async def _run_step(self, request: Request) -> None:
        assert request.scope is not None  # see `_begin_step`
        assert request.attempt is not None
        began = self.cell.runtime.clock()
        with request.scope:
            request.result = await request.attempt()
        count_attempt(self.cell, request.operation.name, request.result, self.cell.runtime.clock() - began)
        request.scope = None  # without a result, the entity records that it was cancelled
        self.notify()
