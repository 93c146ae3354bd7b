"""The rules of a queue: which ticket gets the next place. Each operation touches a few items, however long the queue is.

The tickets of one key form a *lane*, in the order of their arrival. Tickets without a key have a lane for each priority. A
lane has a *turn* while its first ticket could start. After an admission, it gets a new turn behind all others of its
priority: this is round robin. So the next workflow is always the first row of `TURNS`, however many keys are blocked.

| Key of an item | Value |
| --- | --- |
| `DELAYED` + id of a ticket | the `TicketRow` of a ticket whose delay is not over |
| `ENDS` + time + sequence number | the id of such a ticket |
| `WAITING` + id of a ticket | the `TicketRow` of a ticket that waits for its first place |
| `HOLDING` + id of a ticket | the `TicketRow` of any other ticket |
| `LANES` + lane | its `_Lane` |
| `LANES` + lane + sequence number | the `_InLane` of a waiting ticket |
| `TURNS` + priority + sequence number | the key of a `_Lane` |
| `RETURNS` + sequence number | the id of a ticket that has come back after a pause |
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Final, TypeVar

import msgspec
from msgspec.msgpack import decode, encode

from casty_trio._workflows.queues.records import MAX_PRIORITY, QueueState, Ticket, end_of_delay
from casty_trio._workflows.queues.row_cache import READ_AHEAD, RowCache
from casty_trio.errors import CastyError

T = TypeVar("T")

DELAYED: Final = b"d"
ENDS: Final = b"e"
WAITING: Final = b"w"
HOLDING: Final = b"h"
LANES: Final = b"l"
TURNS: Final = b"t"
RETURNS: Final = b"r"


class TicketStatus(Enum):
    """The status of a workflow in its queue. `casty_trio._workflows.queues.records` shows the transitions."""

    WAITING = 0
    RUNNING = 1
    PAUSED = 2
    RETURNING = 3
    DELAYED = 4


class TicketRow(msgspec.Struct, array_like=True):
    """The stored row of one workflow in a queue: its request for a place (the ticket), and its status.

    Attributes:
        since: the time at which it has got its status; while it is delayed, the end of the delay.
        sequence: its sort position among the waiting workflows of its key, the resumed ones, or the delayed ones.
    """

    ticket: Ticket
    status: TicketStatus
    since: float
    sequence: int


class _Lane(msgspec.Struct, array_like=True):
    """The counters of a lane: the workflows of a queue with the same key, or without a key and with the same priority.

    ``holding`` counts the admitted ones. Lanes are served round robin. ``turn`` is the key of the row that holds this lane's
    position there; it is empty if none of its workflows could start.
    """

    has_key: bool
    waiting: int = 0
    holding: int = 0
    turn: bytes = b""


class _InLane(msgspec.Struct, array_like=True):
    ticket_id: str
    priority: int


class DequeueOrder:
    """Adds and removes the workflows of a queue, and decides which ones run next.

    An object serves one transaction, whose time is ``now``, in seconds since 1970. A `Ticket` represents each workflow.
    """

    def __init__(self, state: QueueState, items: RowCache, now: float) -> None:
        self._state = state
        self._items = items
        self._now = now

    async def prefetch(self, ticket: Ticket, following: Callable[[], list[Ticket]]) -> None:
        """Cache the row that counts the workflows with the queue key ``ticket.key``.

        If that needs a read of the store, the same read also loads the rows for ``following()``. That function returns the
        requests for places that still wait in the queue's mailbox.
        """
        if not self._items.is_cached(_lane_key(ticket)):
            # Each read waits behind the commits of the node. With a read for each message, the jobs would pass one by one,
            # and could no longer share their commits.
            await self._items.prefetch(map(_lane_key, [ticket, *following()]))

    async def enqueue(self, ticket: Ticket) -> None:
        """Add a workflow's request for a place to the queue. A duplicate is ignored.

        A delayed workflow whose delay has ended by ``ticket.since`` keeps its position ahead of this request (J2).
        """
        if await self._find(ticket.id) is not None:
            return
        state = self._state
        if ticket.delay or ticket.not_before:
            start = self._now if ticket.delay else ticket.since
            self._add_delayed(ticket, end_of_delay(start, ticket.delay, ticket.not_before))
            return
        if state.next_due is not None:
            state.last_start = max(state.last_start, min(ticket.since, self._now))  # no wrong clock reorders such tickets
        if state.next_due is not None and state.next_due <= state.last_start:
            self._add_delayed(ticket, state.last_start)
        else:
            await self._join_lane(ticket, self._now)

    async def end_delays(self, until: float, max_count: int) -> float | None:
        """Let the delayed workflows whose delay ends by the time ``until`` wait for a place, at most ``max_count`` of them.

        Returns the time at which the next remaining delay ends; None if no workflow is still delayed.
        """
        while self._state.delayed:
            if (item := await self._items.first(ENDS)) is None:
                raise _changed_elsewhere()
            entry = await self._require(DELAYED + item[1], TicketRow)
            if entry.since > until or not max_count:
                return entry.since
            self._remove_delayed(entry)
            await self._join_lane(entry.ticket, min(entry.since, self._now))
            max_count -= 1
        return None

    async def leave(self, ticket_id: str) -> None:
        """Remove a workflow from the queue, and free its place if it has one. An unknown id is ignored."""
        if (entry := await self._find(ticket_id)) is None:
            return
        if entry.status is TicketStatus.DELAYED:
            self._remove_delayed(entry)
        else:
            name = _lane_key(entry.ticket)
            lane = await self._require(name, _Lane)
            self._remove(entry, lane)
            await self._store_lane(name, lane)

    async def give_way(self, ticket: Ticket) -> None:
        """Free the place of a paused workflow. It still counts against ``limit_per_key``."""
        if (entry := await self._find(ticket.id)) is not None and entry.status is TicketStatus.RUNNING:
            await self._change(entry, TicketStatus.PAUSED, ticket)

    async def come_back(self, ticket: Ticket) -> None:
        """Let a resumed workflow wait for a place again, ahead of those that have never run."""
        if (entry := await self._find(ticket.id)) is None:  # an operator has deleted the queue
            await self._join_lane(ticket, self._now)
        elif entry.status not in (TicketStatus.WAITING, TicketStatus.DELAYED):
            await self._change(entry, TicketStatus.RETURNING, ticket)

    async def admit(self, max_count: int) -> tuple[list[Ticket], bool]:
        """Give the free places to the next workflows, at most ``max_count``.

        Returns their requests, so that the caller can notify them, and whether it has stopped because of ``max_count``.
        """
        state = self._state
        limit = self._state.limits.limit
        admitted = list[Ticket]()
        for _ in range(max_count):
            if state.is_paused or state.declared is None or not state.queued or (limit and state.running >= limit):
                return admitted, False
            if (returning := await self._items.first(RETURNS)) is not None:
                entry = await self._require(HOLDING + returning[1], TicketRow)
            elif state.has_too_many_paused or (turn := await self._items.first(TURNS)) is None:
                return admitted, False
            elif (first := await self._take_turn(*turn)) is not None:
                entry = first
            else:
                continue
            await self._change(entry, TicketStatus.RUNNING, entry.ticket)
            state.admitted = state.admitted + 1
            state.last_admitted = self._now
            admitted.append(entry.ticket)
        return admitted, True

    async def holders(self, after: str, max_count: int) -> list[TicketRow]:
        """Return up to ``max_count`` rows of admitted workflows, including paused ones.

        They are sorted by ticket id. ``after`` is the last id of the previous page.
        """
        return [
            decode(value, type=TicketRow) for _, value in await self._range(HOLDING, HOLDING + after.encode(), max_count)
        ]

    async def refresh_lane(self, ticket: Ticket) -> None:
        """Let the waiting workflows with the key ``ticket.key`` compete for places again, if ``limit_per_key`` allows it.

        Call it after that limit was raised.
        """
        name = _lane_key(ticket)
        if (lane := await self._require(name, _Lane)).waiting and not lane.turn:
            await self._store_lane(name, lane)

    async def oldest(self) -> float | None:
        """Return the time since which the longest-waiting workflow has waited for a place; None if none waits."""
        if not self._state.queued:
            return None
        times: list[float] = []
        if (waiting := await self._items.first(WAITING)) is not None:
            times.append(decode(waiting[1], type=TicketRow).since)
        if (returning := await self._items.first(RETURNS)) is not None:
            times.append((await self._require(HOLDING + returning[1], TicketRow)).since)
        return min(times, default=None)

    # --- Lanes --------------------------------------------------------------------------------------------------------

    async def _join_lane(self, ticket: Ticket, since: float) -> None:
        entry = TicketRow(ticket, TicketStatus.WAITING, since, self._next_number())
        name = _lane_key(ticket)
        lane = await self._get(name, _Lane) or _Lane(bool(ticket.key))
        self._items.put(name + _sortable(entry.sequence), encode(_InLane(ticket.id, ticket.priority)))
        self._add(entry, lane)
        await self._store_lane(name, lane)

    async def _take_turn(self, turn: bytes, name: bytes) -> TicketRow | None:
        """Take a lane (the workflows of one key) out of the round robin of keys, and return its first waiting workflow.

        ``turn`` is the row key of the lane's entry in the round robin. ``name`` is the row key of the lane itself. Returns
        None if a lowered ``limit_per_key`` no longer lets the workflow start.
        """
        if not self._items.is_cached(name):  # see `prefetch`
            await self._items.prefetch([name, *(lane for _, lane in await self._range(TURNS, turn, READ_AHEAD))])
        lane = await self._require(name, _Lane)
        self._items.delete(lane.turn)
        lane.turn = b""
        self._items.put(name, encode(lane))
        first = await self._next_of(name, lane)
        return None if first is None else await self._require(WAITING + first.ticket_id.encode(), TicketRow)

    async def _next_of(self, name: bytes, lane: _Lane) -> _InLane | None:
        """Return the first waiting workflow of a lane (the workflows of one key), whose row key is ``name``.

        Returns None if none waits, or if the key has reached ``limit_per_key``.
        """
        limit = self._state.limits.limit_per_key
        if not lane.waiting or (lane.has_key and limit is not None and lane.holding >= limit):
            return None
        item = await self._items.first(name, after=name)
        if item is None:
            raise _changed_elsewhere()
        return decode(item[1], type=_InLane)

    async def _store_lane(self, name: bytes, lane: _Lane) -> None:
        """Write the counters of a lane (the workflows of one key) to the row ``name``, or delete an empty lane.

        This also updates the round robin of keys, which contains a lane only while its first workflow could start. If the
        priority of the first workflow has changed, the lane goes behind all lanes with the new priority.
        """
        first = await self._next_of(name, lane)
        rank = None if first is None else TURNS + _sortable(MAX_PRIORITY - first.priority)
        if lane.turn and (rank is None or not lane.turn.startswith(rank)):
            self._items.delete(lane.turn)
            lane.turn = b""
        if rank is not None and not lane.turn:
            lane.turn = rank + _sortable(self._next_number())
            self._items.put(lane.turn, name)
        if lane.waiting or lane.holding:
            self._items.put(name, encode(lane))
        else:
            self._items.delete(name)

    # --- Entries ------------------------------------------------------------------------------------------------------

    async def _change(self, entry: TicketRow, status: TicketStatus, ticket: Ticket) -> None:
        name = _lane_key(entry.ticket)
        lane = await self._require(name, _Lane)
        self._remove(entry, lane)
        self._add(TicketRow(ticket, status, self._now, self._next_number()), lane)
        await self._store_lane(name, lane)

    def _add(self, entry: TicketRow, lane: _Lane) -> None:
        self._count(entry.status, lane, 1)
        self._items.put(_entry_key(entry), encode(entry))
        if entry.status is TicketStatus.RETURNING:
            self._items.put(RETURNS + _sortable(entry.sequence), entry.ticket.id.encode())

    def _remove(self, entry: TicketRow, lane: _Lane) -> None:
        self._count(entry.status, lane, -1)
        self._items.delete(_entry_key(entry))
        if entry.status is TicketStatus.RETURNING:
            self._items.delete(RETURNS + _sortable(entry.sequence))
        elif entry.status is TicketStatus.WAITING:
            self._items.delete(_lane_key(entry.ticket) + _sortable(entry.sequence))

    def _add_delayed(self, ticket: Ticket, due: float) -> None:
        entry = TicketRow(ticket, TicketStatus.DELAYED, due, self._next_number())
        self._items.put(DELAYED + ticket.id.encode(), encode(entry))
        self._items.put(_end_key(entry), ticket.id.encode())
        self._state.delayed += 1

    def _remove_delayed(self, entry: TicketRow) -> None:
        self._items.delete(DELAYED + entry.ticket.id.encode())
        self._items.delete(_end_key(entry))
        self._state.delayed -= 1

    def _count(self, status: TicketStatus, lane: _Lane, change: int) -> None:
        if status is TicketStatus.WAITING:
            lane.waiting += change
        else:
            lane.holding += change
        if status is TicketStatus.RUNNING:
            self._state.running += change
        elif status is TicketStatus.PAUSED:
            self._state.paused += change
        else:
            self._state.queued += change

    def _next_number(self) -> int:
        self._state.sequence += 1
        return self._state.sequence

    async def _find(self, ticket_id: str) -> TicketRow | None:
        for prefix in (HOLDING, WAITING, DELAYED) if self._state.delayed else (HOLDING, WAITING):
            if (entry := await self._get(prefix + ticket_id.encode(), TicketRow)) is not None:
                return entry
        return None

    async def _range(self, prefix: bytes, after: bytes, max_count: int) -> list[tuple[bytes, bytes]]:
        found: list[tuple[bytes, bytes]] = []
        while len(found) < max_count and (item := await self._items.first(prefix, found[-1][0] if found else after)):
            found.append(item)
        return found

    async def _get(self, key: bytes, cls: type[T]) -> T | None:
        value = await self._items.get(key)
        return None if value is None else decode(value, type=cls)

    async def _require(self, key: bytes, cls: type[T]) -> T:
        if (value := await self._get(key, cls)) is None:
            raise _changed_elsewhere()
        return value


def _entry_key(entry: TicketRow) -> bytes:
    return (WAITING if entry.status is TicketStatus.WAITING else HOLDING) + entry.ticket.id.encode()


def _end_key(entry: TicketRow) -> bytes:
    return ENDS + _sortable(int(entry.since * 1_000_000)) + _sortable(entry.sequence)


def _lane_key(ticket: Ticket) -> bytes:
    """Return the row key of the lane, the line of waiting workflows, to which ``ticket`` belongs.

    Workflows with the same ``ticket.key`` share a lane. Workflows without a key have one lane for each priority.
    """
    # No key contains NUL, so the row key of one lane is never a prefix of another lane's.
    return LANES + (f"k{ticket.key}\0" if ticket.key else f"p{ticket.priority}\0").encode()


def _sortable(number: int) -> bytes:
    return number.to_bytes(8, "big")


def _changed_elsewhere() -> CastyError:
    return CastyError("a row of the queue is missing: another node has taken the queue over")
