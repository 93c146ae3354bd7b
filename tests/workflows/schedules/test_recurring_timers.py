"""Timers with `Cron` and `Every`."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

import anyio
import pytest

from casty_trio import ApplicationError, ClusterClient, ClusteredActorSystem, Cron, Entity, Every
from casty_trio._base.env import Env
from casty_trio.errors import HandlerTimeoutError, SettingsError
from casty_trio.stores import MemoryStore
from casty_trio.testing import ActorFailures, Simulation, TestSystem
from tests.cluster.membership.simulated_clusters import NAME, PORT, run
from tests.workflows.schedules.jobs import DAY, HOUR, MINUTE, go_to, node_after, skipped_runs

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

HOURLY = Every(hours=1)


class RefusedError(ApplicationError):
    pass


@dataclass
class Calls:
    """The attempts of `Sweeper.sweep`, and what each of them does."""

    planned: list[datetime | None] = field(default_factory=list[datetime | None])
    notes: list[str] = field(default_factory=list[str])
    ids: list[str] = field(default_factory=list[str])
    action: Callable[[Sweeper], Awaitable[object]] | None = None


class Sweeper(Entity[int], timeout=0.2):
    def __init__(self, calls: Calls) -> None:
        self.calls = calls

    async def plan(self, when: Cron | Every | float, note: str = "", name: str = "sweep", fails: bool = False) -> None:
        self.ctx.schedule(name, when, self.sweep, note)
        if fails:
            raise RefusedError

    async def cancel(self) -> None:
        self.ctx.unschedule("sweep")

    async def delete(self) -> None:
        self.ctx.delete()

    async def count(self) -> int:
        return self.state

    async def add_timers(self, number: int) -> None:
        for each in range(number):
            self.ctx.schedule(str(each), 50 * MINUTE, self.count)

    async def sweep(self, note: str) -> None:
        self.calls.planned.append(self.ctx.planned_time)
        self.calls.notes.append(note)
        self.calls.ids.append(self.ctx.call_id)
        if self.calls.action is not None:
            await self.calls.action(self)
        self.state += 1


def serve(system: TestSystem, action: Callable[[Sweeper], Awaitable[object]] | None = None) -> tuple[Sweeper, Calls]:
    system.serve(Sweeper, calls := Calls(action=action))
    return system.entity(Sweeper, "a"), calls


def failing(error: Exception) -> Callable[[Sweeper], Awaitable[None]]:
    async def fail(_: Sweeper) -> None:
        raise error

    return fail


@pytest.mark.parametrize("loop_name", ["trio", "asyncio"])
async def test_timer_recurs_with_a_new_call_id_also_after_its_entity_has_stopped(entity_system: TestSystem) -> None:
    """J6."""
    sweeper, calls = serve(entity_system)
    await sweeper.plan(HOURLY)
    for _ in range(3):
        await entity_system.restart_entities()
        await entity_system.advance(HOUR)
    assert (await sweeper.count(), len(set(calls.ids))) == (3, 3)


async def test_daily_timer_keeps_its_local_time_when_summer_time_starts(entity_system: TestSystem) -> None:
    """J8."""
    sweeper, calls = serve(entity_system)
    await go_to(entity_system, 2061, 3, 26)
    await sweeper.plan(Cron("0 9 * * *", zone="Europe/Berlin"))
    await entity_system.advance(2 * DAY)
    assert list(map(str, calls.planned)) == ["2061-03-26 09:00:00+01:00", "2061-03-27 09:00:00+02:00"]


@pytest.mark.parametrize(
    "action", [failing(OSError()), failing(RefusedError()), lambda _: anyio.sleep_forever()], ids=["bug", "refusal", "hang"]
)
async def test_no_failure_ends_a_timer(
    entity_system: TestSystem, actor_failures: ActorFailures, action: Callable[[Sweeper], Awaitable[None]]
) -> None:
    """J6: a call that is set aside is replaced, so such calls do not pile up."""
    actor_failures.allow(OSError, HandlerTimeoutError)
    sweeper, calls = serve(entity_system, action)
    await sweeper.plan(Every(hours=3))
    await entity_system.advance(8 * HOUR)
    assert len(await entity_system.store.set_aside(0, 10)) == 1
    calls.action = None
    await entity_system.advance(HOUR)
    assert (await sweeper.count(), len(set(calls.planned))) == (1, 3)
    assert await entity_system.store.set_aside(0, 10) == []


async def test_failed_call_is_tried_again_before_the_next_time(
    entity_system: TestSystem, actor_failures: ActorFailures
) -> None:
    """J6."""
    actor_failures.allow(OSError)
    sweeper, calls = serve(entity_system, failing(OSError()))
    await sweeper.plan(HOURLY)
    await entity_system.advance(HOUR + timedelta(seconds=8))
    calls.action = None
    await entity_system.advance(MINUTE)
    assert (await sweeper.count(), len(set(calls.ids))) == (1, 1)


@pytest.mark.parametrize("moves_clock", [True, False])
async def test_failed_call_does_not_hold_back_the_next_time(
    entity_system: TestSystem, actor_failures: ActorFailures, moves_clock: bool
) -> None:
    """J6: the calls that never succeed are counted."""
    actor_failures.allow(OSError)
    sweeper, calls = serve(entity_system, failing(OSError()))
    await sweeper.plan(Every(seconds=0.4))
    await (entity_system.advance if moves_clock else anyio.sleep)(4.1)
    assert len(calls.planned) == len(set(calls.planned)) == 10
    assert skipped_runs(entity_system) == {("Sweeper", "failed"): 9}
    await sweeper.cancel()


def test_method_that_ends_its_node_does_not_end_its_timer() -> None:
    """J6."""

    async def scenario(sim: Simulation) -> None:
        store, host = MemoryStore(), sim.host("n1")

        async def crash(_: Sweeper) -> None:
            if len(set(calls.planned)) == 1:
                host.crash(reset=True)
                await anyio.sleep_forever()

        async def program(env: Env, name: str) -> None:
            async with ClusteredActorSystem(NAME, name, PORT, name, store=store, env=env) as system:
                system.serve(Sweeper, calls)
                await anyio.sleep_forever()

        async def supervise() -> None:
            while True:
                await host.run(program)

        calls = Calls(action=crash)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(supervise)
            async with ClusterClient(system_name=NAME, store=store, env=sim.env("client")) as client:
                await client.entity(Sweeper, "a").plan(Every(minutes=2))
                await anyio.sleep(235)
                assert (len(calls.planned), len(await store.set_aside(0, 10))) == (4, 1)  # D9
                await anyio.sleep(10)
                assert await client.entity(Sweeper, "a").count() == 1
            tasks.cancel_scope.cancel()

    run(scenario)


@pytest.mark.parametrize(("when", "number"), [(HOURLY, 1), (Every(hours=1, missed="skip"), 0)])
async def test_downtime_causes_at_most_one_call(when: Every, number: int, caplog: pytest.LogCaptureFixture) -> None:
    """J8."""
    store, calls = MemoryStore(), Calls()
    async with node_after(timedelta(), store, Sweeper, calls) as system:
        await system.entity(Sweeper, "a").plan(when)
    async with node_after(7 * DAY + 30 * MINUTE, store, Sweeper, calls) as system:
        assert (len(calls.planned), skipped_runs(system)) == (number, {("Sweeper", "missed"): 168 - number})
        await system.advance(30 * MINUTE)
        assert len(calls.planned) == number + 1
    assert f"the timer 'sweep' of Sweeper/a skips {168 - number} runs since" in caplog.text


@pytest.mark.parametrize("other_timers", [0, 101])
async def test_setting_a_timer_again_at_each_start_does_not_push_it_back(
    entity_system: TestSystem, other_timers: int
) -> None:
    """J6: also if the entity has not read the timer, because many others are due before it."""
    sweeper, calls = serve(entity_system)
    await go_to(entity_system, 2061, 3, 1)
    for _ in range(7):
        await sweeper.add_timers(other_timers)
        await entity_system.restart_entities()
        await sweeper.plan(Every(hours=2))
        await entity_system.advance(40 * MINUTE)
    assert len(calls.planned) == 2


async def test_new_arguments_keep_the_next_time(entity_system: TestSystem) -> None:
    sweeper, calls = serve(entity_system)
    for note in ("old", "new"):
        await sweeper.plan(HOURLY, note)
        await entity_system.advance(40 * MINUTE)
    assert calls.notes == ["new"]


async def test_busy_entity_that_sets_its_timer_in_each_call_gets_each_time(entity_system: TestSystem) -> None:
    """J6: the time comes while a method runs, which then sets the timer again."""

    class Busy(Entity[int]):
        async def work(self) -> int:
            await anyio.sleep(0.3)
            self.ctx.schedule("count", Every(seconds=2), self.count)
            return self.state

        async def count(self) -> None:
            self.state += 1

    entity_system.serve(Busy)
    assert [await entity_system.entity(Busy, "a").work() for _ in range(30)][-1] == 4


@pytest.mark.parametrize("by_itself", [True, False], ids=["own method", "other method"])
@pytest.mark.parametrize(
    ("change", "later_notes"),
    [
        (lambda sweeper: sweeper.cancel(), []),
        (lambda sweeper: sweeper.delete(), []),
        (lambda sweeper: sweeper.plan(60.0, "once"), ["once"]),
        (lambda sweeper: sweeper.plan(Every(hours=2), "slow"), ["slow", "slow"]),
        (lambda sweeper: sweeper.plan(HOURLY), [""] * 4),
    ],
    ids=["cancel", "delete", "once", "other times", "same"],
)
async def test_method_replaces_or_cancels_a_timer(
    entity_system: TestSystem, change: Callable[[Sweeper], Awaitable[None]], later_notes: list[str], by_itself: bool
) -> None:
    """J6."""
    sweeper, calls = serve(entity_system, change if by_itself else None)
    await sweeper.plan(HOURLY)
    await entity_system.advance(HOUR)
    calls.action = None
    if not by_itself:
        await entity_system.restart_entities()
        await change(sweeper)
    await entity_system.advance(4 * HOUR)
    assert calls.notes[1:] == later_notes


async def test_cancellation_also_ends_the_attempts_of_a_failed_call(
    entity_system: TestSystem, actor_failures: ActorFailures
) -> None:
    actor_failures.allow(OSError)
    sweeper, _ = serve(entity_system, failing(OSError()))
    await sweeper.plan(HOURLY)
    await entity_system.advance(HOUR + MINUTE)
    await sweeper.cancel()
    assert await entity_system.store.list_messages(None, 0, 10) == []


async def test_recurring_timer_replaces_one_that_fires_once(entity_system: TestSystem) -> None:
    sweeper, calls = serve(entity_system)
    await sweeper.plan(60.0, "once")
    await sweeper.plan(HOURLY, "hourly")
    await entity_system.advance(HOUR)
    assert calls.notes == ["hourly"]


async def test_timer_of_a_method_that_raises_is_not_set(entity_system: TestSystem) -> None:
    sweeper, calls = serve(entity_system)
    with pytest.raises(RefusedError):
        await sweeper.plan(HOURLY, "refused", fails=True)
    await entity_system.advance(HOUR)
    await sweeper.plan(HOURLY, "refused")
    await entity_system.advance(HOUR)
    assert len(calls.notes) == 1


async def test_name_that_the_stored_timers_use_is_refused(entity_system: TestSystem, actor_failures: ActorFailures) -> None:
    actor_failures.allow(SettingsError)
    sweeper: Any = serve(entity_system)[0]
    with pytest.raises(Exception, match="a name that does not end with"):
        await sweeper.plan(60.0, name="sweep (recurring)")
