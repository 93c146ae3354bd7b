"""Schedules and recurring timers in real processes, seen through a `SyncClient`."""

import subprocess
import sys
import time
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from casty_trio import Cron, SyncClient
from casty_trio.errors import AskError, LinkError, StepFailedError, UnknownScheduleError
from tests.workflows.schedules.ticking_node import HALF_SECOND, Beat, Times, never_repeated, repeated


@contextmanager
def node(store: str, loop: str) -> Generator[None]:
    """A process that is killed at the end of the block."""
    command = [sys.executable, "-m", "tests.workflows.schedules.ticking_node", store, loop]
    with subprocess.Popen(command, cwd=Path(__file__).parents[3]) as process:
        try:
            yield
        finally:
            process.kill()


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        with suppress(AskError, LinkError, UnknownScheduleError):
            if condition():
                return
        time.sleep(0.05)
    pytest.fail("the node has made no progress")


def test_each_planned_time_is_started_or_counted_once_although_the_node_is_killed(tmp_path: Path) -> None:
    """J6, J7. The kill also interrupts two jobs (F14)."""
    store = str(tmp_path / "clock.db")
    with closing(SyncClient(system_name="clock", store=store)) as client:
        runs, calls, schedules = client.entity(Times, "schedule"), client.entity(Times, "timer"), client.schedules

        def wait_for_progress() -> None:
            wait_until(lambda: schedules.info("Beat").started > 0)
            before = len(runs.call(Times.read)), len(calls.call(Times.read))
            wait_until(lambda: len(runs.call(Times.read)) > before[0] + 1 and len(calls.call(Times.read)) > before[1] + 1)

        with node(store, "trio"):
            wait_for_progress()
            [job_id] = client.job(repeated).start_many([repeated.arguments("a")])
            single = client.job(never_repeated).start("b")
            wait_until(lambda: all(client.entity(Times, name).call(Times.read) for name in "ab"))
        with node(store, "asyncio"):
            wait_for_progress()
            client.workflow(repeated, job_id).result(timeout=60)
            with pytest.raises(StepFailedError, match="was interrupted"):
                single.result(timeout=60)
            assert len(client.entity(Times, "a").call(Times.read)) == 1
            schedules.pause("Beat")
            [info] = schedules.list()
            wait_until(lambda: len(runs.call(Times.read)) >= info.started)
            started, called = runs.call(Times.read), calls.call(Times.read)

            assert len(started) == len(set(started)) == info.started
            assert info.started + info.skipped == (max(started) - min(started)) / HALF_SECOND.interval + 1
            assert info.skipped > 0
            assert called == sorted(set(called))
            assert all(not (each - called[0]) % HALF_SECOND.interval for each in called)

            schedules.resume("Beat")
            schedules.set("new year", Beat, Cron("0 0 1 1 *"))
            assert client.workflow(Beat, schedules.trigger("new year")).result(timeout=30) is None
            assert schedules.delete("new year")
            assert [(each.name, each.is_paused) for each in schedules.list()] == [("Beat", False)]
