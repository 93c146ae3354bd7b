"""Keeps the ids of remembered entities: `DurableEntityStore` in the store of the system, and `SharedEntityStore` in the
shared data, if there is no store.

In the shared data, each shard is a map of *logs*. A log is a set of records: first the ids of all running entities, then
those that have started and stopped since. The owner of the shard writes its own log, and begins a new one when the old one
has become long. Then it deletes the others. The latest complete log counts. So a former owner cannot change the ids, even if
its changes arrive late.

A set with one item for each id would be simpler, but every node would need four times as much memory for an id, and a new
owner would have to add each id again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from functools import partial
from itertools import filterfalse
from typing import Final, NamedTuple

import anyio
import msgspec
from msgspec.structs import replace

from casty_trio.actors.runtime import ActorRuntime
from casty_trio.data.replica import split
from casty_trio.data.service import DataService
from casty_trio.errors import NotEnoughNodesError, StaleOwnerError, StoreUnavailableError
from casty_trio.logs import PrefixedLog
from casty_trio.model.entity import EntityStore, ShardClaim
from casty_trio.model.events import RememberingFull
from casty_trio.model.shared_data import RESERVED, EntryId, ValueChange
from casty_trio.persistence.store import MOST_KEY_BYTES, StateClaim, StateCommit, is_storable
from casty_trio.persistence.store_calls import BatchedCalls, StoreCalls, checked_list

CLAIM_WAITS: Final = 10
"""Time limit for a new owner to get the ids of its shard, as a multiple of `EntitySettings.keeper_timeout`. It starts again
while data arrives. It is long because the new owner may have been paused or disconnected, or may have just joined."""

LEAST_RECORDS: Final = 10
IDS_PER_RECORD: Final = 10
"""A log may have `LEAST_RECORDS` records, and one more for every `IDS_PER_RECORD` ids. Then the owner begins a new log. A
record needs about 400 bytes."""


def _storable_ids(ids: Collection[str], shard_type: str, log: PrefixedLog) -> list[str]:
    """The ids of new entities that can be remembered. Logs each of the others."""
    for each in filterfalse(is_storable, ids):
        text = "%s: the entity %.200a is not remembered: ids have at most %d bytes, and no NUL characters"
        log.warning(text, shard_type, each, MOST_KEY_BYTES)
    return list(filter(is_storable, ids))


class DurableEntityStore(EntityStore):
    """Keeps the ids of one type's remembered entities, so that they survive a restart of the whole cluster.

    The owner of a shard claims them in the same way as the state of an actor.

    Parameters:
        log: log of the system.
        calls: calls the store.
        shard_type: name of the type.
        num_shards: number of its shards.
    """

    def __init__(self, log: PrefixedLog, calls: StoreCalls, shard_type: str, num_shards: int) -> None:
        self.unremembered: int = 0
        self._log = log
        self._calls = calls
        self._shard_type = shard_type
        self._kind = f"{shard_type}/running"  # a type's name has no slash, so the kind differs from that of its entities
        self._num_shards = num_shards
        self._owned: dict[int, tuple[ShardClaim, StateClaim]] = {}
        self._running = BatchedCalls(self._read_running, int)  # one call reads the whole type, so it serves many shards
        self._turn = anyio.Lock()  # one shard commits at a time, so that durable actors do not wait for all shards

    async def claim(self, claim: ShardClaim) -> Collection[str]:
        await self._claim(claim)
        return await self._running.get(claim.shard)

    async def _read_running(self, shards: list[int]) -> list[list[str]]:
        running = self._calls.store.running
        return await self._calls.retry(
            partial(checked_list, running, self._kind, shards, self._num_shards, of=list, rows=shards)
        )

    async def _claim(self, claim: ShardClaim, former: int = 0) -> StateClaim:
        key = f"{claim.shard}/{self._num_shards}"
        row = StateClaim(self._kind, key, self._calls.new_number(), claim.cluster, claim.token, former, claim.member)
        await self._calls.claim(f"shard {claim.shard} of {self._shard_type}", row)
        self._owned[claim.shard] = claim, row
        return row

    async def update(self, claim: ShardClaim, started: Collection[str], stopped: Collection[str]) -> None:
        owner, row = self._owned.get(claim.shard, (None, None))
        if row is None or owner != claim:
            row = await self._claim(claim)
        storable = _storable_ids(started, self._shard_type, self._log)
        self.unremembered += len(started) - len(storable)
        commit = StateCommit(row, 0, started=tuple(storable), stopped=tuple(filter(is_storable, stopped)))
        accepted = None
        while accepted is None:
            try:
                async with self._turn:
                    accepted = await self._calls.attempt_commit([commit])
            except StoreUnavailableError:
                commit = replace(commit, claim=await self._claim(claim, commit.claim.number))
        if not all(accepted):
            raise StaleOwnerError(f"shard {claim.shard} of {self._shard_type} belongs to a later owner than {claim.token}")

    def release(self, shard: int) -> None:
        self._owned.pop(shard, None)


class _LogName(NamedTuple):
    """Identifies a log. The latest log of a shard has the greatest name.

    Attributes:
        cluster: id of the cluster.
        num_shards: number of shards of the type.
        term: with ``number``, the fencing token of the owner.
        number: see ``term``.
        last_edit: number of the last `Edit` of the owner's node before the log.
    """

    cluster: int
    num_shards: int
    term: int
    number: int
    last_edit: int


class _Record(msgspec.Struct, frozen=True, array_like=True):
    """A part of a log.

    Attributes:
        number: number of the record in its log. A set contains no two equal records.
        ids: ids of entities.
        running: whether they run from now on; otherwise, they have stopped.
        more: whether the list of all ids, with which a log begins, goes on in the next record.
    """

    number: int
    ids: tuple[str, ...]
    running: bool
    more: bool = False


class _Log(msgspec.Struct):
    """The log of a shard that this node owns.

    Attributes:
        claim: identifies the ownership.
        ids: the ids of the running entities.
        name: the parts of its `_LogName`, with slashes between them; empty before the first record.
        records: the number of records.
    """

    claim: ShardClaim
    ids: dict[str, None]
    name: str = ""
    records: int = 0


class SharedEntityStore(EntityStore):
    """Keeps the ids of one type's remembered entities on all nodes, until the whole cluster stops.

    Parameters:
        runtime: has the settings, the log and the events.
        data: the shared values of this node.
        shard_type: name of the type.
        num_shards: number of its shards.
    """

    def __init__(self, runtime: ActorRuntime, data: DataService, shard_type: str, num_shards: int) -> None:
        self.unremembered: int = 0
        self._runtime = runtime
        self._settings = runtime.all_settings.entities
        self._data = data
        self._shard_type = shard_type
        self._num_shards = num_shards
        self._logs: dict[int, _Log] = {}
        self._was_full = False  # whether there were too many entities, which is reported once
        self._late: EntryId | None = None  # a change that most nodes have not confirmed in time
        self._claims = BatchedCalls(self._catch_up, int)  # one call serves all shards that wait
        self._updates = BatchedCalls(self._wait_confirmed, int)

    async def claim(self, claim: ShardClaim) -> Collection[str]:
        self._data.start_sharing()
        await self._claims.get(claim.shard)
        self._check_owner(claim)
        log = self._logs[claim.shard] = _Log(claim, self._read(claim))
        if self._data.entries(self._key(claim.shard)):
            self._begin_log(log)
            self._data.send_soon()
        return tuple(log.ids)

    async def update(self, claim: ShardClaim, started: Collection[str], stopped: Collection[str]) -> None:
        log = self._logs.get(claim.shard)
        if log is None or log.claim != claim:
            raise self._stale(claim)
        self._check_owner(claim)  # before it deletes the log of a later owner
        stopped_ids = [each for each in stopped if each in log.ids]
        for each in stopped_ids:
            del log.ids[each]
        started_ids = self._select([each for each in started if each not in log.ids], claim.shard)
        log.ids.update(dict.fromkeys(started_ids))
        if not (started_ids or stopped_ids):
            return
        if log.name and log.records < LEAST_RECORDS + len(log.ids) // IDS_PER_RECORD:
            self._write(log, started_ids, running=True)
            self._write(log, stopped_ids, running=False)
        else:
            self._begin_log(log)
        await self._updates.get(claim.shard)
        self._check_owner(claim)

    def release(self, shard: int) -> None:
        self._logs.pop(shard, None)

    # --- Waiting for other nodes --------------------------------------------------------------------------------------

    async def _catch_up(self, shards: list[int]) -> list[None]:
        """Wait until this node has the logs of former owners."""
        while True:
            try:
                await self._data.catch_up("majority", CLAIM_WAITS * self._settings.keeper_timeout)
            except NotEnoughNodesError:
                if self._data.is_receiving:
                    continue
                text = "%d shards of %r may start without some remembered entities, because most other nodes do not answer"
                self._runtime.log.warning(text, len(shards), self._shard_type)
            return [None] * len(shards)

    async def _wait_confirmed(self, shards: list[int]) -> list[None]:
        """Wait until most nodes have the changes. Do not wait if they have not even confirmed an earlier, late change."""
        last = self._data.last_edit
        if self._late is None or self._late[0] != last[0] or self._data.is_confirmed(self._late):
            try:
                await self._data.wait_confirmed("majority", self._settings.keeper_timeout)
                self._late = None
            except NotEnoughNodesError:
                self._late = last
        else:
            self._data.send_soon()
        return [None] * len(shards)

    # --- Logs ---------------------------------------------------------------------------------------------------------

    def _key(self, shard: int) -> str:
        return f"{RESERVED}{self._shard_type}/{shard}"

    def _begin_log(self, log: _Log) -> None:
        """Write all ids to a new log, and delete the others."""
        claim, (_, last) = log.claim, self._data.last_edit
        others = {entry.field for entry in self._data.entries(self._key(claim.shard)).values()}
        name = _LogName(claim.cluster, self._num_shards, *claim.token, last)
        log.name, log.records = "/".join(map(str, name)), 0
        self._write(log, log.ids, running=True, is_first=True)
        for other in others:
            self._data.change_here(ValueChange(self._key(claim.shard), other, "map", "delete"))

    def _write(self, log: _Log, ids: Collection[str], *, running: bool, is_first: bool = False) -> None:
        """Add records to a log."""
        parts = list(split(ids, self._data.largest, lambda each: len(each.encode())))
        if is_first and not parts:
            parts = [()]  # an empty log also replaces the others
        for count, part in enumerate(parts, 1):
            record = _Record(log.records, part, running, is_first and count < len(parts))
            payload = msgspec.msgpack.encode(record)
            self._data.change_here(ValueChange(self._key(log.claim.shard), log.name, "set", "add", payload))
            log.records += 1

    def _read(self, claim: ShardClaim) -> dict[str, None]:
        """The ids in the latest complete log of a shard."""
        logs: defaultdict[_LogName, list[_Record]] = defaultdict(list)
        for _, entry in sorted(self._data.entries(self._key(claim.shard)).items()):  # in the order of the changes
            logs[_parse_name(entry.field)].append(msgspec.msgpack.decode(entry.payload, type=_Record))
        complete = [name for name, records in logs.items() if not all(record.more for record in records)]
        latest = max((name for name in complete if self._is_current(name, claim)), default=None)
        ids: dict[str, None] = {}
        for record in logs[latest] if latest else ():
            if record.running:
                ids.update(dict.fromkeys(record.ids))
            else:
                for each in record.ids:
                    ids.pop(each, None)
        return ids

    def _check_owner(self, claim: ShardClaim) -> None:
        """Refuse a former owner. A node that is no member any more may have had a later claim in a part of the network."""
        entries, log = self._data.entries(self._key(claim.shard)), self._logs.get(claim.shard)
        first = next(iter(entries.values()), None)
        if log is not None and len(entries) == log.records and (first is None or first.field == log.name):
            return  # all records are its own; a loop over them would be slow
        names = map(_parse_name, {entry.field for (author, _), entry in entries.items() if self._data.is_member(author)})
        if any(self._is_current(name, claim) and (name.term, name.number) > claim.token for name in names):
            raise self._stale(claim)

    def _is_current(self, name: _LogName, claim: ShardClaim) -> bool:
        """Whether a log is of the present cluster and number of shards."""
        return (name.cluster, name.num_shards) == (claim.cluster, self._num_shards)

    def _stale(self, claim: ShardClaim) -> StaleOwnerError:
        return StaleOwnerError(f"shard {claim.shard} of {self._shard_type!r} belongs to a later owner than {claim.token}")

    def _select(self, ids: list[str], shard: int) -> list[str]:
        """The new ids that can be remembered."""
        most = self._settings.remembered_most
        room = most - sum(len(log.ids) for log in self._logs.values())
        storable = _storable_ids(ids, self._shard_type, self._runtime.log)
        selected = storable[: max(0, room)]
        if len(selected) < len(storable) and not self._was_full:
            self._was_full = True
            text = "%r has more than %d entities to remember here: the others are not remembered"
            self._runtime.log.warning(text, self._shard_type, most)
            self._runtime.publish(RememberingFull, self._shard_type, shard, most)
        self.unremembered += len(ids) - len(selected)
        return selected


def _parse_name(name: str) -> _LogName:
    return _LogName(*map(int, name.split("/")))
