"""Situations in which schedulers are known to lose, double or stop their runs."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import anyio
import pytest

from casty_trio import ApplicationError, Cron, Entity, Every, Workflow
from casty_trio.errors import SettingsError
from casty_trio.stores import MemoryStore
from casty_trio.testing import TestSystem
from tests.workflows.schedules.jobs import DAY, HOUR, MINUTE, Digest, Report, Runs, go_to, node_after, release

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("autojump_clock")]


@pytest.fixture(scope="module")
def loop_name() -> str:
    """Nothing here depends on the event loop."""
    return "trio"


@pytest.mark.parametrize(
    ("expression", "remedy"),
    [
        ("*/90 * * * *", "use Every"),
        ("0 */36 * * *", "use Every"),
        ("0 0 */45 * *", "use Every"),
        ("0 0 1 */18 *", "use Every"),
        ("0 0 * * */14", "use Every"),
        ("0 0 * * MON/14", "use Every"),
        ("0 0 */2 * MON", "1-31/2"),
        ("0 0 1-7 * */7", "MON#1"),
        ("0 22-2 * * *", "22-23,0-2"),
        ("0 0 * * SAT-SUN", "SAT,SUN"),
    ],
)
def test_expression_that_does_not_mean_what_it_seems_to_is_refused(expression: str, remedy: str) -> None:
    with pytest.raises(SettingsError, match=remedy):
        Cron(expression)


@pytest.mark.parametrize(
    ("expression", "days"),
    [
        ("0 0 * * 0", [5, 12, 19]),
        ("0 0 * * 1,7", [5, 6, 12]),
        ("0 0 1-31/2 * MON", [3, 5, 6]),
        ("0 0 * * MON#1", [6, 3, 3]),
        ("*/60 */24 */1 * MON", [6, 13, 20]),
    ],
)
def test_days_are_those_of_the_cron_of_unix(expression: str, days: list[int]) -> None:
    time = datetime(2031, 1, 1, tzinfo=UTC)  # a Wednesday
    assert [(time := Cron(expression).next_after(time)).day for _ in days] == days


@pytest.mark.parametrize("when", [Every(seconds=40), Every(seconds=40, overlap="allow")])
async def test_schedule_runs_again_when_it_gets_a_class_that_is_served(entity_system: TestSystem, when: Every) -> None:
    """J8: the start for the old class waits forever."""
    entity_system.serve(Report, runs := Runs())
    await entity_system.schedules.set("sales", Digest, when, argument="ann")
    await anyio.sleep(45)
    await entity_system.schedules.set("sales", Report, when)
    await anyio.sleep(80)
    assert len(runs.times) == 2


async def test_restarts_within_the_interval_neither_delay_nor_add_runs() -> None:
    store, runs = MemoryStore(), Runs()
    for _ in range(7):
        async with node_after(MINUTE, store, release(Every(hours=1)), runs) as system:
            await system.advance(19 * MINUTE)
    first, second = runs.times
    assert second - first == HOUR


async def test_setting_a_schedule_at_the_start_keeps_the_run_that_was_missed() -> None:
    store, runs = MemoryStore(), Runs()
    async with node_after(timedelta(), store, Digest) as system:
        await go_to(system, 2061, 3, 1)
        await system.schedules.set("sales", Report, Cron("0 2 * * *"))
    store._clock.skip(DAY.total_seconds())
    async with TestSystem(store=store) as system:
        system.serve(Report, runs)
        await system.schedules.set("sales", Report, Cron("0 2 * * *"))
        await system.settle()
    assert runs.times == [datetime(2061, 3, 1, 2, tzinfo=UTC)]


async def test_failed_run_does_not_stop_the_schedule(entity_system: TestSystem) -> None:
    class Failing(Workflow[None, None], schedule=Every(minutes=1)):
        async def run(self, argument: None) -> None:
            raise ApplicationError("no data")

    entity_system.serve(Failing)
    await entity_system.advance(3.5 * MINUTE)
    info = await entity_system.schedules.info("Failing")
    assert (info.started, info.skipped) == (3, 0)


@dataclass
class Sweeps:
    number: int = 0


class OldSessions(Entity[Sweeps], name="Sessions"):
    async def log_in(self) -> None:
        self.ctx.schedule("sweep", Every(seconds=10), self.clean)

    async def clean(self) -> None:
        self.state.number -= 1


class NewSessions(Entity[Sweeps], name="Sessions"):
    async def log_in(self) -> None:
        self.ctx.schedule("sweep", Every(seconds=10), self.sweep)

    async def sweep(self) -> None:
        self.state.number += 1

    async def sweeps(self) -> int:
        return self.state.number


async def test_timer_whose_method_was_renamed_runs_again_when_it_is_set_again() -> None:
    """J6."""
    store = MemoryStore()
    async with node_after(timedelta(), store, OldSessions) as system:
        await system.entity(OldSessions, "ann").log_in()
    async with node_after(timedelta(), store, NewSessions) as system:
        await anyio.sleep(15)
        await system.entity(NewSessions, "ann").log_in()
        await anyio.sleep(20)
        assert await system.entity(NewSessions, "ann").sweeps() == 2


async def test_trigger_of_a_schedule_that_was_deleted_and_set_again_gets_a_new_id(entity_system: TestSystem) -> None:
    entity_system.serve(Report, Runs())
    ids = set[str]()
    for _ in range(2):
        await entity_system.schedules.set("sales", Report, Cron("0 2 * * *"))
        ids.add(await entity_system.schedules.trigger("sales"))
        await entity_system.schedules.delete("sales")
    assert len(ids) == 2
