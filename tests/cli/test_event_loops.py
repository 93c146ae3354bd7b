"""``python -m casty_trio node`` behaves the same on each event loop."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import anyio
import pytest
import trio

from casty_trio import ActorContext, ActorSystem, Behaviors, shutdown_on_signals
from casty_trio._cli.commands import main
from casty_trio._cli.node.event_loops import LOOPS
from casty_trio.testing import wait_all_tasks_blocked

ROOT = Path(__file__).parents[2]
NODE = ["node", "--system=shop", "--port=0"]

on_each_loop = pytest.mark.parametrize("loop", LOOPS)


@contextmanager
def node(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-W", "error", "-m", "casty_trio", *NODE, *arguments]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def read_until(process: subprocess.Popen[str], text: str) -> str:
    assert process.stdout is not None
    return next(line for line in iter(process.stdout.readline, "") if text in line)


def end(process: subprocess.Popen[str], number: signal.Signals) -> tuple[int, str]:
    """Send a signal, and return the exit code and the further output."""
    assert process.stdout is not None
    process.send_signal(number)
    output = process.stdout.read()
    return process.wait(30), output


@on_each_loop
@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.long)])
def test_node_runs_on_its_loop_until_a_signal(loop: str, number: signal.Signals) -> None:
    with node(f"--loop={loop}", "tests.cli.program:print_loop") as process:
        assert read_until(process, "the loop is") == f"the loop is {loop}\n"
        code, output = end(process, number)
    assert code == 0
    assert f"{number.name} received: shutting down" in output
    assert "Traceback" not in output


@pytest.mark.long
@on_each_loop
@pytest.mark.parametrize(("number", "expected"), [(signal.SIGTERM, 0), (signal.SIGINT, -signal.SIGINT)])
def test_signal_ends_a_node_that_waits_for_others(loop: str, number: signal.Signals, expected: int) -> None:
    with node(f"--loop={loop}", "--required-quorum=2") as process:
        read_until(process, "listening")
        assert end(process, number)[0] == expected


@pytest.mark.long
@on_each_loop
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_second_signal_ends_a_shutdown_that_hangs(loop: str, number: signal.Signals) -> None:
    with node(f"--loop={loop}", "tests.cli.program:hang_in_shutdown") as process:
        read_until(process, "the hook is set")
        process.send_signal(number)
        read_until(process, "the hook hangs")
        assert end(process, number)[0] == -number


@on_each_loop
def test_error_of_the_start_is_printed_without_a_traceback(loop: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*NODE, f"--loop={loop}", "--host=192.0.2.1", "--insecure"]) == 1
    assert "192.0.2.1" in capsys.readouterr().err


@on_each_loop
def test_error_of_the_start_function_is_in_no_group(loop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    with pytest.raises(RuntimeError, match="program:connect failed"):
        main([*NODE, f"--loop={loop}", "tests.cli.program:connect"])


@pytest.mark.anyio
async def test_log_names_the_loop_that_a_handler_needs(loop_name: str, caplog: pytest.LogCaptureFixture) -> None:
    other, sleep = ("asyncio", asyncio.sleep) if loop_name == "trio" else ("trio", trio.sleep)

    async def receive(ctx: ActorContext[str], message: str) -> None:
        await sleep(1)

    async with ActorSystem() as system:
        system.spawn(Behaviors.receive(receive)).tell("go")
        await wait_all_tasks_blocked()
    assert f"--loop {other}" in caplog.text


@pytest.mark.anyio
async def test_previous_handler_of_a_signal_is_active_after_the_block() -> None:
    previous = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        async with ActorSystem() as system, shutdown_on_signals(system) as scope:
            signal.raise_signal(signal.SIGTERM)
            await anyio.sleep_forever()
        assert (scope.received, signal.getsignal(signal.SIGTERM)) == (signal.SIGTERM, signal.SIG_IGN)
    finally:
        signal.signal(signal.SIGTERM, previous)


@pytest.mark.anyio
async def test_outer_block_receives_the_signal_after_the_inner_one() -> None:
    async with ActorSystem("outer") as first, shutdown_on_signals(first, signal.SIGUSR1) as outer:
        async with ActorSystem("inner") as second, shutdown_on_signals(second, signal.SIGUSR1) as inner:
            signal.raise_signal(signal.SIGUSR1)
            await anyio.sleep_forever()
        assert (inner.received, outer.received) == (signal.SIGUSR1, None)
        signal.raise_signal(signal.SIGUSR1)
        await anyio.sleep(30)
    assert outer.received == signal.SIGUSR1


def test_error_names_the_extra_for_uvloop(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uvloop", None)
    assert main([*NODE, "--loop=uvloop"]) == 1
    assert 'pip install "casty-trio[uvloop]"' in capsys.readouterr().err
