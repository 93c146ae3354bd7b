"""``history`` and ``follow`` on one node."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, TypedDict

import anyio
import msgspec
import pytest

from casty_trio import Behaviors, ClusterClient, ClusteredActorSystem, Entity, PersistedEvent, Settings
from casty_trio._stores.records import StateClaim, StateCommit, StoredHistory
from casty_trio.errors import EventsDeletedError, SettingsError, StateVersionError, UnknownActorError
from casty_trio.settings import EntitySettings
from casty_trio.testing import TestSystem
from tests.durable.entities.statements import CountingStore, Entry, Line, Note, Statement, Total, collect
from tests.helpers.event_loops import long_on_asyncio
from tests.stores.postgres import new_database

pytestmark = pytest.mark.anyio


@pytest.fixture
def store() -> CountingStore:
    return CountingStore()


@pytest.fixture
async def system(store: CountingStore, autojump_clock: object) -> AsyncIterator[TestSystem]:
    async with TestSystem(store=store, settings=Settings(entities=EntitySettings(keep_deleted=100.0))) as system:
        system.serve(Statement)
        yield system


@pytest.fixture
def ann(system: TestSystem) -> Statement:
    return system.entity(Statement, "ann")


async def store_event(store: CountingStore, name: str, version: int) -> None:
    """Store an event of ann as another program would."""
    claim = StateClaim("Statement", "ann", 1)
    await store.claim([claim])
    await store.commit([StateCommit(claim, 1, events=(msgspec.msgpack.encode((name, version, {"amount": 1})),), tags=((),))])


async def test_history_has_the_events_with_numbers_that_may_skip(system: TestSystem, ann: Statement) -> None:
    await ann.add([5, 6])
    await ann.add_quietly(1)
    await ann.add([7])
    assert await collect(system.history(ann, Line)) == [(1, Line(5)), (2, Line(6)), (4, Line(7))]
    assert await collect(system.history(ann, Line, after=2)) == [(4, Line(7))]


async def test_classes_select_the_events(system: TestSystem, ann: Statement) -> None:
    await ann.add([5])
    await ann.note(["paid"])
    both: list[tuple[int, Entry]] = [(1, Line(5)), (2, Note("paid"))]
    assert await collect(system.history(ann, Note)) == both[1:]
    assert await collect(system.history(ann, Line, Note)) == both
    assert await collect(system.history(ann, Entry)) == both


async def test_history_of_a_new_entity_is_empty_and_does_not_start_it(system: TestSystem, ann: Statement) -> None:
    assert await collect(system.history(ann, Line)) == []
    assert system.report().type("Statement").running == 0


async def test_history_of_several_pages_ends_with_the_events_of_its_first_step(system: TestSystem, ann: Statement) -> None:
    await ann.add(list(range(700)))
    events = system.history(ann, Line)
    first = await anext(events)
    await ann.add([-1])
    assert [line.amount for _, line in (first, *await collect(events))] == list(range(700))


async def test_method_reads_the_history_of_its_entity(ann: Statement) -> None:
    await ann.add([5, 6])
    assert await ann.lines() == [5, 6]


async def test_follower_gets_a_new_event_immediately(system: TestSystem, ann: Statement) -> None:
    await ann.add([5])
    found: list[tuple[int, Line]] = []
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(collect, system.follow(ann, Line), found)
        await anyio.sleep(10)
        await ann.add([6])
        await anyio.sleep(0.001)
        assert found == [(1, Line(5)), (2, Line(6))]
        tasks.cancel_scope.cancel()


async def test_follower_does_not_wait_for_a_long_method(system: TestSystem, ann: Statement) -> None:
    await ann.add([5])
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(ann.sleep, 20)
        await anyio.sleep(1)
        with anyio.fail_after(0.001):
            assert await anext(system.follow(ann, Line)) == (1, Line(5))


async def test_idle_follower_needs_no_entity_and_few_queries(
    system: TestSystem, ann: Statement, store: CountingStore
) -> None:
    await ann.add([5])
    with anyio.move_on_after(40):
        await collect(system.follow(ann, Line))
    assert (system.report().type("Statement").running, store.queries) == (0, 2)


async def test_followers_of_one_entity_share_their_queries(system: TestSystem, ann: Statement, store: CountingStore) -> None:
    found: list[tuple[int, Line]] = []
    async with anyio.create_task_group() as tasks:
        for _ in range(50):
            tasks.start_soon(collect, system.follow(ann, Line), found)
        await anyio.sleep(1)
        store.queries = 0
        await ann.add([5])
        await anyio.sleep(1)
        tasks.cancel_scope.cancel()
    assert found == [(1, Line(5))] * 50
    assert store.queries < 15


async def test_follower_is_woken_by_a_commit_during_its_query(
    system: TestSystem, ann: Statement, store: CountingStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """E4."""
    history = store.history

    async def slow_history(*arguments: Any) -> StoredHistory:
        result = await history(*arguments)
        await anyio.sleep(0.2)
        return result

    monkeypatch.setattr(store, "history", slow_history)
    found: list[tuple[int, Line]] = []
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(collect, system.follow(ann, Line), found)
        await anyio.sleep(0.3)  # the second query, before the wait
        await ann.add([5])
        await anyio.sleep(1)
        tasks.cancel_scope.cancel()
    assert found == [(1, Line(5))]


async def test_cancelled_steps_lose_no_event(system: TestSystem, ann: Statement) -> None:
    """E4."""
    events, found = system.follow(ann, Line), list[int]()

    async def take_one() -> None:
        found.append((await anext(events))[1].amount)

    for turns in range(40):
        await ann.add([turns])
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(take_one)
            for _ in range(turns):
                await anyio.lowlevel.checkpoint()
            tasks.cancel_scope.cancel()
    while len(found) < 40:
        await take_one()
    assert found == list(range(40))


async def test_follower_ends_when_its_system_stops(autojump_clock: object) -> None:
    with anyio.fail_after(10):
        async with anyio.create_task_group() as tasks, TestSystem() as system:
            system.serve(Statement)
            tasks.start_soon(collect, system.follow(system.entity(Statement, "ann"), Line))
            await anyio.sleep(1)


# --- Deleted events ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("deleter", ["method", "operator"])
async def test_follower_raises_if_it_has_missed_deleted_events(
    system: TestSystem, ann: Statement, store: CountingStore, deleter: str
) -> None:
    """E4."""
    await ann.add([5])
    events = system.follow(ann, Line)
    await anext(events)
    await ann.add([6])
    await (ann.close() if deleter == "method" else store.delete("Statement", "ann"))
    for reader in (events, events, system.follow(ann, Line, after=1), system.history(ann, Line, after=1)):
        with pytest.raises(EventsDeletedError, match="after 1, because those up to 2 were deleted"), anyio.fail_after(1):
            await anext(reader)


async def test_follower_from_the_start_raises_if_it_has_missed_the_first_event(system: TestSystem, ann: Statement) -> None:
    events = system.follow(ann, Line)
    with anyio.move_on_after(1):
        await anext(events)
    await ann.add([5])
    await ann.close()
    with pytest.raises(EventsDeletedError), anyio.fail_after(1):
        await anext(events)


async def test_reader_without_after_starts_with_the_oldest_event_that_exists(system: TestSystem, ann: Statement) -> None:
    await ann.add([5] * 1_100)  # more than one commit erases
    await ann.close()
    await ann.add([6])
    assert await collect(system.history(ann, Line)) == [(1_102, Line(6))]


async def test_follower_with_all_events_continues_after_the_row_was_removed(
    system: TestSystem, ann: Statement, store: CountingStore
) -> None:
    found: list[tuple[int, Line]] = []
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(collect, system.follow(ann, Line), found)
        await ann.add([5])
        await anyio.sleep(1)
        await ann.close()
        await remove_rows(store)
        await ann.add_quietly(1)
        await anyio.sleep(1)
        await ann.add([6])
        await anyio.sleep(1)
        tasks.cancel_scope.cancel()
    assert found == [(1, Line(5)), (4, Line(6))]


async def remove_rows(store: CountingStore) -> None:
    await anyio.sleep(8)  # the entity is passivated
    await store.advance_age(await store.advance_age(0, 0), 1_000)
    await store.remove_empty(100, 10)
    assert await store.read("Statement", "ann") is None


@pytest.mark.parametrize("has_new_events", [False, True])
async def test_reader_raises_also_after_the_row_was_removed(
    system: TestSystem, ann: Statement, store: CountingStore, has_new_events: bool
) -> None:
    """E4."""
    await ann.add([5, 6])
    await ann.close()
    await remove_rows(store)
    await ann.add([7] * has_new_events)
    with pytest.raises(EventsDeletedError, match="the entity was deleted"), anyio.fail_after(1):
        await anext(system.follow(ann, Line, after=1))


async def test_reader_raises_if_a_retention_has_deleted_its_events(system: TestSystem) -> None:
    """E4."""

    class Brief(Statement, event_retention=1.0):
        pass

    system.serve(Brief)
    brief = system.entity(Brief, "ann")
    await brief.add([5, 6])
    await anyio.sleep(30)
    await brief.add([7])
    assert await collect(system.history(brief, Line)) == await collect(system.history(brief, Line, after=2)) != []
    with pytest.raises(EventsDeletedError):
        await anext(system.history(brief, Line, after=1))


async def test_number_that_the_entity_has_not_reached_is_refused(system: TestSystem, ann: Statement) -> None:
    await ann.add([5])
    with pytest.raises(EventsDeletedError, match="never had this number"), anyio.fail_after(1):
        await anext(system.follow(ann, Line, after=2))


# --- Mistakes ---------------------------------------------------------------------------------------------------------


async def test_event_of_a_newer_version_is_not_skipped(system: TestSystem, ann: Statement, store: CountingStore) -> None:
    await store_event(store, f"{Line.__module__}:Line", 2)
    events = system.history(ann, Line)
    for _ in range(2):
        with pytest.raises(StateVersionError):
            await anext(events)


class Unread(msgspec.Struct):
    """No codec knows this class."""


class Opened(TypedDict):
    owner: str


class Closed(TypedDict):
    reason: str


class Journal(Entity[None]):
    async def write(self, key: str) -> None:
        self.ctx.emit({key: "text"})


@pytest.mark.parametrize(("key", "warns"), [("holder", True), ("reason", False)])
async def test_skipped_dict_is_logged_if_no_typed_dict_fits(
    system: TestSystem, caplog: pytest.LogCaptureFixture, key: str, warns: bool
) -> None:
    system.serve(Journal)
    journal = system.entity(Journal, "a")
    await journal.write(key)
    assert await collect(system.history(journal, Opened)) == []
    assert (f"readers skip events with the keys {key}" in caplog.text) == warns


@pytest.mark.parametrize(
    ("name", "cls", "warns"),
    [("old:Line", Line, True), ("new:Fee", Entry, True), ("new:Fee", Line, True), (f"{__name__}:Unread", Line, False)],
    ids=["moved", "new subclass", "renamed", "not selected"],
)
async def test_skipped_event_is_logged_if_the_program_has_no_class_for_it(
    system: TestSystem,
    ann: Statement,
    store: CountingStore,
    caplog: pytest.LogCaptureFixture,
    name: str,
    cls: type,
    warns: bool,
) -> None:
    """E4."""
    await store_event(store, name, 1)
    assert await collect(system.history(ann, cls)) == []
    assert (f"readers skip events stored as {name!r}" in caplog.text) == warns


async def test_wrong_arguments_are_refused_at_the_call(system: TestSystem, ann: Statement) -> None:
    with pytest.raises(SettingsError, match="classes of events, at least one"):
        system.follow(ann)
    with pytest.raises(SettingsError, match="after"):
        system.follow(ann, Line, after=-1)
    with pytest.raises(SettingsError, match="entity"):
        system.history("ann", Line)  # type: ignore[arg-type] # the mistake


async def test_type_that_nobody_serves_is_named(system: TestSystem) -> None:
    class Other(Entity[Total]):
        async def touch(self) -> None: ...

    with pytest.raises(UnknownActorError, match=r"system.serve\(Other\)"):
        await anext(system.follow(system.entity(Other, "ann"), Line))


# --- Other readers, and other stores ----------------------------------------------------------------------------------


async def test_persisted_events_and_projections_see_emitted_events(system: TestSystem, ann: Statement) -> None:
    projected: list[Line] = []

    async def project(stored: PersistedEvent[Line]) -> None:
        projected.append(stored.event)

    system.spawn(Behaviors.projection(project, Line), "lines")
    await ann.add([5, 6])
    await anyio.sleep(2)
    stored = await collect(system.persisted_events(Line, follow=False))
    assert [(each.entity_id, each.revision, each.event) for each in stored] == [("ann", 1, Line(5)), ("ann", 2, Line(6))]
    assert projected == [Line(5), Line(6)]


@long_on_asyncio
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
async def test_client_follows_large_events_in_a_real_database(database: str, tmp_path: Path) -> None:
    """E4."""
    store = tmp_path / "state.db" if database == "sqlite" else new_database()
    entries = [letter * 1_000_000 for letter in "abcde"]  # together, they exceed the limit for a message
    async with ClusteredActorSystem("bank", "127.0.0.1", store=store) as system:
        system.serve(Statement)
        await system.entity(Statement, "ann").note(entries)
        async with ClusterClient([("127.0.0.1", system.address.port or 0)], "bank", store=store) as client:
            ann = client.entity(Statement, "ann")
            events = client.follow(ann, Note)
            assert [(await anext(events))[1].text for _ in entries] == entries
            with anyio.fail_after(20):
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(ann.note, ["new"])
                    assert await anext(events) == (6, Note("new"))
            await ann.close()
            with pytest.raises(EventsDeletedError):
                await anext(client.history(ann, Note, after=5))
