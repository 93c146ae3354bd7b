"""Watchdog: a thread that reports actors which block the event loop (L3, L14)."""

import gc
import importlib
import logging
import math
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable
from types import FrameType
from typing import Any

import anyio
import pytest

from casty_trio import ActorSystem, Behavior, Behaviors, ClusteredActorSystem, Settings
from casty_trio._actors.diagnostics.watchdog import find_running_actor
from casty_trio._base.env import RealEnv
from casty_trio._base.event_loop import running_loop
from casty_trio.events import LoopBlocked
from casty_trio.settings import ActorSettings
from casty_trio.testing import Simulation, simulate, wait_all_tasks_blocked
from tests.actors.helpers import Ctx, silent
from tests.actors.supervised_actors import collect_events

pytestmark = pytest.mark.anyio

SETTINGS = ActorSettings(blocked_after=0.2)


def watchdog_threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name.endswith("(watchdog)")]


def block_loop(seconds: float) -> None:
    """Sleep in steps, so that a pause of the process does not use up the time in which the watchdog has to look."""
    for _ in range(round(seconds / 0.02)):
        time.sleep(0.02)


class EnvWithoutPauses(RealEnv):
    """Its clock advances with each check of the watchdog's thread, so it stands still while the process is paused."""

    passed = 0.0

    def now(self) -> float:
        return self.passed

    def observe_thread(self, seconds: float, look: Any, name: str) -> Callable[[], None] | None:
        def advance_and_look(frame: Callable[[], FrameType | None]) -> Any:
            self.passed += seconds
            return look(frame)

        return super().observe_thread(seconds, advance_and_look, name)


async def next_own_report(events: AsyncIterator[object]) -> LoopBlocked:
    """The next report about `block_loop`. On a busy machine, other code can take long, too."""
    while True:
        event = await anext(events)
        if isinstance(event, LoopBlocked) and event.where.endswith(" in block_loop"):
            return event


def blocks_in_handler() -> Behavior[Any]:
    return Behaviors.receive(lambda ctx, message: block_loop(message))


def blocks_in_async_handler() -> Behavior[Any]:
    async def receive(ctx: Ctx, message: float) -> None:
        await anyio.lowlevel.checkpoint()
        block_loop(message)

    return Behaviors.receive(receive)


def blocks_in_child_task() -> Behavior[Any]:
    async def work(seconds: float) -> None:
        block_loop(seconds)

    async def receive(ctx: Ctx, message: float) -> None:
        async with anyio.create_task_group() as inner:
            inner.start_soon(work, message)

    return Behaviors.receive(receive)


def blocks_in_background_task() -> Behavior[Any]:
    async def work(seconds: float) -> None:
        block_loop(seconds)

    return Behaviors.receive(lambda ctx, message: ctx.start_soon(work, message))


def blocks_in_setup() -> Behavior[Any]:
    def setup(ctx: Ctx) -> Behavior[Any]:
        block_loop(0.8)
        return silent()

    return Behaviors.setup(setup)


@pytest.mark.parametrize(
    "behavior",
    [blocks_in_handler, blocks_in_async_handler, blocks_in_child_task, blocks_in_background_task, blocks_in_setup],
)
async def test_blocking_actor_is_reported_with_its_path(
    behavior: Callable[[], Behavior[Any]], caplog: pytest.LogCaptureFixture
) -> None:
    """L14: once, with the blocked line, whichever code of the actor blocks. The log entry comes while it blocks."""
    async with (
        ActorSystem("shop", settings=SETTINGS, env=EnvWithoutPauses()) as system,
        system.events(LoopBlocked) as events,
    ):
        system.spawn(Behaviors.setup(lambda ctx: parent_of(ctx, behavior())), "team").tell(0.8)
        with anyio.fail_after(30):
            event = await next_own_report(events)
        ended = time.time()
        with anyio.move_on_after(0.3):
            pytest.fail(f"it was reported again: {await next_own_report(events)}")
    assert isinstance(event, LoopBlocked)
    assert event.path == "/team/slow"
    assert event.where.startswith(f"{__file__}:")
    assert 0.2 <= event.seconds < 5
    [record] = [record for record in caplog.records if " in block_loop" in record.getMessage()]
    assert record.levelno == logging.WARNING
    assert "shop: the event loop has been blocked for 0." in record.getMessage()
    assert f"/team/slow is at {event.where}" in record.getMessage()
    assert record.created < ended - 0.1


def parent_of(ctx: Ctx, behavior: Behavior[Any]) -> Behavior[Any]:
    child = ctx.spawn(behavior, "slow")
    return Behaviors.receive(lambda ctx, message: child.tell(message))


async def test_no_actor_is_reported_for_other_blocking_code(caplog: pytest.LogCaptureFixture) -> None:
    """L14: neither for the body of the block, nor if many actors block for a short time each."""
    async with ActorSystem(settings=SETTINGS, env=EnvWithoutPauses()) as system, system.events(LoopBlocked) as events:
        block_loop(0.8)
        with anyio.fail_after(30):
            event = await next_own_report(events)
        assert isinstance(event, LoopBlocked)
        assert event.path == ""
        for number in range(40):
            system.spawn(blocks_in_handler(), f"a-{number}").tell(0.02)
        event = await anext(events)
        assert isinstance(event, LoopBlocked)
        assert event.path == ""
    assert "code that belongs to no single actor is at" in caplog.text
    assert "many actors are busy in turn, and the latest is at" in caplog.text


async def test_idle_or_busy_loop_is_not_reported() -> None:
    """L14."""
    async with ActorSystem(settings=ActorSettings(blocked_after=0.5), env=EnvWithoutPauses()) as system:
        events = collect_events(system, LoopBlocked)
        await anyio.sleep(0.9)
        end = time.monotonic() + 0.9
        while time.monotonic() < end:
            await anyio.lowlevel.checkpoint()
    assert events == []


async def test_only_clustered_systems_have_a_watchdog_by_default() -> None:
    """L3, L14: settings change this; the thread ends with its system."""
    async with ActorSystem():
        assert watchdog_threads() == []
    off = Settings(actors=ActorSettings(blocked_after=math.inf))
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "one", settings=off):
        assert watchdog_threads() == []
    async with ClusteredActorSystem("shop", "127.0.0.1", 0, "one"), ActorSystem("own", settings=SETTINGS):
        assert sorted(watchdog_threads()) == ["own (watchdog)", "shop (watchdog)"]
        assert all(thread.daemon for thread in threading.enumerate() if thread.name.endswith("(watchdog)"))
    assert watchdog_threads() == []


@pytest.mark.parametrize("ending", ["raise", "cancel"])
async def test_watchdog_thread_ends_however_the_block_ends(ending: str) -> None:
    """L3, L12."""
    boom = KeyError("boom")
    with anyio.CancelScope() as scope:
        try:
            async with ActorSystem(settings=SETTINGS):
                if ending == "raise":
                    raise boom
                scope.cancel()
                await anyio.sleep_forever()
        except KeyError as error:
            assert error is boom  # noqa: PT017 - the block must not end the test
    assert watchdog_threads() == []
    gc.collect()


def test_simulation_has_no_watchdog_thread() -> None:
    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(settings=SETTINGS, env=sim.env("host")):
            assert watchdog_threads() == []

    simulate(scenario, 1)


async def test_warning_is_repeated_while_the_loop_stays_blocked(caplog: pytest.LogCaptureFixture) -> None:
    """L14: the first warning does not tell whether the block has ended."""
    checks: list[Callable[[Callable[[], FrameType | None]], bool]] = []
    passed = 0.0

    class ManualEnv(RealEnv):
        def now(self) -> float:
            return passed

        def observe_thread(self, seconds: float, check: Any, name: str) -> None:
            checks.append(check)

    async with ActorSystem(env=ManualEnv(), settings=ActorSettings(blocked_after=1.0)):
        while passed < 120:
            checks[0](sys._getframe)
            passed += 1.0
    assert [text.partition(" s,")[0].rpartition(" ")[2] for text in caplog.messages] == ["1.0", "10.0", "100.0"]


async def test_watchdog_thread_ends_if_its_loop_has_ended(loop_name: str) -> None:
    """L3: also if the system did not leave its block."""
    checks: list[Callable[[Callable[[], FrameType | None]], bool]] = []

    class RecordingEnv(RealEnv):
        def observe_thread(self, seconds: float, check: Any, name: str) -> None:
            checks.append(check)

    async def main() -> None:
        async with ActorSystem(env=RecordingEnv(), settings=ActorSettings(blocked_after=1.0)):
            pass

    await anyio.to_thread.run_sync(lambda: anyio.run(main, backend=loop_name))
    assert checks[0](lambda: None) is False


async def test_code_that_creates_an_actor_belongs_to_its_parent(monkeypatch: pytest.MonkeyPatch) -> None:
    """The watchdog may inspect the stack while the constructor runs, when the new actor has no path yet."""
    found: list[tuple[str, str] | None] = []
    monkeypatch.setattr(
        "casty_trio._actors.current_behavior.check_initial_behavior",
        lambda *_: found.append(find_running_actor(running_loop(), sys._getframe())),
    )

    def setup(ctx: Ctx) -> Behavior[Any]:
        ctx.spawn(silent(), "child")
        return silent()

    async with ActorSystem() as system:
        system.spawn(Behaviors.setup(setup), "parent")
        await wait_all_tasks_blocked()
    assert [path for path, _ in filter(None, found)] == ["", "/parent"]


async def test_blocking_import_is_reported_with_the_line_that_imports(monkeypatch: pytest.MonkeyPatch) -> None:
    found: list[tuple[str, str] | None] = []

    class Finder:
        def find_spec(self, name: str, *_: object) -> None:
            found.append(find_running_actor(running_loop(), sys._getframe(1)))  # a line of importlib

    monkeypatch.setattr(sys, "meta_path", [Finder()])
    with pytest.raises(ImportError):
        importlib.import_module("missing")
    [(_, where)] = filter(None, found)
    assert where.startswith(f"{__file__}:")


async def test_line_that_spawns_actors_is_reported_instead_of_a_line_of_casty_trio(monkeypatch: pytest.MonkeyPatch) -> None:
    """L14: a handler may spawn thousands."""
    found: list[tuple[str, str] | None] = []
    monkeypatch.setattr(
        "casty_trio._actors.current_behavior.check_initial_behavior",
        lambda *_: found.append(find_running_actor(running_loop(), sys._getframe(1))),
    )
    async with ActorSystem() as system:
        system.spawn(silent())
    [(_, where)] = filter(None, found)
    assert where.startswith(f"{__file__}:")


async def test_no_running_actor_is_found_without_a_stack() -> None:
    assert find_running_actor(running_loop(), None) is None
