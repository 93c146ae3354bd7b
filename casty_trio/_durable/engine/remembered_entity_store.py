"""Keeps the ids of remembered entities in the store of the system."""

from collections.abc import Collection
from functools import partial
from itertools import filterfalse
from typing import NamedTuple

import anyio

from casty_trio._base.logs import PrefixedLog
from casty_trio._base.refs.entity import EntityStore, ShardClaim
from casty_trio._durable.engine.store_calls import BatchedCalls, StoreCalls, checked_list
from casty_trio._stores.records import StateClaim, StateCommit
from casty_trio._stores.state_store import MAX_KEY_BYTES, is_storable
from casty_trio.errors import StaleOwnerError, StoreUnavailableError


def _storable_ids(ids: Collection[str], shard_type: str, log: PrefixedLog) -> list[str]:
    """Return the ids that a store can keep. Each rejected id, such as an id that is too long, is logged as a warning."""
    for each in filterfalse(is_storable, ids):
        text = "%s: the entity %.200a is not remembered: ids have at most %d bytes, and no NUL characters"
        log.warning(text, shard_type, each, MAX_KEY_BYTES)
    return list(filter(is_storable, ids))


class _Ownership(NamedTuple):
    """The claim of a shard, the claim of its row, and the number of the row's last commit. These numbers count up."""

    claim: ShardClaim
    row: StateClaim
    last_commit: int


class DurableEntityStore(EntityStore):
    """Keeps the ids of one type's remembered entities, so that they survive a restart of the whole cluster.

    The owner of a shard claims them in the same way as the state of an actor. If the store has lost commits, `update`
    raises `StaleOwnerError`, so the owner claims the shard again, and writes all its ids.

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
        self._owned: dict[int, _Ownership] = {}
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

    async def _claim(self, claim: ShardClaim, previous: int = 0) -> _Ownership:
        key = f"{claim.shard}/{self._num_shards}"
        row = StateClaim(self._kind, key, self._calls.next_number(), claim.cluster, claim.token, previous, claim.member)
        stored = await self._calls.claim(f"shard {claim.shard} of {self._shard_type}", row)
        self._owned[claim.shard] = _Ownership(claim, row, stored.last_commit)
        return self._owned[claim.shard]

    async def update(self, claim: ShardClaim, started: Collection[str], stopped: Collection[str]) -> None:
        owned = self._owned.get(claim.shard)
        if owned is None or owned.claim != claim:
            owned = await self._claim(claim)

        storable = _storable_ids(started, self._shard_type, self._log)
        self.unremembered += len(started) - len(storable)
        changes = partial(StateCommit, started=tuple(storable), stopped=tuple(filter(is_storable, stopped)))

        # The numbers count up. So if a renewed claim finds a lower one, the store has lost a confirmed commit.
        confirmed = owned.last_commit
        while owned.last_commit >= confirmed:
            commit = changes(owned.row, 0, owned.last_commit + 1, last_commit=owned.last_commit)
            try:
                async with self._turn:
                    [is_accepted] = await self._calls.attempt_commit([commit])
            except StoreUnavailableError:
                # The commit may have been stored. The renewed claim returns the number that the next attempt has to name.
                owned = await self._claim(claim, owned.row.number)
                continue

            if not is_accepted:
                break
            self._owned[claim.shard] = owned._replace(last_commit=commit.number)
            return

        shard = f"shard {claim.shard} of {self._shard_type}"
        raise StaleOwnerError(f"{shard} belongs to a later owner than {claim.token}, or the store has lost commits")

    def release(self, shard: int) -> None:
        self._owned.pop(shard, None)
