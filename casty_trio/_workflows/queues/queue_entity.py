"""The entity of a queue. It alone hands out places, so no limit can be exceeded (J1).

Each method changes the `DequeueOrder`, and ends with `_commit`, which admits the next workflows. The `RowCache` is ahead of
the store. After a method that has failed, it no longer matches `QueueState.turn`, and is replaced.

The tickets are items: sorted rows in `casty_item`, which the commit of the entity writes under its claim. In the state, a
backlog would be written again by each commit. An entity for each key would let a low priority overtake while a message is
under way.

Limits travel with the messages of the workflows, because the node of the queue may not have their class. So during a
rolling deploy, the old and the new limit take turns. The limits of an operator are stored apart from them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple, cast

from casty_trio._actors.actor_task import running_task
from casty_trio._actors.cell import ActorCell
from casty_trio._actors.mailbox.timers import DelayUntil
from casty_trio._actors.tracing.switch import untraced
from casty_trio._base.held_calls import hold
from casty_trio._base.refs.ref import ActorRef
from casty_trio._durable.engine.durable_actor import DurableActor
from casty_trio._durable.engine.store_calls import StoreCalls
from casty_trio._durable.entities.entity import Entity
from casty_trio._durable.entities.running_method import running_method
from casty_trio._workflows.queues.dequeue_order import DequeueOrder, TicketStatus
from casty_trio._workflows.queues.queue_options import QueueInfo
from casty_trio._workflows.queues.records import QUEUE_TYPE, Limits, QueueState, Ticket, ticket_message, ticket_of
from casty_trio._workflows.queues.row_cache import RowCache
from casty_trio.errors import UnknownQueueError

BATCH: Final = 100
"""The maximum number of workflows that one transaction of a queue admits or examines. A timer starts the next batch."""

FIRST_REVIEW: Final = 10.0
"""The minimum number of seconds between two searches for leaked places. A place younger than this is not checked."""

MAX_REVIEW_DELAY: Final = 600.0
"""The maximum number of seconds between two searches for leaked places. The delay grows while no workflow is admitted."""

LONG_ADMISSION: Final = 60.0
"""Seconds after which the queue logs an admitted workflow that has not yet handled its admission."""

REVIEW_PAUSE: Final = 1.0
"""Seconds between two batches of one search for leaked places."""


class QueueDependencies(NamedTuple):
    """The parts of a node that its queues use.

    Attributes:
        declared: the queues of the classes that this node serves, by name.
        entity_ref: returns the ref for the name of a type and an id, also while no node serves the type.
        uses_ticket: whether a workflow's stored state shows its admission. None if not, but it has messages to handle.
        max_review_delay: the maximum seconds between two checks for the leaked places of deleted workflows.
    """

    declared: dict[str, Limits]
    calls: StoreCalls
    entity_ref: Callable[[str, str], ActorRef[Any]]
    uses_ticket: Callable[[Ticket], Awaitable[bool | None]]
    max_review_delay: float


class QueueEntity(Entity[QueueState], name=QUEUE_TYPE, num_shards=16):
    """The entity of one queue: it stores the workflows' requests for places, and grants them within the limits.

    `casty_trio._workflows.queues.records` describes the messages.
    """

    def __init__(self, node: QueueDependencies) -> None:
        task = running_task()
        assert task is not None  # the actor calls the constructor
        self._node = node
        self._cell = cast("ActorCell[Any]", task.cell)
        self._items = RowCache(self._read_items)
        self._turn = -1  # the `QueueState.turn` that the cache matches

    # --- For workflows ------------------------------------------------------------------------------------------------

    async def enqueue(self, ticket: Ticket, declared: Limits | None = None) -> None:
        order = await self._start_transaction(declared)
        await order.prefetch(ticket, self._waiting_tickets)
        await order.enqueue(ticket)
        await self._commit(order)

    async def give_way(self, ticket: Ticket, declared: Limits | None = None) -> None:
        order = await self._start_transaction(declared)
        had_too_many = self.state.has_too_many_paused
        await order.give_way(ticket)
        if self.state.has_too_many_paused and not had_too_many:
            text = "the queue admits no new workflows, because %d are paused: correct the cause, and resume or cancel them"
            hold(self.ctx.log.warning, text, self.state.paused)
        await self._commit(order)

    async def come_back(self, ticket: Ticket, declared: Limits | None = None) -> None:
        order = await self._start_transaction(declared)
        await order.come_back(ticket)
        await self._commit(order)

    async def leave(self, ticket: Ticket, declared: Limits | None = None) -> None:
        order = await self._start_transaction(declared)
        await order.prefetch(ticket, self._waiting_tickets)
        await order.leave(ticket.id)
        await self._commit(order)

    # --- For `Queues`. ``default`` has the limits of the caller's class, for a queue that was never used ---------------

    async def info(self, default: Limits | None) -> QueueInfo:
        if (declared := self._known_limits(default)) != self.state.declared:
            await self._commit(await self._start_transaction(declared))
        return self.state.info(self.ctx.id)

    async def set_paused(self, is_paused: bool, default: Limits | None) -> None:
        order = await self._start_transaction(self._known_limits(default))
        self.state.is_paused = is_paused
        await self._commit(order)

    async def override(self, limits: dict[str, int | None] | None, default: Limits | None) -> None:
        """Store an operator's overrides of the limits that the workflow class declares.

        ``limits`` maps ``"limit"`` or ``"limit_per_key"`` to its new value, where None is unlimited. ``limits=None`` removes
        all overrides. ``default`` has the declared limits as the caller knows them. It is used only if neither this node nor
        the queue's state knows the declared limits.
        """
        order = await self._start_transaction(self._known_limits(default))
        before = self.state.limits
        self.state.overrides = {} if limits is None else self.state.overrides | limits
        self._on_new_limits(before)
        await self._commit(order)

    # --- Timers -------------------------------------------------------------------------------------------------------

    async def admit_more(self) -> None:
        await self._commit(await self._start_transaction(None))

    async def end_delays(self, due: float) -> None:
        """Handle the timer ``delays``: let the delayed workflows whose delay ends by ``due`` wait for a place (J2).

        ``due`` is the time for which the timer was set, in seconds since 1970.
        """
        # The queue has one timer for all delays. With a timer for each workflow, those that are due together, as after a
        # downtime, would arrive in any order.
        order = await self._start_transaction(self._node.declared.get(self.ctx.id))
        self.state.next_due = None
        # Not up to the current time: workflows that were started after `due` may still have their `enqueue` in the store,
        # and a delay that ended after their start must not overtake them.
        await self._commit(order, due)

    async def refresh_lanes(self, after: str) -> None:
        """Unblock the keys whose workflows may start because ``limit_per_key`` was raised.

        Only a key with an admitted workflow can have been blocked. So this visits one page of the admitted workflows, with
        ticket ids greater than ``after``, and schedules itself for the next page.
        """
        order = await self._start_transaction(None)
        holders = await order.holders(after, BATCH)
        for entry in holders:
            await order.refresh_lane(entry.ticket)
        if len(holders) == BATCH:
            self.ctx.schedule("refresh", 0, self.refresh_lanes, holders[-1].ticket.id)
        await self._commit(order)

    async def review(self, after: str) -> None:
        """Find and free the places that deleted workflows have never released (J3). A timer calls this while workflows wait.

        It checks up to `BATCH` admitted workflows, whose ticket ids are greater than ``after``. If a workflow's stored state
        does not show the admission, the queue sends it ``admit`` again. A deleted workflow responds by releasing the place.
        """
        state = self.state
        now = self._now()
        order = await self._start_transaction(self._node.declared.get(self.ctx.id))
        holders = await order.holders(after, BATCH) if state.queued else []
        for entry in holders:
            is_settled = entry.status is not TicketStatus.RETURNING and abs(now - entry.since) >= FIRST_REVIEW
            uses_ticket = await self._node.uses_ticket(entry.ticket) if is_settled else True
            if uses_ticket is None:
                self._report_unused_place(entry.ticket, now - entry.since)
            elif not uses_ticket:
                # The state that was read may be out of date, so only the workflow can release the place.
                self._admit(entry.ticket)
        state.has_review = len(holders) == BATCH
        if state.has_review:
            self.ctx.schedule("review", REVIEW_PAUSE, self.review, holders[-1].ticket.id)
        await self._commit(order)

    # --- Transactions -------------------------------------------------------------------------------------------------

    async def _start_transaction(self, declared: Limits | None) -> DequeueOrder:
        state = self.state
        if self._turn != state.turn or self._items.is_full:
            await self._durable().wait_stored()  # the new cache reads the store, which must have all earlier changes
            self._items = RowCache(self._read_items)
        self._turn = -1
        if declared is not None and declared != state.declared:
            self._declare(declared)
        return DequeueOrder(state, self._items, self._now())

    async def _commit(self, order: DequeueOrder, due: float = 0.0) -> None:
        """Finish a transaction: admit the next workflows, set the timers, and add the changed rows to the commit.

        First, the delayed workflows whose delay ends by the time ``due`` start to wait for a place. The default ends no
        delay.
        """
        state = self.state
        now = self._now()
        next_due = await order.end_delays(due, BATCH)
        admitted, has_more = await order.admit(BATCH)
        state.oldest = await order.oldest()
        for ticket in admitted:
            self._admit(ticket)
        with untraced():
            if has_more:
                self.ctx.schedule("admit", 0, self.admit_more)
            if next_due is not None and next_due != state.next_due:
                until = DelayUntil(next_due, now)
                self.ctx.schedule("delays", until, self.end_delays, until.end)
            elif next_due is None and state.next_due is not None:
                self.ctx.unschedule("delays")
            state.next_due = next_due
            if state.queued and not state.has_review:
                idle = now - max(state.last_admitted or 0.0, state.oldest or 0.0)
                delay = min(max(FIRST_REVIEW, idle), self._node.max_review_delay)
                self.ctx.schedule("review", delay, self.review, "")
                state.has_review = True
        running_method(self.ctx, type(self), "items").items = self._items.take_changes()
        self._turn = state.turn = state.turn + 1

    def _admit(self, ticket: Ticket) -> None:
        with untraced():  # the cause is another workflow
            self._node.entity_ref(ticket.type_name, ticket.workflow_id).tell(ticket_message("admit", ticket))

    def _report_unused_place(self, ticket: Ticket, seconds: float) -> None:
        if seconds >= LONG_ADMISSION and self._cell.runtime.repeat_log.allows(f"unused places of the queue {self.ctx.id}"):
            text = (
                "the workflow %s/%s has not taken its place for %.0f s, and others wait: check that a node serves its "
                "class. If the class was removed, free the place with 'casty-trio state delete'"
            )
            hold(self.ctx.log.warning, text, ticket.type_name, ticket.workflow_id, seconds)

    def _known_limits(self, default: Limits | None) -> Limits:
        if (declared := self._node.declared.get(self.ctx.id) or self.state.declared or default) is None:
            known = ", ".join(sorted(self._node.declared)) or "none"
            raise UnknownQueueError(f"there is no queue {self.ctx.id!r}: pass its name or its class (known here: {known})")
        return declared

    def _declare(self, declared: Limits) -> None:
        state = self.state
        before = self.state.limits
        if declared == state.previous and self._cell.runtime.repeat_log.allows(f"limits of the queue {self.ctx.id}"):
            text = "nodes declare this queue with both (%s) and (%s): unless a deploy is under way, use one definition"
            hold(self.ctx.log.warning, text, state.declared, declared)
        state.previous, state.declared = state.declared, declared
        self._on_new_limits(before)

    def _on_new_limits(self, before: Limits) -> None:
        old = before.limit_per_key
        new = self.state.limits.limit_per_key
        if self.state.queued and old is not None and (new is None or new > old):
            self.ctx.schedule("refresh", 0, self.refresh_lanes, "")

    def _durable(self) -> DurableActor:
        durable = self._cell.extras.durable
        assert isinstance(durable, DurableActor)  # it is an entity
        return durable

    def _waiting_tickets(self) -> list[Ticket]:
        """Return the workflows' requests in this queue's unhandled messages, so that their rows can be prefetched."""
        return [ticket for message in self._durable().inbox.waiting() if (ticket := ticket_of(message)) is not None]

    def _now(self) -> float:
        return self._cell.runtime.env.wall_time()

    async def _read_items(self, starts: list[bytes], limit: int) -> list[list[tuple[bytes, bytes]]]:
        calls = self._node.calls
        return await calls.retry(partial(calls.store.items, QUEUE_TYPE, self.ctx.id, starts, limit))
