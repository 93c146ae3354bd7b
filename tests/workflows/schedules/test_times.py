"""The planned times of `Cron` and `Every`, also across changes of summer time."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import pairwise
from typing import Any
from zoneinfo import ZoneInfo

import pytest
import trio
from hypothesis import given, settings, strategies as st
from trio.testing import MockClock

from casty_trio import Cron, Every
from casty_trio._base.recurrence import MAX_COUNTED, due_times, first_time
from casty_trio.errors import SettingsError
from casty_trio.stores import MemoryStore
from tests.workflows.schedules.jobs import DAY, HOUR, MINUTE, Report, Runs, node_after

ZONES = ("Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago", "America/Havana", "Pacific/Chatham")
"""Lord Howe moves its clocks by 30 minutes. Santiago and Havana do so at midnight."""

each_zone = pytest.mark.parametrize("zone", ZONES)
changes = st.integers(0, 19)
minutes = st.integers(0, 59)
hours = st.sampled_from([23, 0, 1, 2, 3]) | st.integers(0, 23)
before = st.timedeltas(timedelta(), 2 * DAY)


@cache
def changes_of(zone: str) -> list[datetime]:
    """For each change of the clocks in ten years, the full hour in UTC at which it has happened."""

    def has_changed(time: datetime, since: timedelta) -> bool:
        return time.astimezone(ZoneInfo(zone)).utcoffset() != (time - since).astimezone(ZoneInfo(zone)).utcoffset()

    days = [day for number in range(3653) if has_changed(day := datetime(2060, 1, 1, tzinfo=UTC) + number * DAY, DAY)]
    return [time for day in days for back in range(24) if has_changed(time := day - back * HOUR, HOUR)]


def times_of(cron: Cron, start: datetime, end: datetime) -> list[datetime]:
    """The planned times in UTC."""
    times = [start]
    while (time := cron.next_after(times[-1]).astimezone(UTC)) <= end:
        assert time > times[-1]
        times.append(time)
    return times[1:]


@each_zone
@given(change=changes, hour=hours, minute=minutes, early=before)
def test_daily_job_runs_once_a_day(zone: str, change: int, hour: int, minute: int, early: timedelta) -> None:
    """J8: at its time of the day, unless the clocks leave that out."""
    middle = changes_of(zone)[change]
    times = times_of(Cron(f"{minute} {hour} * * *", zone), middle - early - DAY, middle + 3 * DAY)
    local = [each.astimezone(ZoneInfo(zone)) for each in times]
    assert [each.date() for each in local] == [local[0].date() + days * DAY for days in range(len(local))]
    assert len(local) >= 3
    for each in local:
        wanted = each.replace(hour=hour, minute=minute, fold=0)
        assert each.timestamp() == wanted.timestamp()


@each_zone
@given(change=changes, minute=minutes, early=before)
def test_hourly_job_runs_once_in_each_real_hour(zone: str, change: int, minute: int, early: timedelta) -> None:
    """J8: only where the clocks move by half an hour is there one distance of 30 or 90 minutes."""
    middle = changes_of(zone)[change]
    times = times_of(Cron(f"{minute} * * * *", zone), middle - early - 3 * HOUR, middle + DAY)
    others = [later - earlier for earlier, later in pairwise(times) if later - earlier != HOUR]
    assert others in ([[30 * MINUTE], [90 * MINUTE]] if zone == "Australia/Lord_Howe" else [[]])
    first_hour = middle - 2 * HOUR
    assert {first_hour + number * HOUR for number in range(24)} <= {each.replace(minute=0) for each in times}


@each_zone
@given(
    change=changes,
    expression=st.sampled_from(["30 2 * * *", "*/20 * * * *", "15,45 0-3 * * *"]),
    shift=st.integers(-200, 200),
)
def test_next_time_is_the_same_from_wherever_it_is_searched(zone: str, change: int, expression: str, shift: int) -> None:
    """J8: so a node that starts within a repeated hour does not repeat a run."""
    cron, middle = Cron(expression, zone), changes_of(zone)[change]
    start = middle + shift * MINUTE
    expected = next(each for each in times_of(cron, middle - 5 * HOUR, middle + 30 * HOUR) if each > start)
    assert cron.next_after(start).timestamp() == expected.timestamp()


@settings(max_examples=max(1, settings().max_examples // 4))
@given(zone=st.sampled_from(ZONES), change=changes, early=before, hour=hours.map(str) | st.just("*"), minute=minutes)
def test_week_of_downtime_causes_one_run(zone: str, change: int, early: timedelta, hour: str, minute: int) -> None:
    """J8: each other planned time is counted as skipped."""
    cron, start = Cron(f"{minute} {hour} * * *", zone), (changes_of(zone)[change] - early).replace(second=1)
    store, runs = MemoryStore(), Runs()

    async def scenario() -> None:
        async with node_after(timedelta(), store, Report, runs) as system:
            await system.advance(start - system.now())
            await system.schedules.set("sales", Report, cron)
        async with node_after(7 * DAY, store, Report, runs) as system:
            missed, info = times_of(cron, start, system.now()), await system.schedules.info("sales")
        assert [each.astimezone(UTC) for each in runs.times] == missed[-1:]
        assert (info.started, info.skipped) == (1, len(missed) - 1)

    trio.run(scenario, clock=MockClock(autojump_threshold=0))


def test_time_that_is_left_out_in_each_year_moves_with_the_clocks() -> None:
    last_sunday_of_march = Cron("30 2 * 3 0L", "Europe/Berlin")
    assert str(last_sunday_of_march.next_after(datetime(2031, 1, 1, tzinfo=UTC))) == "2031-03-30 03:30:00+02:00"


def test_latest_time_is_found_also_after_more_missed_times_than_are_counted() -> None:
    due = due_times(Cron("* 0-11 * * *"), 0.0, (1000 * DAY + 18 * HOUR).total_seconds())
    latest, following = 1000 * DAY + 12 * HOUR - MINUTE, 1001 * DAY
    assert due == (MAX_COUNTED + 1, latest.total_seconds(), following.total_seconds())


@given(milliseconds=st.integers(10, 10**8), now=st.floats(1e9, 4e9), downtime=st.floats(0, 1e7))
def test_times_of_every_do_not_drift(milliseconds: int, now: float, downtime: float) -> None:
    every = Every(seconds=milliseconds / 1000)
    first = first_time(every, now)
    due = due_times(every, first, first + downtime)
    assert now < first <= now + milliseconds / 1000 + 1e-6
    assert round((due.following - first) * 1000) == due.number * milliseconds
    assert due.latest - 0.001 <= first + downtime < due.following


WRONG: Any = "sometimes"


@pytest.mark.parametrize(
    ("create", "text"),
    [
        (lambda: Cron("0 2 * *"), "needs 5 fields, not 4"),
        (lambda: Cron("0 0 2 * * *"), "For seconds, use Every"),
        (lambda: Cron("@daily"), "needs 5 fields"),
        (lambda: Cron("0 25 * * *"), r"is wrong \(bad hour\)"),
        (lambda: Cron("0 2 * FOO *"), r"is wrong \(bad month\)"),
        (lambda: Cron("0 2 32 * *"), r"is wrong \(bad day-of-month\)"),
        (lambda: Cron("0 2 * * 1#2,3/2/"), "is wrong"),
        (lambda: Cron("0 2 * * 1#2/2"), "is wrong"),
        (lambda: Cron("0 2 30 2 *"), "never fires"),
        (lambda: Cron("0 2 */31 2 1#2"), "never fires"),
        (lambda: Cron("0 2 * * *", zone="Europe/Bonn"), "there is no time zone 'Europe/Bonn'"),
        (lambda: Cron("0 2 * * *", zone="Europe"), "there is no time zone"),
        (lambda: Cron("0 2 * * *", zone="../passwd"), "there is no time zone"),
        (lambda: Cron("0 2 * * *", zone="localtime"), "there is no time zone"),
        (lambda: Cron("0 2 * * *", overlap=WRONG), "overlap"),
        (lambda: Cron("0 2 * * *").next_after(datetime.min), "a datetime with a time zone"),
        (Every, r"as in Every\(minutes=5\)"),
        (lambda: Every(hours=1, minutes=-5), "minutes must be"),
        (lambda: Every(days=float("inf")), "days must be"),
        (lambda: Every(days=WRONG), "days must be"),
        (lambda: Every(days=1, missed=WRONG), "missed"),
    ],
)
def test_mistake_is_refused_where_it_is_written(create: Callable[[], object], text: str) -> None:
    with pytest.raises(SettingsError, match=text):
        create()


def test_zone_has_to_be_given_by_its_name() -> None:
    with pytest.raises(SettingsError, match="the name of a time zone"):
        Cron("0 2 * * *", zone=ZoneInfo("Europe/Berlin"))  # type: ignore[arg-type]  # the mistake under test


@pytest.mark.parametrize(
    ("field", "days"),
    [("MON/2", "Mon Wed Fri"), ("1/3,SAT", "Mon Thu Sat"), ("sun/3", "Wed Sat Sun"), ("1-7/3", "Mon Thu Sun")],
)
def test_step_from_a_weekday_ends_on_saturday(field: str, days: str) -> None:
    monday = datetime(2030, 1, 7, tzinfo=UTC)
    assert [f"{time:%a}" for time in times_of(Cron(f"0 9 * * {field}"), monday, monday + 7 * DAY)] == days.split()
