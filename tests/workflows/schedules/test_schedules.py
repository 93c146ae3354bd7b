"""Schedules that a program sets, on one node."""

from datetime import UTC, datetime, timedelta
from typing import Any

import anyio
import pytest

from casty_trio import Cron, Every, Queue, Workflow
from casty_trio._stores.workflow_commands import RunCommand
from casty_trio.errors import InvalidCallError, SettingsError, UnknownActorError, UnknownScheduleError, WorkflowPausedError
from casty_trio.stores import MemoryStore
from casty_trio.testing import ActorFailures, TestSystem
from casty_trio.workflows import ScheduleInfo
from tests.workflows.schedules.jobs import DAY, HOUR, MINUTE, Digest, Report, Runs, go_to, node_after, skipped_runs

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]

HOURLY = Cron("0 * * * *")


def at(hour: int, day: int = 1) -> datetime:
    return datetime(2061, 3, day, hour, tzinfo=UTC)


@pytest.fixture
async def runs(entity_system: TestSystem) -> Runs:
    """The system serves `Report`, and it is midnight."""
    runs = Runs()
    entity_system.serve(Report, runs)
    await go_to(entity_system, 2061, 3, 1)
    return runs


@pytest.mark.parametrize("loop_name", ["trio", "asyncio"])
async def test_each_planned_time_starts_one_workflow_whose_id_has_the_name_and_the_time(
    entity_system: TestSystem, runs: Runs
) -> None:
    """J7."""
    await entity_system.schedules.set("sales", Report, HOURLY)
    await entity_system.advance(2 * HOUR)
    assert runs.times == [at(1), at(2)]
    assert runs.ids == ["sales@2061-03-01T01:00:00Z", "sales@2061-03-01T02:00:00Z"]
    info = ScheduleInfo("sales", "Report", HOURLY, False, False, at(2), runs.ids[1], at(3), 2, 0)
    assert await entity_system.schedules.info("sales") == info


async def test_daily_schedule_runs_once_on_each_day(entity_system: TestSystem, runs: Runs) -> None:
    """J8."""
    await entity_system.schedules.set("sales", Report, Cron("30 2 * * *", zone="Europe/Berlin"))
    await entity_system.advance(30 * DAY)
    assert [each.date() for each in runs.times] == [at(0).date() + days * DAY for days in range(30)]
    assert [f"{each:%d %B %H:%M}" for each in runs.times if each.hour != 2] == ["27 March 03:30"]


async def test_workflow_gets_its_argument_and_reads_the_planned_time_in_its_zone(entity_system: TestSystem) -> None:
    entity_system.serve(Digest)
    await go_to(entity_system, 2061, 3, 1)
    await entity_system.schedules.set("digest/ann", Digest, Cron("0 9 * * *", zone="Asia/Kolkata"), argument="ann")
    await entity_system.advance(DAY)
    user, planned = await entity_system.workflow(Digest, "digest/ann@2061-03-01T03:30:00Z").result()
    assert (user, str(planned)) == ("ann", "2061-03-01 09:00:00+05:30")


async def test_workflow_without_a_schedule_has_no_planned_time(entity_system: TestSystem) -> None:
    entity_system.serve(Digest)
    await entity_system.workflow(Digest, "a").start("ann")
    assert await entity_system.workflow(Digest, "a").result() == ("ann", None)


async def test_setting_the_same_times_again_keeps_the_next_run(entity_system: TestSystem, runs: Runs) -> None:
    for minutes in range(7):
        when = Every(hours=1) if minutes % 2 else Every(minutes=60, overlap="allow")
        await entity_system.schedules.set("sales", Report, when)
        await entity_system.advance(20 * MINUTE)
    assert [each.replace(second=0) for each in runs.times] == [at(1), at(2)]


async def test_other_times_replace_the_old_ones(entity_system: TestSystem, runs: Runs) -> None:
    await entity_system.schedules.set("sales", Report, HOURLY)
    await entity_system.advance(HOUR)
    await entity_system.schedules.set("sales", Report, Cron("0 5 * * *"))
    await entity_system.advance(DAY)
    assert runs.times == [at(1), at(5)]


async def test_overlap_is_skipped_logged_and_counted(
    entity_system: TestSystem, runs: Runs, caplog: pytest.LogCaptureFixture
) -> None:
    """J7."""
    runs.duration = 2.5 * 3600
    await entity_system.schedules.set("sales", Report, HOURLY)
    await entity_system.advance(4 * HOUR)
    assert runs.times == [at(1), at(4)]
    assert (await entity_system.schedules.info("sales")).skipped == 2
    assert skipped_runs(entity_system) == {("Report", "overlap"): 2}
    assert "the schedule 'sales' skips the run of 2061-03-01T02:00:00+00:00, because the previous run" in caplog.text


async def test_allowed_overlap_starts_each_run(entity_system: TestSystem, runs: Runs) -> None:
    runs.duration = 2.5 * 3600
    await entity_system.schedules.set("sales", Report, Cron("0 * * * *", overlap="allow"))
    await entity_system.advance(3 * HOUR)
    assert runs.times == [at(1), at(2), at(3)]


async def test_paused_run_is_no_overlap_until_it_is_resumed(
    entity_system: TestSystem, runs: Runs, actor_failures: ActorFailures
) -> None:
    """J7."""
    actor_failures.allow(WorkflowPausedError)
    runs.has_bug, runs.duration = True, 10 * 3600
    await entity_system.schedules.set("sales", Report, HOURLY)
    await entity_system.advance(HOUR)
    runs.duration = 0
    await entity_system.advance(HOUR)
    runs.has_bug = False
    await entity_system.workflow(Report, runs.ids[0]).resume()
    await entity_system.advance(HOUR)
    assert runs.times == [at(1), at(2)]


class Queued(Report, queue=Queue(limit_per_key=1)):
    pass


async def test_queued_run_is_an_overlap(entity_system: TestSystem, runs: Runs) -> None:
    """J7: the workflow keeps its planned time while it waits."""
    entity_system.serve(Queued, runs)
    await entity_system.queues.pause(Queued)
    await entity_system.schedules.set("sales", Queued, HOURLY)
    await entity_system.advance(3 * HOUR)
    await entity_system.queues.resume(Queued)
    await entity_system.advance(HOUR)
    assert runs.times == [at(1), at(4)]


async def test_default_key_is_the_name_of_the_schedule(entity_system: TestSystem, runs: Runs) -> None:
    runs.duration = 10 * 3600
    entity_system.serve(Queued, runs)
    await entity_system.schedules.set("a", Queued, Cron("0 * * * *", overlap="allow"))
    await entity_system.schedules.set("b", Queued, Cron("1 * * * *"))
    await entity_system.schedules.set("c", Queued, Cron("30 1 * * *"), key="a")
    await entity_system.advance(3 * HOUR)
    assert runs.ids == ["b@2061-03-01T00:01:00Z", "a@2061-03-01T01:00:00Z"]


async def test_schedule_that_waits_leaves_the_memory(entity_system: TestSystem, runs: Runs) -> None:
    await entity_system.schedules.set("sales", Report, HOURLY)
    await anyio.sleep(7)
    assert entity_system._persistence.running_entities() == []


async def test_deleted_run_is_no_overlap(entity_system: TestSystem, runs: Runs) -> None:
    """J7."""
    runs.duration = 10 * 3600
    await entity_system.schedules.set("sales", Report, HOURLY)
    await entity_system.advance(HOUR)
    await entity_system.store.runs.apply([RunCommand("delete", "Report", runs.ids[0])])
    await entity_system.advance(HOUR)
    assert runs.times == [at(1), at(2)]


@pytest.mark.parametrize(
    ("when", "times", "skipped"),
    [
        (HOURLY, [at(0, 8), at(1, 8)], 167),
        (Every(hours=1), [at(0, 8), at(1, 8)], 167),
        (Cron("0 * * * *", missed="skip"), [at(1, 8)], 168),
    ],
    ids=["cron", "every", "skip"],
)
async def test_week_of_downtime_causes_no_burst(
    when: Cron | Every, times: list[datetime], skipped: int, caplog: pytest.LogCaptureFixture
) -> None:
    """J8."""
    store, runs = MemoryStore(), Runs()
    async with node_after(timedelta(), store, Report, runs) as system:
        await go_to(system, 2061, 3, 1)
        await system.schedules.set("sales", Report, when)
    async with node_after(7 * DAY + 30 * MINUTE, store, Report, runs) as system:
        await system.advance(HOUR)
        assert [each.replace(second=0) for each in runs.times] == times
        assert (await system.schedules.info("sales")).skipped == skipped
        assert skipped_runs(system) == {("Report", "missed"): skipped}
    assert "the schedule 'sales' skips 167 runs since 2061-03-01T01:00" in caplog.text


async def test_paused_schedule_starts_nothing_and_makes_up_for_nothing(entity_system: TestSystem, runs: Runs) -> None:
    schedules = entity_system.schedules
    await schedules.set("sales", Report, Every(minutes=1))
    await schedules.pause("sales")
    await schedules.set("sales", Report, HOURLY)
    await entity_system.advance(3 * HOUR)
    info = await schedules.info("sales")
    assert (info.is_paused, info.next_run, runs.times) == (True, None, [])
    await schedules.resume("sales")
    await entity_system.advance(HOUR)
    assert (runs.times, (await schedules.info("sales")).skipped) == ([at(4)], 0)


async def test_each_trigger_starts_a_workflow_also_during_a_pause(entity_system: TestSystem, runs: Runs) -> None:
    runs.duration = 600
    await entity_system.schedules.set("sales", Report, HOURLY)
    await entity_system.schedules.pause("sales")
    ids = {await entity_system.schedules.trigger("sales") for _ in range(3)}
    await entity_system.settle()
    assert (set(runs.ids), len(ids)) == (ids, 3)


async def test_deleted_schedule_starts_nothing_and_leaves_no_timer(entity_system: TestSystem, runs: Runs) -> None:
    await entity_system.schedules.set("sales", Report, HOURLY)
    assert [await entity_system.schedules.delete("sales") for _ in range(2)] == [True, False]
    assert await entity_system.store.list_messages(None, 0, 10) == []
    await entity_system.advance(DAY)
    assert (runs.times, [each async for each in entity_system.schedules.list()]) == ([], [])


async def test_list_has_the_order_of_the_names(entity_system: TestSystem, runs: Runs) -> None:
    for name in ("b/2", "a", "b/1", "b/3"):
        await entity_system.schedules.set(name, Report, HOURLY)
    assert [each.name async for each in entity_system.schedules.list()] == ["a", "b/1", "b/2", "b/3"]
    assert [each.name async for each in entity_system.schedules.list(prefix="b/", after="b/1")] == ["b/2", "b/3"]


@pytest.mark.parametrize("method", ["info", "pause", "resume", "trigger"])
async def test_unknown_schedule_is_an_error(entity_system: TestSystem, runs: Runs, method: str) -> None:
    with pytest.raises(UnknownScheduleError, match="there is no schedule 'sales'"):
        await getattr(entity_system.schedules, method)("sales")


@pytest.mark.parametrize(
    ("arguments", "keywords", "error", "text"),
    [
        (("", Report, HOURLY), {}, SettingsError, "the name of a schedule"),
        (("x" * 901, Report, HOURLY), {}, SettingsError, "1 to 900 bytes"),
        (("a", Report, "0 * * * *"), {}, SettingsError, "a Cron or an Every"),
        (("a", int, HOURLY), {}, SettingsError, "a subclass of Workflow"),
        (("a", Digest, HOURLY), {}, InvalidCallError, "pass argument="),
        (("a", Digest, HOURLY), {"argument": 5}, InvalidCallError, "wrong argument"),
        (("a", Report, HOURLY), {"key": "acme"}, InvalidCallError, "need a queue"),
        (("a", Report, HOURLY), {"priority": "high"}, SettingsError, "priority"),
        (("a", Report, HOURLY), {}, UnknownActorError, "a node that serves a workflow"),
    ],
)
async def test_mistake_is_refused_where_the_schedule_is_set(
    entity_system: TestSystem, arguments: tuple[Any, ...], keywords: dict[str, Any], error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        await entity_system.schedules.set(*arguments, **keywords)


async def test_run_that_takes_none_needs_no_argument(entity_system: TestSystem) -> None:
    class Sweep(Workflow[None, bool]):
        async def run(self, nothing: None) -> bool:
            return nothing is None

    entity_system.serve(Sweep)
    await entity_system.schedules.set("sweep", Sweep, HOURLY)
    assert await entity_system.workflow(Sweep, await entity_system.schedules.trigger("sweep")).result()
