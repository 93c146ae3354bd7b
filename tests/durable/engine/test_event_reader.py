"""`ActorSystem.persisted_events`: reads the stored events of all actors."""

from dataclasses import dataclass
from typing import Any

import anyio
import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from casty_trio import ActorContext, ActorSystem, Behavior, Behaviors, PersistedEvent
from casty_trio._stores.records import StoredEvent
from casty_trio._wire.serialization.stored.state_codec import encode
from casty_trio._wire.serialization.types import type_names
from casty_trio.errors import DecodeError, SettingsError, UsageError
from casty_trio.stores import MemoryStore
from tests.durable.engine.accounts import FaultyStore
from tests.helpers.event_loops import long_on_asyncio
from tests.helpers.store_reports import store_report

pytestmark = [pytest.mark.anyio, long_on_asyncio]


@dataclass(frozen=True)
class Sold:
    item: str


@dataclass(frozen=True)
class Returned:
    item: str


def till(name: str) -> Behavior[str]:
    def on_command(ctx: ActorContext[str], sold: int, item: str) -> Behavior[str]:
        return Behaviors.persisted([Returned(item[1:]) if item.startswith("-") else Sold(item)])

    def on_event(sold: int, event: Sold | Returned) -> int:
        return sold + 1

    def tags(event: Sold | Returned) -> list[str]:
        return ["tea"] if event.item == "tea" else []

    return Behaviors.event_sourced(initial_state=0, on_command=on_command, on_event=on_event, entity_id=name, tags=tags)


@dataclass(frozen=True)
class DoorEvent:
    person: str


@dataclass(frozen=True)
class Opened(DoorEvent):
    pass


def door() -> Behavior[str]:
    def on_command(ctx: ActorContext[str], count: int, person: str) -> Behavior[str]:
        return Behaviors.persisted([Opened(person)])

    def on_event(count: int, event: Opened) -> int:
        return count + 1

    return Behaviors.event_sourced(initial_state=0, on_command=on_command, on_event=on_event, entity_id="door")


async def take(reader: Any, count: int) -> list[PersistedEvent[Any]]:
    return [await anext(reader) for _ in range(count)]


async def test_reader_yields_old_and_new_events_of_all_actors_in_order(autojump_clock: MockClock) -> None:
    async with ActorSystem(store=MemoryStore()) as system:
        one, two = system.spawn(till("one")), system.spawn(till("two"))
        reader = system.persisted_events(Sold)
        for till_ref, item in ((one, "tea"), (two, "jam"), (one, "-tea"), (two, "tea")):
            till_ref.tell(item)
            await anyio.sleep(1)
        found = await take(reader, 3)
        assert [(each.entity_id, each.event.item, each.position) for each in found] == [
            ("one", "tea", 1),
            ("two", "jam", 2),
            ("two", "tea", 4),
        ]
        with anyio.move_on_after(10) as waiting:
            await anext(reader)
        assert waiting.cancelled_caught
        one.tell("bun")
        assert (await anext(reader)).event == Sold("bun")


async def test_reader_selects_by_tag_and_continues_after_a_position(autojump_clock: MockClock) -> None:
    async with ActorSystem(store=MemoryStore()) as system:
        ref = system.spawn(till("one"))
        for item in ("tea", "jam", "-tea", "tea"):
            ref.tell(item)
        events = await take(system.persisted_events(Sold, Returned, tag="tea"), 3)
        assert [each.event for each in events] == [Sold("tea"), Returned("tea"), Sold("tea")]
        rest = system.persisted_events(Sold, tag="tea", after=events[0].position)
        assert [each.revision for each in await take(rest, 1)] == [4]


async def test_reader_that_does_not_follow_ends_after_the_newest_event(autojump_clock: MockClock) -> None:
    async with ActorSystem(store=MemoryStore()) as system:
        ref = system.spawn(till("one"))
        for item in ("tea", "jam", "-tea"):
            ref.tell(item)
        await anyio.sleep(1)
        assert [each.event.item async for each in system.persisted_events(Sold, follow=False)] == ["tea", "jam"]


class CountingStore(MemoryStore):
    """A store that notes how many events each call may return."""

    def __init__(self) -> None:
        super().__init__()
        self.limits: list[int] = []

    async def replay(self, kind: str, entity_id: str, after: int, limit: int) -> list[StoredEvent]:
        self.limits.append(limit)
        return await super().replay(kind, entity_id, after, limit)

    async def events(self, tag: str | None, after: int, limit: int) -> list[StoredEvent]:
        self.limits.append(limit)
        return await super().events(tag, after, limit)


async def test_readers_and_recoveries_read_at_most_a_hundred_events_in_one_call() -> None:
    """Events may be large, and all events of a call are in memory."""
    store = CountingStore()
    async with ActorSystem(store=store) as system:
        system.spawn(till("one")).tell("tea")
        await anext(system.persisted_events(Sold))
    async with ActorSystem(store=store) as system:
        system.spawn(till("one")).tell("jam")
        await take(system.persisted_events(Sold), 2)
    assert len(store.limits) >= 3
    assert max(store.limits) <= 100


async def test_reader_waits_while_the_store_is_unavailable(autojump_clock: MockClock) -> None:
    store = FaultyStore()
    async with ActorSystem(store=store) as system:
        system.spawn(till("one")).tell("tea")
        reader = system.persisted_events(Sold)
        await anext(reader)
        store.unavailable = True

        async def recover() -> None:
            await anyio.sleep(10)
            store.unavailable = False
            system.spawn(till("two")).tell("jam")

        async with anyio.create_task_group() as nursery:
            nursery.start_soon(recover)
            assert [each.event for each in await take(reader, 1)] == [Sold("jam")]


async def test_reader_in_another_program_decodes_the_given_classes() -> None:
    """The program runs none of the actors, so only the arguments tell which event classes exist."""
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        system.spawn(till("one")).tell("tea")
        assert (await anext(aiter(system.persisted_events(Sold)))).event == Sold("tea")
    async with ActorSystem(store=store) as system:
        assert (await anext(system.persisted_events(Sold))).event == Sold("tea")


async def test_iteration_ends_when_the_system_stops(autojump_clock: MockClock) -> None:
    has_read = anyio.Event()

    async def follow(system: ActorSystem) -> None:
        async for _ in system.persisted_events(Sold):
            has_read.set()

    async with anyio.create_task_group() as nursery, ActorSystem(store=MemoryStore()) as system:
        system.spawn(till("one")).tell("tea")
        nursery.start_soon(follow, system)
        await has_read.wait()


async def test_reader_in_another_program_decodes_the_subclasses_of_the_given_class(autojump_clock: MockClock) -> None:
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        system.spawn(door()).tell("ann")
        assert (await anext(system.persisted_events(Opened))).event == Opened("ann")
    async with ActorSystem(store=store) as system:
        with anyio.fail_after(5):
            assert (await anext(system.persisted_events(DoorEvent))).event == Opened("ann")


async def test_wrong_arguments_are_refused() -> None:
    async with ActorSystem() as system:
        with pytest.raises(UsageError, match="has no store"):
            system.persisted_events(Sold)
        assert system.report().store is None
        wrong: tuple[Any, ...]
        for wrong in ((), ("tea",)):
            with pytest.raises(SettingsError, match="classes of events"):
                system.persisted_events(*wrong)


async def test_tag_that_no_store_can_keep_is_refused() -> None:
    """PostgreSQL would fail at each attempt to search for it."""
    async with ActorSystem(store=MemoryStore()) as system:
        for tag in ("a\0b", "x" * 1001):
            with pytest.raises(SettingsError, match="tag must be a string of at most 1000 bytes without NUL characters"):
                system.persisted_events(Sold, tag=tag)


async def test_report_counts_commits() -> None:
    async with ActorSystem(store=MemoryStore()) as system:
        system.spawn(till("one")).tell("tea")
        await anext(system.persisted_events(Sold))
        store = store_report(system)
        assert (store.actors, store.unstored, store.commits.count, store.stored) == (1, 0, 1, 1)


async def test_events_of_an_unknown_class_are_skipped_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    class OldStore(MemoryStore):
        """A store whose events have the previous name of their class."""

        async def events(self, tag: str | None, after: int, limit: int) -> list[StoredEvent]:
            found = await super().events(tag, after, limit)
            return [replace(each, event=encode(("shop:Purchase", 1, {"item": "tea"}))) for each in found[:2]] + found[2:]

    async with ActorSystem(store=OldStore()) as system:
        ref = system.spawn(till("one"))
        for item in ("tea", "jam", "bun"):
            ref.tell(item)
        for _ in range(2):
            assert (await anext(system.persisted_events(Sold))).event == Sold("bun")
    [warning] = {record.getMessage() for record in caplog.records if "shop:Purchase" in record.getMessage()}
    assert "none of their classes has this name" in warning


async def test_error_names_the_event_that_cannot_be_read() -> None:
    class OldStore(MemoryStore):
        """A store whose events lack a field that the class has got since."""

        async def events(self, tag: str | None, after: int, limit: int) -> list[StoredEvent]:
            found = await super().events(tag, after, limit)
            return [replace(each, event=encode((type_names.wire_name(Sold), 1, {}))) for each in found]

    async with ActorSystem(store=OldStore()) as system:
        system.spawn(till("one")).tell("tea")
        reader = system.persisted_events(Sold)
        for _ in range(2):
            with pytest.raises(DecodeError, match="the event of /one at position 1 cannot be read"):
                await anext(reader)


async def test_events_of_a_newer_version_do_not_stop_readers_of_other_classes(monkeypatch: pytest.MonkeyPatch) -> None:
    known = type_names.upcasters_of
    store = MemoryStore()
    async with ActorSystem(store=store) as system:
        with monkeypatch.context() as newer:
            newer.setattr("casty_trio._wire.serialization.stored.state_codec.upcasters_of", lambda cls: (*known(cls), dict))
            system.spawn(till("a")).tell("-tea")
            await anext(system.persisted_events(Returned))
        system.spawn(till("b")).tell("cake")
        assert (await anext(system.persisted_events(Sold))).event == Sold("cake")


async def test_reader_waits_at_an_event_of_a_newer_version_with_one_warning(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    known = type_names.upcasters_of
    async with ActorSystem(store=MemoryStore()) as system:
        with monkeypatch.context() as newer:
            newer.setattr("casty_trio._wire.serialization.stored.state_codec.upcasters_of", lambda cls: (*known(cls), dict))
            system.spawn(till("a")).tell("tea")
            await anext(system.persisted_events(Sold))
        reader = system.persisted_events(Sold)
        with anyio.move_on_after(10) as waiting:
            await anext(reader)
        assert waiting.cancelled_caught
    [warning] = [record.getMessage() for record in caplog.records if "readers wait" in record.getMessage()]
    assert "update this node" in warning
