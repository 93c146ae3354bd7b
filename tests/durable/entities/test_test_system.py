"""`TestSystem` and its fixture. `tests/testing/test_pytest_plugin.py` runs the fixture with the other plugins of pytest."""

import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from math import inf
from typing import Any

import anyio
import httpx
import pytest
from fastapi import FastAPI, Request
from trio.testing import MockClock

from casty_trio import ApplicationError, ClusteredActorSystem, Entity, resource
from casty_trio.errors import SettingsError, UnknownActorError
from casty_trio.stores import MemoryStore, SqliteStore
from casty_trio.testing import ActorFailures, LivelockError, Simulation, TestSystem, _system as system_module, simulate
from tests.helpers.event_loops import long_on_asyncio

pytestmark = pytest.mark.anyio

DAY = 86_400.0


@dataclass
class Notes:
    entries: list[str] = field(default_factory=list)
    times: list[datetime] = field(default_factory=list)


class Diary(Entity[Notes]):
    @resource
    async def _notes_since_start(self) -> AsyncIterator[list[str]]:
        yield []

    async def note(self, text: str) -> int:
        if text == "refused":
            raise ApplicationError(text)
        if text == "bug":
            raise ZeroDivisionError
        if text == "slow":
            await anyio.sleep(20)
        self.state.entries.append(text)
        self.state.times.append(self.ctx.now())
        self._notes_since_start.append(text)
        return len(self._notes_since_start)

    async def pass_on(self, text: str, hops: int = 0) -> None:
        if hops:
            self.ctx.tell(self.ctx.entity(Diary, str(hops)).pass_on, text, hops - 1)
        else:
            self.ctx.tell(self.ctx.entity(Diary, "all").note, text)

    async def repeat(self, text: str, seconds: float) -> None:
        await self.pass_on(text)
        self.ctx.schedule(text, seconds, self.repeat, text, seconds)

    async def remind(self, when: datetime) -> None:
        self.ctx.schedule("reminder", when, self.note, "reminder")

    async def read(self) -> Notes:
        return self.state

    async def clear(self) -> None:
        self.ctx.delete()


@pytest.fixture
def system(entity_system: TestSystem) -> TestSystem:
    entity_system.serve(Diary)
    return entity_system


async def entries(system: ClusteredActorSystem, entity_id: str = "all") -> list[str]:
    return (await system.entity(Diary, entity_id).read()).entries


async def test_system_opens_no_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(socket, "socket")
    async with TestSystem() as system:
        system.serve(Diary)
        assert await system.entity(Diary, "ann").note("one") == 1


async def test_settle_waits_for_tells_that_follow_from_tells(system: TestSystem) -> None:
    await system.entity(Diary, "ann").pass_on("far", hops=5)
    await system.settle()
    assert await entries(system) == ["far"]


@long_on_asyncio
async def test_settle_waits_for_a_method_that_sleeps(autojump_clock: MockClock, system: TestSystem) -> None:
    await system.entity(Diary, "ann").pass_on("slow")
    await system.settle()
    assert await system.store.list_messages(None, 0, 10) == []


async def test_timers_of_all_entities_fire_in_order_with_those_that_they_set(system: TestSystem) -> None:
    await system.entity(Diary, "ann").repeat("a", 2 * DAY)
    await system.entity(Diary, "bob").repeat("b", 5 * DAY)
    await system.advance(timedelta(days=8))
    assert "".join(await entries(system)) == "ab" + "aabaa"


async def test_no_timer_is_lost_to_rounding_on_virtual_time(autojump_clock: MockClock, system: TestSystem) -> None:
    await system.entity(Diary, "ann").repeat("a", 0.1)
    await system.advance(1.0)
    assert len(await entries(system)) == 11


async def test_timer_with_a_datetime_fires_at_that_moved_time(autojump_clock: MockClock, system: TestSystem) -> None:
    await system.advance(timedelta(days=365))
    ann, when = system.entity(Diary, "ann"), system.now() + timedelta(days=30)
    await ann.remind(when)
    await system.advance(30 * DAY - 1)
    assert await entries(system, "ann") == []
    await system.advance(DAY)
    [fired] = (await ann.read()).times
    assert when <= fired < when + timedelta(seconds=0.1)


async def test_bug_after_a_tell_is_a_failure_at_each_attempt(system: TestSystem, actor_failures: ActorFailures) -> None:
    actor_failures.allow(ZeroDivisionError)
    await system.entity(Diary, "ann").pass_on("bug")
    await system.entity(Diary, "ann").pass_on("next")
    await system.settle()
    assert actor_failures.seen
    await system.advance(3_600)
    assert (len(actor_failures.seen), await entries(system)) == (20, ["next"])


async def test_settle_does_not_wait_for_a_message_that_is_set_aside(system: TestSystem) -> None:
    await system.entity(Diary, "ann").pass_on("refused")
    await system.settle()
    assert len(await system.store.set_aside(0, 10)) == 1


async def test_idempotency_key_expires_with_the_moved_time(system: TestSystem) -> None:
    ann = system.entity(Diary, "ann", idempotency_key="key")
    await ann.note("one")
    await system.advance(timedelta(hours=23))
    assert await ann.note("one") == 1
    await system.advance(timedelta(hours=2))
    assert await ann.note("one") == 2


async def test_deleted_entity_works_after_its_row_has_expired(system: TestSystem) -> None:
    ann = system.entity(Diary, "ann")
    await ann.note("one")
    await ann.clear()
    await system.advance(timedelta(days=365))
    await ann.note("two")
    assert await entries(system, "ann") == ["two"]


async def test_restarted_entity_keeps_only_its_state(system: TestSystem) -> None:
    ann = system.entity(Diary, "ann")
    await ann.note("one")
    await system.restart_entities()
    assert await ann.note("two") == 1
    assert await entries(system, "ann") == ["one", "two"]


async def test_next_system_continues_with_the_timers_and_the_time_of_its_store() -> None:
    async with TestSystem() as first:
        first.serve(Diary)
        start = first.now()
        await first.entity(Diary, "ann").repeat("a", 10 * DAY)
        await first.advance(9 * DAY)
    async with TestSystem(store=first.store) as second:
        with pytest.raises(UnknownActorError, match="Diary/ann: serve the type"):
            await second.advance(DAY)
        second.serve(Diary)
        await second.settle()
        assert (await entries(second), (second.now() - start).days) == (["a", "a"], 10)


async def test_endless_timers_raise_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system_module, "MAX_ROUNDS", 5)
    async with TestSystem() as system:
        system.serve(Diary)
        await system.entity(Diary, "ann").repeat("a", 0)
        with pytest.raises(LivelockError, match=r"Diary/.*ctx\.now\(\)"):
            await system.settle()


async def test_time_moves_only_forward_by_a_finite_amount(system: TestSystem) -> None:
    times: list[Any] = [-1, timedelta(days=-1), inf, "a day"]
    for time in times:
        with pytest.raises(SettingsError, match="the time to advance"):
            await system.advance(time)


def test_store_with_its_own_clock_is_refused() -> None:
    store: Any = SqliteStore("unused.db")
    with pytest.raises(SettingsError, match="MemoryStore"):
        TestSystem(store=store)


async def test_web_app_uses_the_system_of_the_test(system: TestSystem) -> None:
    app = FastAPI()

    @app.post("/notes/{text}")
    async def note(request: Request, text: str) -> Any:
        return await request.state.system.entity(Diary, "all").note(text)

    async def diary(scope: Any, receive: Any, send: Any) -> None:
        await app({**scope, "state": {"system": system}}, receive, send)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(diary), base_url="http://diary") as browser:
        assert (await browser.post("/notes/one")).json() == 1


def test_entities_run_in_a_simulation_on_its_time() -> None:
    async def scenario(sim: Simulation) -> Notes:
        async with ClusteredActorSystem("diary", env=sim.env("node"), store=MemoryStore()) as system:
            system.serve(Diary)
            await system.entity(Diary, "ann").repeat("a", 3.0)
            await anyio.sleep(4.0)
            return await system.entity(Diary, "all").read()

    first, second = simulate(scenario, seed=1), simulate(scenario, seed=1)
    assert first.value.entries == ["a", "a"]
    assert (first.value, first.digest) == (second.value, second.digest)
