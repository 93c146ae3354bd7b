"""``event_retention``: the nodes delete old events."""

from typing import Any

import anyio
import pytest
from trio.testing import MockClock

from casty_trio import ActorSystem, Behaviors
from casty_trio._base.interfaces.events import StateRecovered
from casty_trio._durable.engine.events import retention as retention
from casty_trio._stores.system_records import PROJECTIONS
from casty_trio.errors import SettingsError, UsageError
from casty_trio.stores import MemoryStore
from casty_trio.testing import Simulation, simulate
from tests.cluster.membership.simulated_clusters import cluster
from tests.durable.engine.tills import Sales, Sold, sell, till, till_entity
from tests.helpers.event_loops import long_on_asyncio
from tests.helpers.store_reports import store_report

pytestmark = pytest.mark.anyio


async def revisions(store: MemoryStore, entity_id: str, kind: str = "") -> list[int]:
    return [event.revision for event in await store.replay(kind, entity_id, 0, 10_000)]


async def test_events_after_the_last_snapshot_stay(autojump_clock: MockClock) -> None:
    """D13."""
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        sell(system.spawn(till("a", retention=0)), 1, 1_203)
        sell(system.spawn(till("other")), 1, 12)
        await anyio.sleep(60)
        assert store_report(system).deleted_events == 1_200
    assert await revisions(store, "a") == [1_201, 1_202, 1_203]
    assert len(await revisions(store, "other")) == 12
    async with ActorSystem(store=store) as system, system.events(StateRecovered) as starts:
        system.spawn(till("a"))
        assert isinstance(await anext(starts), StateRecovered)


async def test_events_of_a_deleted_actor_are_deleted(autojump_clock: MockClock) -> None:
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        ref = system.spawn(till("a", retention=0))
        for number in (1, 2, 0, 3):
            ref.tell(number)
        await anyio.sleep(60)
    assert await revisions(store, "a") == [4]


def test_old_events_of_entities_that_never_run_again_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "BATCH", 4)
    ids = [f"till-{number}" for number in range(6)]

    async def scenario(sim: Simulation) -> None:
        store = MemoryStore()
        async with cluster(sim, store=store) as nodes:
            await nodes.form("n1")
            system = nodes.systems["n1"]
            ref = system.spawn(Behaviors.sharded(till_entity, num_shards=2), "till")
            system.spawn(Behaviors.sharded(till_entity, num_shards=2), "other")
            sell(system.entity_ref("other", ids[0]), 1, 10)
            for pause in (100, 1):
                for entity_id in ids:
                    sell(system.entity_ref("till", entity_id), 1, 10)
                await anyio.sleep(pause)
            await system.stop(ref)
            system.spawn(Behaviors.sharded(till_entity, num_shards=2, event_retention=90), "till")
            await anyio.sleep(30)
            assert [await revisions(store, each, "till") for each in ids] == [list(range(11, 21))] * 6
            await anyio.sleep(100)
            assert [await revisions(store, each, "till") for each in ids] == [[]] * 6
            assert len(await revisions(store, ids[0], "other")) == 10

    simulate(scenario, 1)


async def test_retention_waits_for_a_projection_that_is_behind(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """D13."""
    store, sales = MemoryStore(), Sales(refused=5)
    async with ActorSystem(store=store) as system:
        ref = system.spawn(sales.projection(), "sales")
        sell(system.spawn(till("a", retention=0)), 1, 10)
        await anyio.sleep(5)
        await system.stop(ref)
        await anyio.sleep(60)
        assert await revisions(store, "a") == [5, 6, 7, 8, 9, 10]
        sales.refused = 0
        system.spawn(sales.projection(), "sales")
        await anyio.sleep(60)
    assert (sales.numbers, await revisions(store, "a")) == (list(range(1, 11)), [])
    assert "may miss events" not in caplog.text


async def test_projection_is_reset_only_by_force_after_events_were_deleted(autojump_clock: MockClock) -> None:
    sales = Sales()
    async with ActorSystem(store=MemoryStore()) as system:
        system.spawn(sales.projection(), "sales")
        sell(system.spawn(till("a", retention=0)), 1, 12)
        await anyio.sleep(60)
        with pytest.raises(UsageError, match="has deleted events, which a read model would lack after a reset: pass force"):
            await system.reset_projection("sales")
        await anyio.sleep(5)
        assert sales.numbers == list(range(1, 13))
        await system.reset_projection("sales", force=True)
        await anyio.sleep(5)
        assert sales.numbers == [11, 12]


async def test_running_projection_that_is_removed_keeps_its_read_model(autojump_clock: MockClock) -> None:
    """Otherwise, it would start again, without the deleted events."""
    store, sales = MemoryStore(), Sales()
    async with ActorSystem(store=store) as system:
        system.spawn(sales.projection(), "sales")
        ref = system.spawn(till("a", retention=0))
        sell(ref, 1, 12)
        await anyio.sleep(60)
        await store.delete(PROJECTIONS, "sales")
        await anyio.sleep(5)
        ref.tell(13)
        await anyio.sleep(5)
    assert sales.numbers == list(range(1, 14))


async def test_projection_that_holds_back_the_retention_is_reported(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "WARN_AFTER", 0.0)
    async with ActorSystem(store=MemoryStore()) as system:
        system.spawn(Sales(refused=1).projection(), "sales")
        system.spawn(till("a", retention=0)).tell(1)
        await anyio.sleep(30)
    assert "because the projection 'sales' is" in caplog.text


async def test_projection_with_a_rare_tag_does_not_hold_back_the_retention(autojump_clock: MockClock) -> None:
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        system.spawn(Sales().projection(tag="rare"), "rare")
        sell(system.spawn(till("a", retention=0)), 1, 10)
        await anyio.sleep(60)
    assert await revisions(store, "a") == []


@pytest.mark.parametrize(("after", "warnings"), [(0, 1), (9, 1), (10, 0)])
async def test_reader_warns_if_it_has_missed_deleted_events(
    after: int, warnings: int, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """D13."""
    async with ActorSystem(store=MemoryStore()) as system:
        sell(system.spawn(till("a", retention=0)), 1, 12)
        await anyio.sleep(60)
        assert [each.event.number async for each in system.persisted_events(Sold, after=after, follow=False)] == [11, 12]
    assert caplog.text.count("may miss events") == warnings


def test_retention_of_a_single_entity_is_refused() -> None:
    with pytest.raises(SettingsError, match=r"pass it to Behaviors\.sharded"):
        till(retention=60)


def test_retention_needs_a_store() -> None:
    async def scenario(sim: Simulation) -> None:
        async with cluster(sim) as nodes:
            await nodes.form("n1")
            sharded: Any = Behaviors.sharded(till_entity, event_retention=60)
            with pytest.raises(UsageError, match="has no store"):
                nodes.systems["n1"].spawn(sharded, "till")

    simulate(scenario, 1)


@long_on_asyncio
async def test_nodes_that_delete_events_at_the_same_time_find_the_store_available(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    store, ids = MemoryStore(), [f"till-{number}" for number in range(12)]

    async def run(entity_id: str) -> None:
        async with ActorSystem(store=store) as system:
            sell(system.spawn(till(entity_id, retention=0)), 1, 10)
            await anyio.sleep(60)

    async with anyio.create_task_group() as nursery:
        for entity_id in ids:
            nursery.start_soon(run, entity_id)
    assert [await revisions(store, each) for each in ids] == [[]] * len(ids)
    assert "unavailable" not in caplog.text
