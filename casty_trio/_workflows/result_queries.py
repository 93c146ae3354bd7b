"""Replies to ``result`` and ``info`` from the store, without starting the entity of the workflow.

A waiting ``result`` is a `ShardQuery` to the owner of the shard, so it delays no move, and is sent again after a crash. The
entity wakes it after its last commit. Unless the entity is in memory here, the query also reads the store now and then,
because another owner may have made that commit.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import anyio
import msgspec

from casty_trio._base.interfaces.workflow_handle import UNDER_WAY, WorkflowInfo
from casty_trio._durable.engine.store_calls import StoreCalls
from casty_trio._durable.entities.messages import Raised, Returned
from casty_trio._stores.state_store import is_storable
from casty_trio._wire.serialization.stored.state_codec import StateCodec
from casty_trio._wire.serialization.types.type_names import message
from casty_trio._wire.transport.messages import QUERY_PREFIX, ShardQuery
from casty_trio._workflows.records import WorkflowState
from casty_trio.errors import RequestRefusedError, UnknownWorkflowError

FIRST_POLL_DELAY: Final = 0.02
"""Seconds until the store is read again while the start is under way. Each further delay is twice as long."""

MIN_POLL_DELAY: Final = 2.0
"""The minimum number of seconds between two reads of the store for a workflow that runs."""

MAX_POLL_DELAY: Final = 30.0
"""The maximum number of seconds between two reads of the store while a caller waits for a result.

Once the delay has grown to this value, the store is read even if the workflow is in this node's memory. Another node may
have claimed the workflow unnoticed.
"""


@message(QUERY_PREFIX + "ReadWorkflow")
class ReadWorkflow(ShardQuery, frozen=True):
    """Asks for the status of a workflow. With ``waits``, the reply comes only when it has ended or is paused."""

    waits: bool


@message("casty_trio.WorkflowReply")
class WorkflowReply(msgspec.Struct, frozen=True):
    """The reply to `ReadWorkflow`. ``info`` is None if there is no such workflow."""

    info: WorkflowInfo | None = None
    outcome: Returned | Raised | None = None


class _Waiter:
    """One waiting ``result()`` call. It gets the workflow's state when that ends or pauses."""

    __slots__ = ("state", "woken")

    def __init__(self) -> None:
        self.state: WorkflowState | None = None
        self.woken = anyio.Event()


class WorkflowResults:
    """Replies to ``result()`` and ``info()`` for the workflows of one type on this node, without starting their entities.

    Attributes:
        under_way: the ids of the workflows in memory whose last commit has neither ended nor paused them.
    """

    def __init__(self, type_name: str, calls: StoreCalls, codec: StateCodec) -> None:
        self.under_way: set[str] = set()
        self._type_name = type_name
        self._calls = calls
        self._codec = codec
        self._waiters: dict[str, dict[_Waiter, None]] = {}

    def publish(self, workflow_id: str, state: WorkflowState) -> None:
        """Wake the queries that wait for a workflow, after it has stored its end or its pause."""
        for waiter in self._waiters.get(workflow_id, ()):
            waiter.state = state
            waiter.woken.set()

    async def handle_query(self, workflow_id: str, query: ReadWorkflow) -> WorkflowReply:
        """Return the status of a workflow. With ``query.waits``, wait for its end or its pause, and add the outcome."""
        if not is_storable(workflow_id):  # the store would fail, and all actors would wait
            raise RequestRefusedError("the id of the workflow cannot be stored")
        waiter = _Waiter()
        waiters = self._waiters.setdefault(workflow_id, {})
        waiters[waiter] = None
        try:
            state = await self._wait(workflow_id, waiter, until_end=query.waits)
        finally:
            del waiters[waiter]
            if not waiters:
                del self._waiters[workflow_id]
        return WorkflowReply() if state is None else WorkflowReply(state.info(), state.outcome if query.waits else None)

    async def _wait(self, workflow_id: str, waiter: _Waiter, *, until_end: bool) -> WorkflowState | None:
        delay = FIRST_POLL_DELAY
        while waiter.state is None:
            has_started = until_end and workflow_id in self.under_way
            if not has_started or delay == MAX_POLL_DELAY:
                state, has_mail = await self._read(workflow_id)
                if state is None and not has_mail:
                    return None
                if state is not None and state.has_ended and has_mail:  # the mail may be a start with reuse_id=True
                    state = None
                if state is not None and not (until_end and state.status in UNDER_WAY):
                    return state
                has_started = state is not None
            delay = min(max(2 * delay, MIN_POLL_DELAY) if has_started else 2 * delay, MAX_POLL_DELAY)
            with anyio.move_on_after(delay):
                await waiter.woken.wait()
        return waiter.state

    async def _read(self, workflow_id: str) -> tuple[WorkflowState | None, bool]:
        """Read the state of a workflow from the store; None if it has not started.

        The second value is whether a message for it, such as its start, waits in the store or the outbox.
        """
        stored, has_mail = await self._calls.retry(partial(self._calls.store.read_with_mail, self._type_name, workflow_id))
        state = None if stored is None or stored.state is None else self._codec.decode(stored.state)
        return state if isinstance(state, WorkflowState) and state.run_id else None, has_mail


def unknown_workflow(type_name: str, workflow_id: str) -> UnknownWorkflowError:
    return UnknownWorkflowError(
        f"there is no workflow {type_name}/{workflow_id}: start it first. An ended one is kept only for its retention"
    )
