"""Shutdown of a system by signals: in child processes, in this process, and in simulations (L3, L12)."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import pytest
import trio
from anyio.abc import Process
from anyio.streams.buffered import BufferedByteReceiveStream
from trio.testing import MockClock

from casty_trio import ActorSystem, shutdown_on_signals
from casty_trio.errors import SettingsError, SystemClosedError, UsageError
from casty_trio.testing import Simulation, simulate, wait_all_tasks_blocked
from tests.actors.helpers import hung
from tests.helpers.event_loops import only_on_asyncio, only_on_trio, run, running_tasks

pytestmark = pytest.mark.anyio

ROOT = Path(__file__).parents[2]


class OutputLines:
    """The lines that a process prints."""

    def __init__(self, process: Process) -> None:
        assert process.stdout is not None
        self._stream = BufferedByteReceiveStream(process.stdout)

    async def line(self) -> str:
        """Return the next line, or an empty text at the end."""
        try:
            return (await self._stream.receive_until(b"\n", 1000)).decode()
        except anyio.IncompleteRead:
            return ""

    async def remaining(self) -> list[str]:
        """Return all remaining lines."""
        lines: list[str] = []
        while line := await self.line():
            lines.append(line)
        return lines


@asynccontextmanager
async def running_program(hook_duration: float, loop_name: str) -> AsyncIterator[tuple[Process, OutputLines]]:
    command = [sys.executable, "-m", "tests.actors.signalled_process", str(hook_duration), loop_name]
    async with await anyio.open_process(command, stderr=subprocess.DEVNULL, cwd=ROOT) as process:
        output = OutputLines(process)
        with anyio.fail_after(50):
            assert await output.line() == "ready"
        try:
            with anyio.fail_after(50):
                yield process, output
        finally:
            if process.returncode is None:
                process.kill()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_first_signal_runs_all_phases_of_the_shutdown(loop_name: str, number: signal.Signals) -> None:
    """L3: the process then ends by itself."""
    async with running_program(0.1, loop_name) as (process, output):
        process.send_signal(number)
        assert await output.remaining() == [number.name, "leaving", "left", "stopped", "done"]
        assert await process.wait() == 0


async def test_second_sigterm_ends_the_process_immediately(loop_name: str) -> None:
    async with running_program(4.5, loop_name) as (process, output):
        process.send_signal(signal.SIGTERM)
        assert [await output.line(), await output.line()] == ["SIGTERM", "leaving"]
        process.send_signal(signal.SIGTERM)
        assert await output.remaining() == []
        assert await process.wait() == -signal.SIGTERM


@only_on_asyncio
async def test_second_ctrl_c_cancels_the_actors_but_not_the_hooks(loop_name: str) -> None:
    """L3, L18: ``asyncio.run`` turns it into a cancellation."""
    async with running_program(1.5, loop_name) as (process, output):
        process.send_signal(signal.SIGINT)
        assert [await output.line(), await output.line()] == ["SIGINT", "leaving"]
        process.send_signal(signal.SIGINT)
        assert sorted(await output.remaining()) == ["left", "stopped"]
        assert await process.wait() != 0


@only_on_trio
async def test_second_ctrl_c_interrupts_the_hooks(loop_name: str) -> None:
    """L3: the actors still stop in order. Only Trio raises the `KeyboardInterrupt` in the block."""
    async with running_program(4.5, loop_name) as (process, output):
        process.send_signal(signal.SIGINT)
        assert [await output.line(), await output.line()] == ["SIGINT", "leaving"]
        process.send_signal(signal.SIGINT)
        assert await output.remaining() == ["stopped"]
        assert await process.wait() != 0


async def test_signal_handlers_are_restored_after_the_block(autojump_clock: MockClock) -> None:
    """L3: and no task remains."""
    before = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]
    tasks = running_tasks()
    async with ActorSystem() as system, shutdown_on_signals(system) as scope:
        assert [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)] != before
    assert scope.received is None
    assert running_tasks() == tasks
    assert [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)] == before


async def test_signal_cancels_the_body_but_not_the_actors(autojump_clock: MockClock) -> None:
    """L3: the actors get their grace period."""
    async with ActorSystem() as system:
        system.spawn(hung()).tell("go")
        await wait_all_tasks_blocked()
        async with shutdown_on_signals(system, signal.SIGUSR1) as scope:
            signal.raise_signal(signal.SIGUSR1)
            await anyio.sleep_forever()
        assert scope.received is signal.SIGUSR1
    assert anyio.current_time() == 5.0


async def test_ctrl_break_stops_a_system_on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signal, "SIGBREAK", signal.SIGUSR1, raising=False)
    async with ActorSystem() as system, shutdown_on_signals(system) as scope:
        signal.raise_signal(signal.SIGUSR1)
        await anyio.sleep_forever()
    assert scope.received is signal.SIGUSR1


async def test_first_signal_during_the_shutdown_changes_nothing(autojump_clock: MockClock) -> None:
    async with ActorSystem() as system:
        system.on_shutdown("leave", lambda: signal.raise_signal(signal.SIGUSR1))
        system.spawn(hung()).tell("go")
        await wait_all_tasks_blocked()
        async with shutdown_on_signals(system, signal.SIGUSR1) as scope:
            pass
    assert scope.received is signal.SIGUSR1
    assert anyio.current_time() == 5.0


async def test_exception_of_the_body_is_raised_unchanged() -> None:
    """L12: and not in a group."""
    boom = KeyError("boom")

    async def main() -> None:
        async with ActorSystem() as system, shutdown_on_signals(system):
            raise boom

    with pytest.raises(KeyError) as caught:
        await main()
    assert caught.value is boom


async def test_misuse_raises_an_error() -> None:
    """Use before the system has started, twice concurrently, and with invalid arguments."""
    system = ActorSystem()
    with pytest.raises(SystemClosedError):
        await shutdown_on_signals(system).__aenter__()
    async with system, shutdown_on_signals(system):
        with pytest.raises(UsageError, match="takes signals already"):
            await shutdown_on_signals(system).__aenter__()
    invalid: Any = 15
    with pytest.raises(SettingsError, match=r"signals must be members of signal\.Signals, not 15"):
        shutdown_on_signals(system, invalid)
    with pytest.raises(SettingsError, match="system must be of class"):
        shutdown_on_signals(invalid)


def test_simulation_ignores_signals() -> None:
    async def scenario(sim: Simulation) -> None:
        async with ActorSystem(env=sim.env("host")) as system, shutdown_on_signals(system) as scope:
            await anyio.sleep(100)
        assert scope.received is None

    assert simulate(scenario, 1).seconds == 100


def test_ctrl_c_during_the_grace_period_cancels_the_actors(loop_name: str, caplog: pytest.LogCaptureFixture) -> None:
    """L3: like a second Ctrl+C; the log does not report these actors as busy."""
    end_times, tasks = list[float](), list[object]()

    async def press_ctrl_c() -> None:
        await anyio.sleep(0.5)  # before the system logs busy actors
        signal.raise_signal(signal.SIGINT)  # it reaches the main task, not this one

    async def main() -> None:
        try:
            async with ActorSystem() as system:
                system.spawn(hung()).tell("go")
                await wait_all_tasks_blocked()
                if loop_name == "trio":
                    trio.lowlevel.spawn_system_task(press_ctrl_c)
                else:
                    tasks.append(asyncio.create_task(press_ctrl_c()))
        finally:
            end_times.append(anyio.current_time())

    with pytest.raises(KeyboardInterrupt):
        run(main, loop_name)
    assert end_times == [0.5]
    assert not caplog.records
