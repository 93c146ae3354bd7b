"""Late calls: a commit or a claim whose connection was lost may arrive later, and must not undo newer changes."""

from collections.abc import Sequence

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorSystem, Entity
from casty_trio._base.refs.entity import ShardClaim
from casty_trio._durable.engine.remembered_entity_store import DurableEntityStore
from casty_trio._durable.shared_data.storage import StoredRows
from casty_trio._stores.records import StateClaim, StateCommit, StoredState
from casty_trio.errors import StaleOwnerError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem, wait_all_tasks_blocked
from tests.durable.engine.store_calls import store_calls
from tests.helpers.internals import runtime_of

pytestmark = pytest.mark.anyio


class LateStore(MemoryStore):
    """A store that loses one commit, and performs it when a test calls `perform_late_commit`. It records all claims."""

    def __init__(self) -> None:
        super().__init__()
        self.late: Sequence[StateCommit] | None = None
        self.lose_next = False
        self.claims: list[Sequence[StateClaim]] = []

    async def claim(self, claims: Sequence[StateClaim]) -> list[StoredState | None]:
        self.claims.append(claims)
        return await super().claim(claims)

    async def commit(self, commits: Sequence[StateCommit]) -> list[bool]:
        if self.lose_next:
            self.lose_next, self.late = False, commits
            raise ConnectionError("the connection was lost")
        return await super().commit(commits)

    async def perform_late_commit(self) -> None:
        assert self.late is not None
        await super().commit(self.late)


def entity_store(system: ActorSystem) -> DurableEntityStore:
    return DurableEntityStore(runtime_of(system).log, store_calls(system), "cart", 1)


async def test_late_commit_does_not_restore_a_forgotten_entity(autojump_clock: MockClock) -> None:
    store = LateStore()
    async with ActorSystem("shop", store=store) as system:
        entities, claim = entity_store(system), ShardClaim(0, 1, (1, 1))
        await entities.claim(claim)
        store.lose_next = True
        await entities.update(claim, ["ann"], [])
        await entities.update(claim, [], ["ann"])
        await store.perform_late_commit()
        assert not await entities.claim(claim)


async def test_previous_owner_of_a_shard_does_not_take_it_back(autojump_clock: MockClock) -> None:
    """D2: a cluster has claimed the shard while another one waits after a failed commit."""
    store = LateStore()
    async with ActorSystem("shop", store=store) as system:
        previous, current = (entity_store(system) for _ in range(2))
        first, second = ShardClaim(0, 1, (1, 1)), ShardClaim(0, 2, (1, 1))
        await previous.claim(first)

        async def update() -> None:
            with pytest.raises(StaleOwnerError):
                await previous.update(first, ["ann"], [])

        async with anyio.create_task_group() as nursery:
            store.lose_next = True
            nursery.start_soon(update)
            await wait_all_tasks_blocked()
            await current.claim(second)
        await current.update(second, ["bob"], [])
        assert await current.claim(second) == ["bob"]


async def test_shard_may_be_released_while_its_changes_are_stored(autojump_clock: MockClock) -> None:
    class SlowStore(MemoryStore):
        async def running(self, kind: str, shards: Sequence[int], num_shards: int) -> list[list[str]]:
            await anyio.sleep(2)
            return await super().running(kind, shards, num_shards)

    async with ActorSystem("shop", store=SlowStore()) as system:
        entities, claim = entity_store(system), ShardClaim(0, 1, (1, 1))
        async with anyio.create_task_group() as nursery:
            nursery.start_soon(entities.update, claim, ["ann"], [])
            await anyio.sleep(1)
            entities.release(0)
        assert await entities.claim(claim) == ["ann"]


async def test_late_commit_does_not_overwrite_newer_rows(autojump_clock: MockClock) -> None:
    store = LateStore()
    async with ActorSystem("shop", store=store) as system:
        rows = StoredRows(store_calls(system))
        await rows.claim()
        store.lose_next = True
        assert not await rows.write({0: b"old"})
        assert not any(await rows.claim())
        assert await rows.write({0: b"new"})
        await store.perform_late_commit()
        assert (await rows.claim())[0] == b"new"


class Tally(Entity[int]):
    async def add(self) -> int:
        self.state += 1
        return self.state


async def test_late_claim_does_not_displace_the_owner_of_its_own_system(autojump_clock: MockClock, caplog) -> None:
    """D2, D6: the first claim arrives once more after the entity has renewed it, and the lost commit follows."""
    store = LateStore()
    async with TestSystem(store=store) as system:
        system.serve(Tally)
        tally = system.entity(Tally, "a")
        assert await tally.add() == 1
        [first_claim] = [claims for claims in store.claims if claims[0].kind == "Tally"]
        store.lose_next = True
        assert await tally.add() == 2
        await store.claim(first_claim)
        await store.perform_late_commit()
        assert await tally.add() == 3
        assert "another owner" not in caplog.text


async def test_late_claim_does_not_displace_the_owner_of_a_shard(autojump_clock: MockClock) -> None:
    store = LateStore()
    async with ActorSystem("shop", store=store) as system:
        entities, claim = entity_store(system), ShardClaim(0, 1, (1, 1))
        await entities.claim(claim)
        first_claim = store.claims[-1]
        store.lose_next = True
        await entities.update(claim, ["ann"], [])
        await store.claim(first_claim)
        await entities.update(claim, ["bob"], [])
        assert sorted(await entities.claim(claim)) == ["ann", "bob"]
