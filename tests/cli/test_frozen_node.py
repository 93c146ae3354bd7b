"""Nodes in real processes whose handlers block or end them: the ready file, the exit, and the next start (D9)."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from casty_trio import ClusterClient
from casty_trio._cli.commands import main
from casty_trio._cli.node.freeze_monitor import is_stopped
from casty_trio.errors import PoisonMessageError
from tests.cli.program import Harm
from tests.helpers.long_cases import long_after

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs the signals of Linux")


class Node:
    """A node that can be started again, with the same port, store and ready file."""

    def __init__(self, folder: Path, stack: ExitStack, loop: str) -> None:
        self.ready, self.log, self.store = folder / "ready", folder / "log", str(folder / "db")
        self._stack, self._loop = stack, loop
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port: int = listener.getsockname()[1]

    def start(self, frozen_after: str) -> None:
        command = [sys.executable, "-m", "casty_trio", "node", "tests.cli.program:spawn_victim", "--system=shop"]
        command += [f"--port={self.port}", f"--store={self.store}", f"--ready-file={self.ready}", f"--loop={self._loop}"]
        with self.log.open("a") as log:
            self.process = self._stack.enter_context(
                subprocess.Popen(
                    [*command, f"--frozen-after={frozen_after}"], cwd=ROOT, stdin=subprocess.PIPE, stdout=log, stderr=log
                )
            )
        self._stack.callback(self.process.kill)

    def has_ended(self) -> bool:
        return self.process.poll() is not None

    def has_logged(self, text: str) -> bool:
        return text in self.log.read_text()

    @asynccontextmanager
    async def client(self) -> AsyncGenerator[ClusterClient]:
        await wait_until(self.ready.exists)
        async with ClusterClient([("127.0.0.1", self.port)], "shop", store=self.store, messages=[Harm]) as client:
            yield client


@pytest.fixture(params=["trio", *(pytest.param(loop, marks=pytest.mark.long) for loop in ("asyncio", "uvloop"))])
def node(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Node]:
    with ExitStack() as stack:
        yield Node(tmp_path, stack, request.param)


async def wait_until(is_true: Callable[[], bool]) -> None:
    with trio.fail_after(40):
        while not is_true():  # noqa: ASYNC110 - another process changes it
            await trio.sleep(0.05)


async def ask(client: ClusterClient, how: str, *, in_timer: bool = False) -> str:
    reply: str = await client.ask(client.entity_ref("victim", "ann"), partial(Harm, how, in_timer=in_timer), timeout=50)
    return reply


async def test_blocked_node_is_not_ready_until_it_continues(node: Node) -> None:
    node.start("inf")
    async with node.client() as client:
        client.entity_ref("victim", "ann").tell(Harm("wait for input"))
        await wait_until(lambda: not node.ready.exists())
        assert node.process.stdin is not None
        node.process.stdin.close()
        await wait_until(node.ready.exists)
        assert await ask(client, "nothing") == "survived"


@pytest.mark.parametrize("has_monitor", [True, False])
async def test_node_that_holds_the_gil_ends_and_prints_the_line(node: Node, has_monitor: bool) -> None:
    node.start("2")
    async with node.client() as client:
        if not has_monitor:
            children = trio.Path(f"/proc/{node.process.pid}/task/{node.process.pid}/children")
            os.kill(int(await children.read_text()), signal.SIGKILL)
            node.ready.unlink()
            await wait_until(node.ready.exists)  # each time, the node has run for another beat
            node.ready.unlink()
            await wait_until(node.ready.exists)
        client.entity_ref("victim", "ann").tell(Harm("hold the GIL"))
        await wait_until(node.has_ended)
    assert node.process.returncode != 0
    assert re.search(r'program.py", line \d+ in harm', node.log.read_text())
    assert not (has_monitor and node.ready.exists())
    assert node.has_logged("move that work to the top level of its module") == has_monitor
    assert node.has_logged("If you use a debugger, pass --frozen-after=inf") == has_monitor


async def test_node_that_is_stopped_for_longer_than_the_limit_continues(node: Node) -> None:
    node.start("1.5")
    async with node.client() as client:
        node.process.send_signal(signal.SIGSTOP)
        await wait_until(lambda: not node.ready.exists())  # this takes two seconds
        node.process.send_signal(signal.SIGCONT)
        await wait_until(node.ready.exists)
        assert await ask(client, "nothing") == "survived"


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_monitor_tells_a_stopped_process_from_a_blocked_one(platform: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process, ExitStack() as stack:
        stack.callback(process.kill)
        monkeypatch.setattr(sys, "platform", platform)
        assert not is_stopped(process.pid)
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        assert is_stopped(process.pid)


async def test_ready_file_disappears_when_the_node_is_killed(node: Node) -> None:
    node.start("inf")
    await wait_until(node.ready.exists)
    node.process.kill()
    await wait_until(lambda: not node.ready.exists())


@pytest.mark.parametrize("how", long_after(1, ["wait for input", "wait in a task"]))
async def test_blocking_ask_costs_one_start(node: Node, how: str) -> None:
    """D9."""

    async def supervise() -> None:
        await wait_until(node.has_ended)
        node.start("3")

    node.start("3")
    async with node.client() as client, trio.open_nursery() as nursery:
        await ask(client, "nothing")
        nursery.start_soon(supervise)
        with pytest.raises(PoisonMessageError, match=r"/victim/ann: the ask .*Harm"):
            await ask(client, how)
        assert await ask(client, "nothing") == "survived"


@pytest.mark.long
@pytest.mark.parametrize(("how", "max_starts"), [("exit", 4), ("wait for input", 1)])
async def test_poison_timer_is_listed_and_can_be_discarded(
    node: Node, how: str, max_starts: int, capsys: pytest.CaptureFixture[str]
) -> None:
    """D9."""
    node.start("3")
    async with node.client() as client:
        await ask(client, how, in_timer=True)
    for _ in range(max_starts):
        await wait_until(node.has_ended)
        node.start("3")
    await wait_until(partial(node.has_logged, "the timer 'later'"))
    assert await trio.to_thread.run_sync(main, ["state", "ls", node.store, "--json"]) == 0
    [aside] = json.loads(capsys.readouterr().out)["set_aside"]
    assert (aside["id"], aside["timer"], aside["reason"]) == ("ann", "later", "poison")
    assert await trio.to_thread.run_sync(main, ["state", "discard", node.store, str(aside["position"])]) == 0
    assert not node.has_ended()


@pytest.mark.parametrize("limit", ["0", "nan", "soon"])
def test_wrong_limit_is_refused(limit: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["node", "--system=shop", f"--frozen-after={limit}"])
    assert "is neither a number of seconds" in capsys.readouterr().err
